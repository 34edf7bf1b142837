"""The job tables in backups, checks and salvage, and in a file of release 0.1.0."""

import asyncio
import logging
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from embedq import (
    Broker,
    InvalidPayload,
    RetryPolicy,
    current_job,
    gather,
    step,
    wait_for,
)
from embedq.broker.core import StoreOnlyTask
from embedq.storage import schema
from embedq.storage.inspect import check
from embedq.storage.ops import DeleteJobs
from embedq.storage.read.limits import stored_usage
from embedq.storage.salvage import salvage
from embedq.storage.verify import Verifier
from tests.jobs.hosts import host
from tests.processes import TIMEOUT_S


def work(n: int) -> str:
    current_job().progress(n)
    logging.getLogger("app").warning("working on %d", n)
    return step("compute", str, f"value-{n}")


def populate(path, backup=None):
    divisors = iter([0, 1])
    with Broker(path, durability="normal", job_logs="info") as broker:
        job = broker.schedule("0 0 29 2 *", args=[0])(broker.job(work, name="work", retain="1d"))
        handles = [job.using(unique_key=str(n)).enqueue(n) for n in range(3)]
        broker.jobs.run_schedule("work").result(TIMEOUT_S)
        job.using(delay="1h").enqueue(3).cancel()
        flaky = broker.job(lambda: 1 / next(divisors), name="flaky", retry=RetryPolicy(base=0))
        expired = flaky.enqueue()
        expired.result(TIMEOUT_S)
        expire = DeleteJobs([broker.backend.ids.decode(expired.id)])
        broker.backend.writer.run(StoreOnlyTask(expire))
        child = broker.job(lambda: None, name="child")
        parent = broker.job(lambda: gather("all", [child.call()]), name="parent").enqueue()
        parent.result(TIMEOUT_S)
        waiting = broker.job(lambda: wait_for("never"), name="waiting")
        broker.jobs.set_schedule("overlapping", waiting, "0 0 29 2 *")
        for _ in range(2):
            broker.jobs.run_schedule("overlapping")
        broker.job(lambda: None, name="late").using(delay="1h").enqueue().signal("early", 1)
        once = step.using(retry=RetryPolicy(max_attempts=1))
        broker.job(lambda: once("parse", int, "x"), name="failing").enqueue()
        no_retry = RetryPolicy(max_attempts=1)
        broker.job(lambda: step("parse", int, "x"), name="plain", retry=no_retry).enqueue()
        broker.join(TIMEOUT_S)
        if backup:
            broker.backend.backup(backup)
    return [handle.id for handle in handles]


def job_rows(path):
    with closing(sqlite3.connect(path)) as db:
        tables = [each for each in schema.JOB_TABLES if each != "job_cancellation"]  # transient
        return [db.execute(f"SELECT * FROM {table}").fetchall() for table in tables]


def test_backup_contains_jobs(path, tmp_path):
    populate(path, tmp_path / "copy.db")
    assert all(job_rows(path))
    assert job_rows(tmp_path / "copy.db") == job_rows(path)
    assert check(path).findings == []


@pytest.mark.slow
def test_verification_after_a_reboot_reads_the_job_tables(path, idle):
    populate(path)
    verifier = Verifier(idle.backend.store)
    while not verifier.step():
        pass
    assert {tree.table for tree in verifier._trees} >= set(schema.JOB_TABLES)


@pytest.mark.slow
@pytest.mark.parametrize("erased", [0, 4096], ids=["intact", "schema lost"])
def test_salvage_keeps_jobs(path, tmp_path, erased):
    ids = populate(path)
    expected = job_rows(path)
    path.write_bytes(bytes(erased) + path.read_bytes()[erased:])
    salvage(path, tmp_path / "new.db")
    assert job_rows(tmp_path / "new.db") == expected
    with Broker(tmp_path / "new.db") as broker:
        assert broker.get_job(ids[1]).result(0) == "value-1"


@pytest.mark.slow
def test_damaged_result_is_reported_and_never_returned(path, tmp_path):
    ids = populate(path)
    path.write_bytes(path.read_bytes().replace(b"value-1", b"value-9"))
    assert len(check(path).findings) == 2
    with Broker(path) as broker, pytest.raises(InvalidPayload, match="damaged"):
        broker.get_job(ids[1]).result(0)
    assert salvage(path, tmp_path / "new.db").dropped == {"job": 1, "job_step": 1}
    assert check(tmp_path / "new.db").sound


@pytest.mark.slow
def test_file_of_a_release_without_jobs_is_upgraded(path, release_envs):
    code = "import embedq, sys; embedq.Broker(sys.argv[1]).queue('earlier').put(1)"
    command, env = [sys.executable, "-c", code, path], release_envs["0.1.0"]
    subprocess.run(command, cwd=path.parent, env=env, timeout=TIMEOUT_S, check=True)
    ids = populate(path)
    with Broker(path) as broker:
        assert broker.get_job(ids[2]).result(0) == "value-2"
        assert broker.queue("earlier").stats().length == 1
    assert check(path).findings == []


@pytest.mark.slow
@pytest.mark.parametrize("killed", [True, False])
def test_running_step_and_waiting_callers_survive_a_takeover(path, killed):
    with host(path) as process, Broker(path) as broker:

        def stop_host():
            (process.kill if killed else process.stdin.close)()
            process.wait()
            return 2

        @broker.job
        def survive() -> int:
            return step("before", int, 1) + step("stop", stop_host)

        async def main():
            broker.queue(survive.queue).pause()
            handle = await survive.aenqueue()
            waits = asyncio.gather(*(handle.aresult(TIMEOUT_S) for _ in range(50)))
            with pytest.raises(TimeoutError):
                await handle.aresult(0.2)
            broker.queue(survive.queue).resume()  # the waits must not occupy the host's threads
            return await waits

        assert asyncio.run(main()) == [3] * 50


def test_rate_usage_passes_the_check_and_survives_salvage(path, tmp_path):
    with Broker(path) as broker:
        broker.job(work, name="work", rate="1/h").enqueue(1).result(TIMEOUT_S)
    salvage(path, tmp_path / "new.db")
    with closing(sqlite3.connect(tmp_path / "new.db")) as db:
        assert db.execute("SELECT name FROM queue").fetchall() == [("work",)]
        assert [usage.deliveries for usage in stored_usage(db, group=1, now=0)] == [1]
    assert check(path).findings == check(tmp_path / "new.db").findings == []
