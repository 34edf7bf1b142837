"""The Django integration, through a real manage.py."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from embedq import Broker
from tests.app.harness import wait_until
from tests.contrib.django_project import FILES
from tests.platforms import needs
from tests.processes import TIMEOUT_S, kill, run

pytestmark = pytest.mark.slow

THREAD_COMMAND = """
import threading
from django.core.management import BaseCommand
from embedq.contrib.django import broker, start

job, stopped = broker.job(lambda: 7, name="quick"), threading.Event()
broker.on_worker_start(lambda: threading.Thread(target=stopped.wait).start())
broker.on_worker_stop(lambda: stopped.set())

def work():
    threading.main_thread().join()
    print(job.enqueue().result())

class Command(BaseCommand):
    def handle(self, **options):
        start()
        threading.Thread(target=work).start()
"""
#: The end of wsgi.py, with a thread that outlasts the server until the consumers have stopped.
LASTING_THREAD = """
import threading
from embedq.contrib.django import broker

stopped = threading.Event()
broker.on_worker_stop(lambda: (print("drained"), stopped.set()))
start()
threading.Thread(target=stopped.wait, daemon=False).start()
"""
SERVER_COMMAND = """
from django.core.management import BaseCommand

class Command(BaseCommand):
    def handle(self, **options):
        import wsgi
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with closing(sqlite3.connect(tmp_path / "site.db")) as database:
        database.execute("CREATE TABLE shop_order (id INTEGER PRIMARY KEY)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    return tmp_path


@pytest.fixture
def broker(path):
    with Broker(path, durability="normal") as host:
        for group in ("thread", "process"):
            host.queue("work").group(group, start="beginning")
        yield host


def replace(file, old, new):
    file.write_text(file.read_text().replace(old, new))


def python(*arguments, status=0):
    result = run([sys.executable, *arguments], capture_output=True, text=True)
    assert result.returncode == status, result.stderr
    return result.stdout + result.stderr


@contextmanager
def background(*arguments):
    with subprocess.Popen([sys.executable, *arguments], start_new_session=True) as process:
        try:
            yield process
        finally:
            kill(process)


def put_work(broker):
    for name in ("work", "async"):
        broker.queue(name).put_many(range(3))


def results(broker):
    return [broker.queue("results").get(TIMEOUT_S, auto_ack=True).body for _ in range(9)]


def add_command(project, name, source):
    (project / "shop/queues.py").unlink()
    (project / "shop/management/commands").mkdir(parents=True)
    (project / f"shop/management/commands/{name}.py").write_text(source)


def use_own_broker(project):
    own = "from embedq import Broker; broker = Broker('q.db')"
    replace(project / "shop/queues.py", "from embedq.contrib.django import broker", own)
    replace(project / "settings.py", "EMBEDQ = ", "EMBEDQ = {'BROKER': 'shop.queues.broker'} #")


def test_all_pools_use_the_orm_and_close_their_connections(broker):
    put_work(broker)
    python("manage.py", "runconsumers", "--burst")
    assert results(broker) == [["old", 0, True]] * 9


@needs("process groups")
def test_command_runs_a_custom_broker_until_sigint(project, broker):
    use_own_broker(project)
    put_work(broker)
    with background("manage.py", "runconsumers") as process:
        assert results(broker) == [["old", 0, True]] * 9
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 0


def test_embedq_run_sets_django_up_without_the_installed_app(project, broker, monkeypatch):
    use_own_broker(project)
    replace(project / "settings.py", ', "embedq.contrib.django"', "")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    put_work(broker)
    python("-m", "embedq", "run", "shop.queues:broker", "--burst")
    assert results(broker) == [["old", 0, True]] * 9


def test_runserver_runs_only_the_new_code_after_a_reload(project, broker):
    module = project / "shop/queues.py"
    # This call also runs in the reloader's parent and in the worker process.
    module.write_text(module.read_text() + "from embedq.contrib.django import start; start()")
    with background("manage.py", "runserver", "127.0.0.1:0"):
        put_work(broker)
        assert results(broker) == [["old", 0, True]] * 9
        replace(module, '"old"', '"new"; open("reloaded", "w").close()')
        # The reloader misses changes that precede its first scan.
        wait_until(lambda: (project / "reloaded").exists() or module.touch(), interval=0.05)
        put_work(broker)
        assert results(broker) == [["new", 0, True]] * 9


@pytest.mark.skipif(
    (3, 12) <= sys.version_info < (3, 12, 3),
    reason="only on a Python that starts threads during its exit",
)
@pytest.mark.parametrize("caller", ["command", "command with django.test", "script"])
def test_consumers_of_start_outlive_other_threads_outside_a_server(project, monkeypatch, caller):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    if caller == "script":
        add_command(project, "report", "")
        script = f"import django; django.setup(){THREAD_COMMAND}Command().handle()"
        assert python("-c", script).splitlines() == ["7"]
    else:
        imports = "" if caller == "command" else "import django.test"
        add_command(project, "report", imports + THREAD_COMMAND)
        assert python("manage.py", "report").splitlines() == ["7"]


@pytest.mark.parametrize("arguments", [("-c", "import wsgi"), ("manage.py", "serve")])
def test_server_drains_without_waiting_for_other_threads(project, monkeypatch, arguments):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    add_command(project, "serve", SERVER_COMMAND)
    replace(project / "wsgi.py", "\nstart()", LASTING_THREAD)
    assert python(*arguments).splitlines() == ["drained"]


def test_sandbox_works_in_a_django_test_case(path):
    assert "Ran 3 tests" in python("manage.py", "test")
    assert not path.exists()


@pytest.mark.parametrize(
    ("setting", "arguments", "expected"),
    [
        ("{}", [], 'add EMBEDQ = {"PATH"'),
        ("{'path': 'q.db'}", [], "unknown key 'path'"),
        ("{'PATH': 'q.db'}", ["--queues", "typo"], "CommandError: queue 'typo'"),
    ],
)
def test_configuration_errors(project, setting, arguments, expected):
    replace(project / "settings.py", "EMBEDQ = ", f"EMBEDQ = {setting} #")
    assert expected in python("manage.py", "runconsumers", *arguments, status=1)


def test_default_test_runner_does_not_create_the_real_queue(project):
    with (project / "shop/tests.py").open("a") as tests:
        tests.write("    def test_without_a_sandbox(self): work.put(1)\n")
    assert "Ran 4 tests" in python("manage.py", "test")
    assert not (project / "q.db").exists()
