"""A short script or command does not load what only servers and consumers need."""

import gc
import subprocess
import sys

import pytest

from embedq import Broker
from embedq.ipc.runtime_dir import previous_sessions
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run

pytestmark = pytest.mark.slow

#: Modules and packages that the script must not import.
UNUSED = """
asyncio click cronsim difflib multiprocessing socket sqlite_utils ssl subprocess
tempfile tomllib watchdog zmq zoneinfo
concurrent.futures.process
embedq.cli embedq.ipc.client embedq.ipc.host.server embedq.ipc.keys embedq.ipc.protocol
embedq.jobs embedq.net embedq.spark embedq.web embedq.broker.admin embedq.broker.redaction.redactor
embedq.storage.backup embedq.storage.postgres embedq.storage.verify psycopg
embedq.workers.manager embedq.workers.consumer.spec_factory embedq.workers.calling.runner
embedq.workers.consumer.spec
""".split()
SCRIPT = """
import gc, sys
gc.disable = gc.freeze = None  # The collector belongs to the application.
before = set(sys.modules)
from embedq import Broker
from embedq.node import host
host.SERVE_DELAY_S = 3600  # the script must not depend on the speed of the machine
broker = Broker("q.db")
broker.queue("q").put("hello")
{more}
broker.stop()
assert gc.isenabled()
print(*set(sys.modules) - before)
"""


#: Declares a job and enqueues it. No delay ends unless the rest of the script shortens it.
PRODUCER = """
import atexit, os, sys, time
from embedq import Broker
from embedq.node import host
from embedq.support import preloading
host.SERVE_DELAY_S = preloading.LOAD_DELAY_S = {delay}
broker = Broker("q.db")

@broker.job(name="work")
def work(text): ...

handle = work.enqueue("hello")
"""
#: What no process loads for enqueuing or listing jobs.
NOT_FOR_JOBS = """
asyncio cronsim multiprocessing psycopg sqlite_utils ssl watchdog
embedq.outbox embedq.ipc.host.server embedq.jobs.context embedq.jobs.running.dispatch
embedq.jobs.step_errors embedq.jobs.workflows embedq.net embedq.spark embedq.storage.postgres
embedq.storage.salvage embedq.web embedq.workers.manager embedq.workers.calling.runner
""".split()
NOT_FOR_PRODUCERS = ["click", "embedq.jobs.inspection.search"]


def output(folder, script):
    ended = run([sys.executable, "-c", script], cwd=folder, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout


def among(names, modules):
    return {name for name in names for each in modules if f"{each}.".startswith(f"{name}.")}


def imported(folder, more=""):
    return among(UNUSED, output(folder, SCRIPT.format(more=more)).split())


@pytest.mark.parametrize(
    ("role", "limit", "unused"),
    [
        ("host", 344, [*NOT_FOR_PRODUCERS, "embedq.ipc.client", "zmq"]),
        ("client", 376, [*NOT_FOR_PRODUCERS, "embedq.ipc.host.requests"]),
        ("command", 185, ["embedq.app.broker", "embedq.broker.core", "embedq.storage.ops", "zmq"]),
    ],
)
def test_short_process_loads_a_limited_number_of_modules(tmp_path, role, limit, unused):
    script = PRODUCER.format(delay=3600) + "broker.stop()"
    if role == "command":
        script = "from embedq.cli import run; run(['jobs', 'list', '--db', 'q.db'], 'embedq')"
    report = "import atexit, sys; atexit.register(lambda: print(*sys.modules))\n"
    with Broker(tmp_path / "q.db") as broker, Broker(tmp_path / "q.db") as worker:
        if role == "client":
            worker.queue("q").consumer(lambda _: None)
            wait_until(lambda: previous_sessions(tmp_path / "q.db"))
        else:
            worker.stop()
            broker.stop()
        modules = output(tmp_path, report + script).splitlines()[-1].split()
    assert among(NOT_FOR_JOBS + unused, modules) == set()
    assert 100 < sum(name.startswith("embedq") for name in modules) <= limit


EXHAUST = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
files = []

def exhaust():
    try:
        while True:
            files.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        pass

def wait_until(condition):
    while not condition():
        time.sleep(0.01)
"""
USE = "print(broker.jobs.list()[0].state, handle.status().name)"
#: Each continues `PRODUCER`, and prints "queued work".
FIRST_USES = {
    "other directory and path": f"os.chdir('..'); del sys.path[:]; {USE}",
    "at exit": f"atexit.register(lambda: {USE})",
    "in threads": f"""
from concurrent.futures import ThreadPoolExecutor
calls = [broker.jobs.list, broker.jobs.counts, handle.status, broker.stats, broker.jobs.schedules]
sys.setswitchinterval(1e-5)
list(ThreadPoolExecutor(5).map(lambda call: call(), calls))
{USE}
""",
    "no descriptors at exit": f"{EXHAUST}\nexhaust(); work.enqueue(1); print('queued work')",
    "no descriptors for the first attempt": f"""{EXHAUST}
exhaust()
try:
    broker.jobs.list()
except OSError:
    list(map(os.close, files))
    {USE}
""",
    "no descriptors when the server is due": f"""{EXHAUST}
import logging
logging.disable()
node, notices = broker.holder.node, []
broker.on("not_served", notices.append)
host.SERVE_DELAY_S = 0.01
exhaust()
wait_until(lambda: node._delay._cond._waiters)
with node._delay._cond:  # Ends the current delay as its timeout would.
    node._delay._cond.notify_all()
wait_until(lambda: notices)
list(map(os.close, files))
wait_until(lambda: node.address)
{USE}
""",
}


@pytest.mark.parametrize("name", FIRST_USES)
def test_first_use_of_a_feature_imports_its_modules(tmp_path, name):
    if "descriptors" in name and sys.platform == "win32":
        pytest.skip("only on POSIX")
    script = PRODUCER.format(delay=3600) + FIRST_USES[name]
    assert output(tmp_path, script) == "queued work\n"


@pytest.mark.parametrize("role", ["host", "client"])
def test_producer_that_keeps_running_loads_the_runtime_modules(tmp_path, role):
    script = PRODUCER.format(delay=0.01) + (
        "while not preloading._has_runtime_modules: time.sleep(0.01)\n"
        "print('embedq.jobs.context' in sys.modules)"
    )
    with Broker(tmp_path / "q.db") as broker:
        if role == "host":
            broker.stop()
        assert output(tmp_path, script) == "True\n"


def test_script_imports_no_unused_module(tmp_path):
    assert imported(tmp_path) == set()  # creates the database
    assert imported(tmp_path) == set()
    with Broker(tmp_path / "q.db") as broker:
        assert broker.queue("q").stats().length == 2


@pytest.mark.parametrize("more", ["broker.wait_until_served()", "broker.start()"])
def test_server_starts_without_delay_when_it_is_needed(tmp_path, more):
    assert imported(tmp_path, f"{more}; broker.holder.node._startup.join()") >= {"asyncio", "zmq"}


def test_opening_another_broker_does_not_visit_the_objects_of_the_application(path, monkeypatch):
    with Broker(path):
        pass
    calls = []
    for name in ("collect", "freeze", "get_freeze_count"):
        monkeypatch.setattr(gc, name, lambda name=name: calls.append(name))
    with Broker(path):
        assert calls == []


def test_producer_that_keeps_running_serves_clients(tmp_path):
    script = (
        "from embedq import Broker; broker = Broker('q.db'); broker.queue('q').put(1); "
        "open('ready', 'w').close(); input()"
    )
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE) as process:
        wait_until((tmp_path / "ready").exists)
        with Broker(tmp_path / "q.db") as client:
            assert client.backend.host_pid == process.pid
            assert client.queue("q").get(TIMEOUT_S).body == 1
        process.communicate(b"\n", TIMEOUT_S)
    assert process.returncode == 0


def test_thread_that_outlives_the_main_thread_keeps_its_broker(tmp_path):
    script = """
import threading
from embedq import Broker
from embedq.node import host
host.SERVE_DELAY_S = 3600
broker = Broker("q.db")
broker.queue("q").put(1)

def produce():
    threading.main_thread().join()
    broker.holder.node._delay.set()  # the delay ends while the interpreter shuts down
    broker.holder.node._startup.join()
    broker.queue("q").put(2)

threading.Thread(target=produce).start()
"""
    ended = run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
    with Broker(tmp_path / "q.db") as broker:
        assert broker.queue("q").stats().length == 2


@pytest.mark.skipif(
    sys.version_info[:2] == (3, 12), reason="only on a Python that starts threads during its exit"
)
@pytest.mark.parametrize("caller", ["thread", "exit hook"])
def test_first_enqueue_after_the_end_of_the_main_thread(tmp_path, caller):
    script = """
import atexit, sys, threading
from embedq import Broker
job = Broker("q.db").job(lambda: None, name="job")

def produce():
    threading.main_thread().join()
    job.enqueue()

if sys.argv[1] == "thread":
    threading.Thread(target=produce).start()
else:
    atexit.register(job.enqueue)
"""
    command = [sys.executable, "-c", script, caller]
    ended = run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
    with Broker(tmp_path / "q.db") as broker:
        assert len(broker.jobs.list()) == 1
