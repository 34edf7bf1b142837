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


def test_test_runner_protects_the_real_queue(project):
    runner = "TEST_RUNNER = 'embedq.contrib.django.test.DiscoverRunner'\n"
    replace(project / "settings.py", "EMBEDQ = ", runner + "EMBEDQ = ")
    with (project / "shop/tests.py").open("a") as tests:
        tests.write("    def test_without_a_sandbox(self): work.put(1)\n")
    assert "Ran 4 tests" in python("manage.py", "test")
    assert not (project / "q.db").exists()
