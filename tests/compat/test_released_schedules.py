"""The start, the end and the backfill of a schedule, with processes of earlier releases."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from embedq import Broker, UnsupportedOption
from embedq.clock import VirtualClock
from embedq.ipc.runtime_dir import find_host
from tests import processes, released
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("released_scheduler.py")
START = datetime(2020, 1, 1, 9, tzinfo=UTC)
FORMAT_5 = released.since("0.5.0")


@contextmanager
def worker(path, env=None, role="host"):
    """Run `PROGRAM`, and yield its process when it is ready."""
    with subprocess.Popen(
        [sys.executable, PROGRAM, path, role],
        cwd=path.parent,
        env=env,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        assert line_of(process).strip() == "ready"
        wait_until(lambda: find_host(path))
        yield process


def call_jobs(process, line):
    """Make a worker call a method of `broker.jobs`, and return the names of its schedules."""
    print(line, file=process.stdin, flush=True)
    return line_of(process).split()


def sent_methods(requests):
    return [getattr(each.frame, "verb", "") for each in [*requests._pending.values()] if each.sent]


@pytest.fixture
def client(path, monkeypatch):
    monkeypatch.setattr("embedq.app.client._HOST_TIMEOUT_S", TIMEOUT_S)
    broker = Broker(path, role="client")
    yield broker
    broker.stop()


def refused_feature(call):
    with pytest.raises(UnsupportedOption) as raised:
        call()
    return raised.value.details["feature"]


@pytest.mark.parametrize("bounds", [{"start": START}, {"end": 0}])
def test_older_host_refuses_bounds_and_backfills(path, client, release_envs, bounds):
    job = client.job(abs, name="work")
    jobs = client.jobs
    with worker(path, release_envs["0.9.0"]):
        jobs.set_schedule("plain", job, "@yearly", args=[1])
        features = [
            refused_feature(lambda: jobs.set_schedule("plain", job, "@daily", args=[1], **bounds)),
            refused_feature(lambda: jobs.backfill_schedule("plain", 0, START)),
        ]
        client.schedule("@daily", name="declared", args=[1], **bounds)(job)
        assert [(each.name, each.expression) for each in jobs.schedules()] == [
            ("plain", "0 0 1 1 *")
        ]
        features.append(refused_feature(client.start))
        assert features == ["schedule_bounds", "backfill", "schedule_bounds"]
        client.stop()


@needs("SIGSTOP")
def test_call_that_is_resent_to_an_older_host_is_refused(path, client, release_envs):
    job = client.job(abs, name="work")
    with ThreadPoolExecutor() as pool:
        with worker(path) as process:
            client.jobs.set_schedule("s", job, "@yearly", args=[1])
            requests = client.backend._connection._requests
            processes.suspend(process)
            try:
                call = pool.submit(client.jobs.set_schedule, "s", job, "@daily", args=[1], end=0)
                wait_until(lambda: "schedule_set" in sent_methods(requests))
            finally:
                processes.kill(process)
        with worker(path, release_envs["0.9.0"]):
            assert refused_feature(lambda: call.result(TIMEOUT_S)) == "schedule_bounds"
            assert client.jobs.get_schedule("s").expression == "0 0 1 1 *"
            client.stop()


def test_declared_schedule_waits_while_an_older_host_runs(path, client, release_envs, caplog):
    job = client.job(abs, name="work")
    client.schedule(every="200ms", name="bounded", args=[1], start=START)(job)
    client.schedule(every="200ms", name="plain", args=[2])(job)

    def last_run(name):
        return client.jobs.get_schedule(name).last_run

    def await_run(name):
        before = last_run(name)
        wait_until(lambda: last_run(name) != before)

    with worker(path):
        client.start()
        await_run("bounded")
    with worker(path, release_envs["0.9.0"]):
        wait_until(lambda: "'bounded' does not run" in caplog.text)
        before = last_run("bounded")
        for _ in range(3):
            await_run("plain")
        assert last_run("bounded") == before
    with worker(path):
        await_run("bounded")
        client.stop()
    assert caplog.text.count("'bounded' does not run") == 1


@pytest.mark.parametrize("release", FORMAT_5)
def test_older_host_neither_runs_nor_changes_a_stored_schedule(path, release_envs, release):
    end = START + timedelta(days=2)
    with ExitStack() as stack:
        broker = Broker(path, clock=VirtualClock(START.timestamp() - 60))
        stack.callback(broker.stop)
        job = broker.job(abs, name="work")
        options = {"args": [1], "catch_up": "all"}
        broker.jobs.set_schedule("a", job, every="1d", start=START, end=end, **options)
        broker.jobs.set_schedule("b", job, "0 9 * * *", end=end, **options)
        broker.schedule("0 9 * * *", name="c", start=START, end=end, **options)(job)
        broker.jobs.schedules()
    with worker(path, release_envs[release]) as process:
        for name in "abc":
            for method in ("pause_schedule", "resume_schedule", "run_schedule"):
                assert call_jobs(process, f"{method} {name}") == ["a", "b", "c"]
    try:
        assert len(broker.jobs.list()) == 3  # those of run_schedule
        bounds = [(each.start, each.end) for each in broker.jobs.schedules()]
        assert bounds == [(START, end), (None, end), (START, end)]
    finally:
        broker.stop()
    current = Broker(path)
    try:
        job = current.job(abs, name="work")
        current.schedule("0 9 * * *", name="c", start=START, end=end, **options)(job)
        assert current.jobs.scheduler.run_due() == 9
    finally:
        current.stop()


@pytest.mark.parametrize("release", FORMAT_5)
def test_older_client_and_command_list_the_schedules_of_a_new_host(path, release_envs, release):
    env = release_envs[release]
    with Broker(path) as host:
        host.jobs.set_schedule("s", host.job(abs, name="work"), "@daily", args=[1], end=START)
        with worker(path, env, "client") as process:
            assert call_jobs(process, "schedules") == ["s"]
        command = [sys.executable, "-m", "embedq", "--db", path, "schedules", "list"]
        done = processes.run(command, cwd=path.parent, env=env, capture_output=True, text=True)
    assert "0 0 * * * until 2020-01-01T09:00:00Z" in done.stdout
    assert "overdue" not in done.stdout
