"""A worker process in which a handler holds the GIL until the test lets it return."""

import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from tests.app.postgres_cluster import on_another_machine
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of
from tests.workers.displays import displays, summary

pytestmark = [pytest.mark.slow, needs("mkfifo")]

APPLICATION = """
import asyncio, ctypes, os, sys, embedq

broker = embedq.Broker(os.environ["LOCATION"], role="client")
retry = embedq.RetryPolicy(max_attempts=2, base="1h", cap="1h", jitter="none", give_up_on={fatal})

def hold():
    gate = os.open("gate", os.O_RDWR)
    with open("runs", "a") as file:
        print("run", file=file)
    ctypes.PyDLL(None).read(gate, ctypes.create_string_buffer(1), 1)

@broker.job(name="parse", timeout={timeout}, retry=retry)
{kind} parse() -> str:
    hold()
    return "parsed"

@broker.job(name="mail", concurrency=4)
{kind} mail() -> int:
    return os.getpid()

@broker.job(name="approve", timeout={timeout}, retry=retry)
async def approve() -> None:
    await asyncio.gather(asyncio.sleep(3600), embedq.await_for("approved"))

@broker.queue("lines", str).consumer(timeout={timeout}, retry=retry, prefetch=64)
def read(line):
    if line == "long":
        hold()

with broker:
    print(broker.backend.route, flush=True)
    sys.stdin.read()
"""
MARKS = [pytest.mark.system]
every_route = pytest.mark.parametrize(
    ("storage", "route", "name"),
    [
        ("sqlite", "socket", "socket"),
        pytest.param("postgres", "socket", "tcp", marks=MARKS),
        pytest.param("postgres", "database", "database", marks=MARKS),
    ],
    indirect=["storage", "route"],
)


class Scene:
    """A host in this process, and a worker."""

    def __init__(self, stack, folder, location):
        self.stack, self.folder, self.location = stack, folder, location
        self.broker = stack.enter_context(Broker(location, role="host"))
        self.broker.wait_until_served()
        producer = Broker(location, role="client")  # It is not started, and runs no jobs.
        stack.callback(producer.stop)
        self.parse = producer.job(lambda: None, name="parse")
        self.approve = producer.job(lambda: None, name="approve")
        self.mail = producer.job(lambda: None, name="mail")
        (folder / "runs").touch()
        os.mkfifo(folder / "gate")
        self.gate = stack.enter_context((folder / "gate").open("r+b", buffering=0))

    def start(self, route="socket", *, timeout=None, kind="def", fatal="()"):
        text = APPLICATION.format(timeout=timeout, kind=kind, fatal=fatal)
        (self.folder / "shop.py").write_text(text)
        place = self.location if route == "socket" else on_another_machine(self.location)
        env, pipe = {**os.environ, "LOCATION": str(place)}, subprocess.PIPE
        command = [sys.executable, "shop.py"]
        self.worker = self.stack.enter_context(
            subprocess.Popen(command, cwd=self.folder, env=env, stdin=pipe, stdout=pipe, text=True)
        )
        self.stack.callback(self.worker.kill)

    def start_idle(self, route="socket", **options):
        self.start(route, **options)
        assert line_of(self.worker).strip() == route
        wait_until(lambda: any(each.queues for each in self.broker.workers()))

    def hang(self):
        handle = self.parse.enqueue()
        wait_until(lambda: self.runs)
        return handle

    def resume(self):
        self.gate.write(bytes(10))

    @property
    def runs(self):
        return len((self.folder / "runs").read_text().split())

    def silent_s(self):
        return max(each.unresponsive_s for each in self.broker.workers())


@pytest.fixture
def scene(tmp_path, location, monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.responsiveness._TICK_S", 0.2)
    with ExitStack() as stack:
        yield Scene(stack, tmp_path, location)


@every_route
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_other_worker_runs_all_new_jobs_and_the_long_call_runs_once(route, scene, name, kind):
    scene.start_idle(name, kind=kind)
    parse = scene.hang()
    mails = [scene.mail.enqueue() for _ in range(8)]
    wait_until(lambda: scene.silent_s() > 10)
    assert {each.status().state for each in mails} == {"queued"}
    with Broker(scene.location, role="client") as other:
        other.job(lambda: "other", name="mail")
        assert {each.result(TIMEOUT_S) for each in mails} == {"other"}
    assert {each.status().attempts for each in mails} == {1}
    scene.resume()
    assert (parse.result(TIMEOUT_S), scene.runs) == ("parsed", 1)
    assert scene.mail.enqueue().result(TIMEOUT_S) == scene.worker.pid
    wait_until(lambda: not scene.silent_s())


@every_route
def test_host_fails_an_attempt_that_is_past_its_timeout(route, scene, name):
    scene.start_idle(name, timeout=1)
    parse = scene.hang()
    status = wait_until(lambda: (now := parse.status()).state != "running" and now)
    assert (status.state, status.attempts) == ("retrying", 1)
    assert f"(process {scene.worker.pid}) is not responding" in str(status.error)
    scene.resume()
    assert scene.mail.enqueue().result(TIMEOUT_S) == scene.worker.pid
    assert (parse.status().state, scene.runs) == ("retrying", 1)


@pytest.mark.parametrize("storage", ["sqlite"], indirect=True)
@pytest.mark.parametrize("declared", [None, 0.5])
def test_host_applies_the_timeout_of_a_call(scene, declared):
    scene.start_idle(timeout=declared)
    parse = scene.parse.using(timeout=3).enqueue()
    assert "timeout of 3 seconds" in str(wait_until(lambda: parse.status().error))


@pytest.mark.parametrize("storage", ["sqlite"], indirect=True)
def test_host_leaves_a_call_its_keys(scene):
    scene.start_idle(timeout=0.5)
    first, second = (scene.parse.using(ordering_key="k").enqueue() for _ in range(2))
    wait_until(lambda: first.status().warnings)
    assert (first.status().state, second.status().state) == ("running", "queued")
    scene.resume()
    wait_until(lambda: first.status().state == "retrying")


def test_call_that_hangs_at_the_start_of_its_worker_is_ended_by_its_policy(scene):
    broker = scene.broker
    parse = scene.parse.enqueue()
    scene.start(timeout=1, fatal="(TimeoutError,)")
    wait_until(lambda: parse.status().state == "failed")
    assert parse.status().attempts == 1
    (worker,) = [each for each in broker.workers() if each.unresponsive_s]
    assert worker.pid == scene.worker.pid


def test_waiting_run_is_released_instead_of_timing_out(tmp_path, path, monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.responsiveness._TICK_S", 0.2)
    with ExitStack() as stack:
        scene = Scene(stack, tmp_path, path)
        scene.start_idle(timeout=5)
        handle = scene.approve.enqueue()
        wait_until(lambda: any(each.waiting_runs for each in scene.broker.backend.groups()))
        scene.hang()
        status = wait_until(lambda: (now := handle.status()).state != "running" and now)
        assert (status.state, status.error) == ("queued", None)


def test_call_within_its_timeout_runs_once(scene):
    scene.start_idle(timeout=3600)
    parse = scene.hang()
    wait_until(lambda: scene.silent_s() > 10)
    scene.resume()
    assert (parse.result(TIMEOUT_S), scene.runs) == ("parsed", 1)


def test_prefetched_messages_are_recalled_and_the_running_one_times_out(scene):
    lines = scene.broker.queue("lines", str)
    lines.put_many(["short"] * 100 + ["long"] + ["short"] * 10)
    scene.start(timeout=1)
    wait_until(lambda: scene.runs)
    deliveries = [lines.get(timeout=TIMEOUT_S) for _ in range(10)]
    assert [(each.body, each.attempt) for each in deliveries] == [("short", 1)] * 10
    for each in deliveries:
        each.ack()
    group = wait_until(lambda: not (now := lines.stats().groups[0]).leased and now)
    assert (group.acked, group.delayed, scene.runs) == (110, 1, 1)


@pytest.mark.long
def test_every_interface_names_the_process(scene):
    scene.start_idle()
    scene.hang()
    wait_until(lambda: scene.silent_s() > 40)  # longer than a report is otherwise kept
    workers, doctor, page = displays(scene.broker, scene.location)
    pid = scene.worker.pid
    assert f"pid {pid}" in workers
    assert "not responding for" in workers
    assert f"process {pid} on" in doctor
    assert "has not responded" in doctor
    assert f"pid {pid}" in page
    assert "Not responding" in page
    assert summary(scene.broker, "mail", "stuck_handlers") == (0, ["Worker not responding"] * 4)
