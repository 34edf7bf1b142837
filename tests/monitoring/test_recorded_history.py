"""Job statistics and the history of queues."""

import json
import math
import os
import random
import signal
import subprocess
import sys
from collections import Counter

import pytest
from click.testing import CliRunner

import embedq
from embedq import Broker, InvalidOption, QueueNotFound, RetryPolicy, StoreFull
from embedq.broker.dispositions import AckWithResult
from embedq.broker.host import open_engine
from embedq.broker.monitoring.durations import bucket_of, percentile
from embedq.cli.program import program
from embedq.storage.ops import history as history_ops
from embedq.storage.read.history import JOB_NAMES_MAX, OTHER_JOBS, PERIODS
from tests.ipc.tcp import free_port, make_keys
from tests.polling import wait_until
from tests.processes import PYTHONPATH

ENV = {**os.environ, "PYTHONPATH": PYTHONPATH}


def start(engine, *names):
    queue = engine.queue("q")
    engine.admin.job_register("q")
    engine.put_many(queue, [json.dumps({"job": name}).encode() for name in names])
    return engine.claim(engine.group(queue), len(names))


def succeed(engine, *names, seconds=1):
    acks = [AckWithResult((name, b"null", 0, 1000), round(seconds * 1e6)) for name in names]
    engine.settle(zip(start(engine, *names), acks, strict=True))


def counts(found):
    return {each.name: (each.count, each.failures) for each in found}


def rows(engine, table):
    return engine.store.query(lambda db: db.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


def test_percentiles_are_within_five_percent():
    rng = random.Random(1)
    for size in (1, 2, 20, 1000):
        values = sorted(round(10 ** rng.uniform(1, 11)) for _ in range(size))
        for percent in (50, 95):
            exact = values[math.ceil(size * percent / 100) - 1] / 1e6
            found = percentile(Counter(map(bucket_of, values)), percent)
            assert found == pytest.approx(exact, rel=0.05)


def test_every_kind_of_failure_counts_and_a_release_does_not(engine, clock):
    succeed(engine, *["fast"] * 18, seconds=0.01)
    succeed(engine, "fast", "fast", "slow", seconds=20)
    retried, rejected, released, _ = start(engine, "fast", "broken", "broken", "broken")
    engine.fail(retried, delay_s=3600)
    engine.reject(rejected)
    engine.release([released])
    clock.advance(31)
    engine.expire_leases()
    broken, fast, slow = engine.admin.job_stats("hour")
    assert counts([fast, slow, broken]) == {"fast": (21, 1), "slow": (1, 0), "broken": (2, 2)}
    assert (fast.p50_s, fast.p95_s, fast.total_s) == pytest.approx((0.01, 20, 40.18), rel=0.05)
    assert (broken.p50_s, broken.p95_s, broken.total_s, slow.failed_p95_s) == (None, None, 0, None)
    assert broken.failed_p95_s == pytest.approx(31, rel=0.05)
    last = engine.admin.queue_history("q", "hour")[-1]
    assert (last.put, last.acked, last.failed, last.backlog) == (25, 21, 3, 3)


def test_stale_result_and_plain_message_are_not_jobs(engine):
    (lease,) = start(engine, "a")
    engine.release([lease])
    assert engine.settle([(lease, AckWithResult(("a", b"1", 0, 1000), 1))])
    group = engine.group(engine.queue("plain"))
    engine.put(group.queue, b'{"job": "gardener"}')
    engine.reject(*engine.claim(group))
    assert engine.admin.job_stats("hour") == []


def test_history_survives_restarts_and_ages_out(path, clock):
    for _ in range(2):
        with open_engine(path, clock=clock, maintenance=False) as engine:
            succeed(engine, "a")
        clock.advance(2 * 3600)
    with open_engine(path, clock=clock, maintenance=False) as engine:
        admin = engine.admin
        assert [counts(admin.job_stats(each)) for each in PERIODS] == [{}, *[{"a": (2, 0)}] * 2]
        assert [each.count for each in admin.job_history("a", "week")[-5:]] == [1, 0, 1, 0, 0]
        assert [each.acked for each in admin.queue_history(None, "week")[-5:]] == [1, 0, 1, 0, 0]
        clock.advance(7 * 86_400)
        assert admin.job_stats("week") == []


def test_backlog_continues_through_idle_intervals(engine, clock):
    queue = engine.queue("q")
    engine.put_many(queue, [b""] * 3)
    engine.put(engine.queue("other"), b"")
    engine.maintenance.run_once()
    clock.advance(2 * 3600)
    assert {each.backlog for each in engine.admin.queue_history("q", "hour")} == {3}
    engine.admin.purge("q")
    engine.maintenance.run_once()
    clock.advance(120)
    for name, expected in (("q", [3, 3, 0, 0]), (None, [4, 4, 1, 1])):
        assert [each.backlog for each in engine.admin.queue_history(name, "hour")[-4:]] == expected


def test_maintenance_saves_and_an_idle_host_does_not_write(engine, clock):
    def changes_after(seconds):
        clock.advance(seconds)
        engine.maintenance.run_once()
        return engine.store.query(lambda db: db.total_changes)

    succeed(engine, "a")
    start(engine, "running")
    engine.admin.purge("q")
    engine.put(engine.queue("q"), b"waiting")
    changes_after(10)
    assert rows(engine, "job_history") == len(PERIODS)
    settled = changes_after(120)
    for _ in range(20):
        engine.admin.queue_history("q", "day")
        assert changes_after(3600) == settled


def test_space_is_bounded_in_time(engine, clock):
    for _ in range(400):
        clock.advance(3600)
        succeed(engine, "a")
        engine.history.run()
    assert rows(engine, "job_history") == 1 + 24 + 168
    assert rows(engine, "queue_history") == 2 * (1 + 24 + 168)


def test_space_is_bounded_with_many_names(engine):
    for batch in range(3):
        succeed(engine, *(f"{batch}-{number}" for number in range(400)))
        engine.reject(*start(engine, "x" * 5000))
        found = engine.admin.job_stats("hour")
    assert len(found) == len(engine.admin.job_totals()) == JOB_NAMES_MAX + 1
    assert counts(found)[OTHER_JOBS] == (1203 - JOB_NAMES_MAX, 3)
    assert rows(engine, "job_history") == len(PERIODS) * (JOB_NAMES_MAX + 1)


def test_failed_save_is_repeated_without_counting_twice(engine, monkeypatch):
    def full(*_):
        raise StoreFull("the disk is full")

    succeed(engine, "a")
    with monkeypatch.context() as patch:
        patch.setattr(history_ops, "_add_jobs", full)
        assert engine.admin.job_stats("hour") == []
    succeed(engine, "a")
    assert counts(engine.admin.job_stats("hour")) == {"a": (2, 0)}
    assert engine.admin.job_totals()["a"].succeeded == 2
    assert engine.admin.queue_history("q", "hour")[-1].acked == 2


def test_deleted_queue_takes_its_history_with_it(engine):
    succeed(engine, "saved")
    engine.history.save()
    succeed(engine, "unsaved")
    engine.admin.delete_queue("q")
    assert engine.admin.job_stats("hour") == []
    with pytest.raises(QueueNotFound):
        engine.admin.queue_history("q", "hour")


def test_python_and_commands_with_and_without_a_host(path, clock):
    def command(*args):
        result = CliRunner().invoke(program, ["--db", str(path), *args])
        assert result.exit_code == 0, result.output
        return result.stdout

    def check():
        assert counts(broker.jobs.stats("day")) == {"work": (1, 0)}
        assert sum(each.count for each in broker.jobs.history("work")) == 1
        assert sum(each.acked for each in broker.history("week", queue="work")) == 1
        assert command("jobs", "stats").splitlines()[1].split()[:3] == ["work", "1", "0"]
        assert len(command("jobs", "stats", "work", "--period", "day").splitlines()) == 2
        intervals = json.loads(command("history", "work", "--json"))["intervals"]
        assert (len(intervals), sum(each["put"] for each in intervals)) == (60, 1)
        assert "ACKED" in command("history")

    broker = Broker(path, durability="normal")
    work = broker.job(name="work")(lambda: None)
    with broker:
        broker.wait_until_served()
        work.enqueue().result(60)
        check()
    check()
    with pytest.raises(InvalidOption):
        broker.jobs.stats("month")


WORKER = """
import os, signal, sys
from embedq import Broker, RetryPolicy, current_job

broker = Broker("q.db", durability="normal")
retry = RetryPolicy(max_attempts=3, base=0.001)

def attempt(action):
    if action and current_job().attempt == 1:
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise ValueError

@broker.job(name="thread", retry=retry)
def in_thread(action: str): attempt(action)

@broker.job(name="async", retry=retry)
async def in_task(action: str): attempt(action)

@broker.job(name="process", retry=retry, pool="process")
def in_process(action: str): attempt(action)

if __name__ == "__main__":
    with broker:
        if sys.argv[1] == "pools":
            for job in (in_thread, in_task, in_process):
                for n in range(60):
                    job.enqueue("" if n else "raise")
            broker.join(120)
            in_process.enqueue("kill")
        elif sys.argv[1] == "kill":
            in_thread.enqueue("kill")
        broker.join(120)
"""


def run_worker(path, mode):
    (path.parent / "worker.py").write_text(WORKER)
    command = [sys.executable, "worker.py", mode]
    return subprocess.run(command, cwd=path.parent, env=ENV, check=False).returncode


@pytest.mark.slow
def test_every_pool_of_a_client_is_counted(path):
    with Broker(path, durability="normal") as host:
        host.wait_until_served()
        assert run_worker(path, "pools") == 0
        found = host.jobs.stats()
    assert counts(found) == {"thread": (61, 1), "async": (61, 1), "process": (63, 2)}
    assert all(each.p95_s for each in found)


@pytest.mark.slow
def test_remote_worker_is_counted_and_reads_the_figures(path, tmp_path, monkeypatch):
    monkeypatch.setenv("EMBEDQ_KEYS", str(make_keys(tmp_path / "keys", "ada")))
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with Broker(path, endpoint=endpoint, durability="normal") as host:
        host.wait_until_served()
        remote = Broker(endpoint)
        invert = remote.job(lambda n: 1 / n, name="invert", retry=RetryPolicy(max_attempts=1))
        with remote:
            remote.jobs.enqueue_many(map(invert.call, range(3)))
            remote.join(60)
            assert counts(remote.jobs.stats()) == counts(host.jobs.stats()) == {"invert": (3, 1)}
            assert sum(each.failed for each in remote.history(queue="invert")) == 1


@pytest.mark.slow
def test_attempt_that_killed_the_host_is_a_failure(path):
    assert run_worker(path, "kill") == -signal.SIGKILL
    assert run_worker(path, "resume") == 0
    with open_engine(path, maintenance=False) as engine:
        assert counts(engine.admin.job_stats("hour")) == {"thread": (2, 1)}


@pytest.mark.broker(virtual_time=True)
def test_duration_excludes_the_wait_for_the_commit(broker, clock):
    @broker.job(name="work", concurrency=1, retry=RetryPolicy(max_attempts=1))
    def work(seconds: float) -> None:
        clock.advance(seconds)

    handles = broker.jobs.enqueue_many(work.call(0.002) for _ in range(300))
    handles[-1].result(600)
    (stats,) = broker.jobs.stats()
    assert (stats.p95_s, stats.total_s) == pytest.approx((0.002, 0.6), rel=0.05)


@pytest.mark.broker(virtual_time=True)
def test_suspended_job_is_not_counted_and_not_overdue(broker, clock):
    @broker.job(name="approve")
    def approve() -> bool:
        return embedq.wait_for("approved", bool)

    handle = approve.enqueue()
    wait_until(lambda: any(each.suspended for each in broker.stats().queue("approve").groups))
    broker.backend.admin.pause("approve", paused=True)
    clock.advance(600)
    assert (broker.jobs.stats(), broker.stats().queue("approve").overdue_s) == ([], None)
    handle.signal("approved", True)
    clock.advance(7)
    assert broker.stats().queue("approve").overdue_s == 7
    broker.backend.admin.pause("approve", paused=False)
    assert handle.result(600)
    assert counts(broker.jobs.stats()) == {"approve": (1, 0)}
