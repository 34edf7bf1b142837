"""A worker whose handler holds the GIL cannot reconnect, and its supervisor keeps it alive."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.ipc.host.session_manager import AWAITED_GRACE_S, RECONNECT_GRACE_S
from tests.app.postgres_cluster import on_another_machine
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of, suspend
from tests.routes import every_store_and_route

pytestmark = [pytest.mark.slow, needs("SIGSTOP")]

LEASE_S = 1
APPLICATION = f"""
import ctypes, os, sys, embedq

if "HEARTBEAT_MS" in os.environ:
    from embedq.ipc.client import dealer

    dealer.HEARTBEAT_MS = int(os.environ["HEARTBEAT_MS"])
    dealer.HEARTBEAT_TIMEOUT_MS = 3 * dealer.HEARTBEAT_MS

broker = embedq.Broker(os.environ["LOCATION"], role=os.environ["ROLE"])
broker.queue("renders", lease={LEASE_S})

@broker.job(name="render", queue="renders", pool="process", concurrency=2)
def render() -> int:
    descriptor = os.open("gate", os.O_RDWR)
    with open("runs", "a") as file:
        print(os.getpid(), file=file)
    ctypes.PyDLL(None).read(descriptor, ctypes.create_string_buffer(1), 1)  # keeps the GIL
    return embedq.current_job().attempt

if __name__ == "__main__":
    with broker:
        print(render.enqueue().id, getattr(broker.backend, "route", "host"), flush=True)
        sys.stdin.read()
"""


class Application:
    """A process with two workers, of which one holds the GIL until `finish`."""

    def __init__(self, stack, folder, location, role):
        self._runs = folder / "runs"
        self._runs.touch()
        os.mkfifo(folder / "gate")
        self._gate = stack.enter_context((folder / "gate").open("r+b", buffering=0))
        (folder / "shop.py").write_text(APPLICATION)
        env, pipe = {**os.environ, "LOCATION": str(location), "ROLE": role}, subprocess.PIPE
        command = [sys.executable, "shop.py"]
        self.process = stack.enter_context(
            subprocess.Popen(
                command,
                cwd=folder,
                env=env,
                stdin=pipe,
                stdout=pipe,
                text=True,
                start_new_session=True,
            )
        )
        stack.callback(self.process.kill)
        stack.callback(self.finish)
        self.job, self.route = line_of(self.process).split()
        wait_until(lambda: self.runs)

    @property
    def runs(self):
        return list(map(int, self._runs.read_text().split()))

    def finish(self):
        self._gate.write(bytes(10))

    def runs_once_for(self, seconds):
        deadline = time.monotonic() + seconds
        wait_until(lambda: len(self.runs) > 1 or time.monotonic() > deadline)
        return len(self.runs) == 1


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.long
@every_store_and_route
@pytest.mark.parametrize("role", ["auto", "client"], ids=["takes over", "stays a client"])
def test_job_runs_once_across_changes_of_host(stack, tmp_path, location, storage, route, role):
    grace_s = AWAITED_GRACE_S if storage.is_postgres else RECONNECT_GRACE_S
    is_remote = storage.is_postgres and (role == "client" or route == "database")
    place = on_another_machine(location) if is_remote else location
    broker = stack.enter_context(Broker(place, role="host"))
    application = Application(stack, tmp_path, location, role)
    assert application.route == ("tcp" if is_remote and route == "socket" else route)
    for _ in range(2 if role == "client" else 1):
        broker.stop()
        broker = stack.enter_context(Broker(place, role="host" if role == "client" else "client"))
        assert application.runs_once_for(grace_s + 2 * LEASE_S)
    application.finish()
    assert broker.jobs.get(application.job).result(TIMEOUT_S) == 1
    assert len(application.runs) == 1


def test_job_runs_once_after_its_host_was_suspended(stack, tmp_path, path, monkeypatch):
    monkeypatch.setenv("HEARTBEAT_MS", "200")
    application = Application(stack, tmp_path, path, "host")
    suspend(application.process)
    assert application.runs_once_for(1.8)  # until the worker's heartbeats have timed out
    application.process.send_signal(signal.SIGCONT)
    assert application.runs_once_for(RECONNECT_GRACE_S + 2 * LEASE_S)


@pytest.mark.parametrize(
    "ending",
    [
        "SIGKILL",
        pytest.param(
            "SIGSTOP",
            marks=pytest.mark.skipif(sys.platform != "linux", reason="only on Linux"),
        ),
    ],
)
def test_job_runs_again_if_the_disconnected_worker_ends(stack, tmp_path, path, ending):
    host = stack.enter_context(Broker(path))
    application = Application(stack, tmp_path, path, "auto")
    host.stop()
    assert application.runs_once_for(2 * RECONNECT_GRACE_S)
    [worker] = application.runs
    os.kill(worker, getattr(signal, ending))
    if ending == "SIGSTOP":
        stack.callback(os.kill, worker, signal.SIGKILL)
    wait_until(lambda: len(application.runs) == 2)
