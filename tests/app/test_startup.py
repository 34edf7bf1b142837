"""A script that puts one message does not load what only servers and consumers need."""

import gc
import subprocess
import sys

import pytest

from embedq import Broker
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run

pytestmark = pytest.mark.slow

#: Modules and packages that the script must not import.
UNUSED = """
asyncio click cronsim difflib multiprocessing socket sqlite_utils ssl subprocess
tempfile tomllib watchdog zmq zoneinfo
concurrent.futures.process
embedq.cli embedq.ipc.client embedq.ipc.host.server embedq.ipc.keys embedq.ipc.protocol
embedq.jobs embedq.net embedq.spark embedq.web embedq.broker.admin embedq.broker.redactor
embedq.storage.backup embedq.storage.postgres embedq.storage.verify psycopg
embedq.workers.manager embedq.workers.options embedq.workers.runner embedq.workers.spec
""".split()
SCRIPT = """
import gc, sys
before = set(sys.modules)
from embedq import Broker
from embedq.app import host
host.SERVE_DELAY_S = 3600  # the script must not depend on the speed of the machine
broker = Broker("q.db")
broker.queue("q").put("hello")
{more}
broker.stop()
assert gc.isenabled()
print(*set(sys.modules) - before)
"""


def imported(folder, more=""):
    command = [sys.executable, "-c", SCRIPT.format(more=more)]
    modules = run(command, cwd=folder, capture_output=True, text=True, check=True).stdout.split()
    return {name for name in UNUSED for each in modules if f"{each}.".startswith(f"{name}.")}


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
from embedq.app import host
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
