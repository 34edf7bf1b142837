"""A fixed sequence of job, schedule and limit calls, each of which must be one durable commit.

The clock is virtual, so every run passes through the same states.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.dispositions import AckWithResult
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.limits.options import parse_limits
from embedq.clock import VirtualClock
from embedq.message import Draft
from embedq.storage.ops import Op
from embedq.storage.read.jobs import JobProgress, ScheduleDefinition
from tests.reliability.harness.events import Event, Result

#: The compared columns. The others depend on the process id or the store key.
COLUMNS = {
    "msg": "seq,body",
    "delivery": "seq,attempt,outcome",
    "dead": "seq,reason",
    "consumer_group": "name,limits",
    "rate_usage": "*",
    "job": "seq,state,successor,crc,result",
    "job_step": "seq,name,crc,result",
    "job_progress": "*",
    "job_key": "*",
    "schedule": "*",
}


def read_state(path: Path) -> dict[str, list[tuple[object, ...]]]:
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return {
            table: db.execute(f"SELECT {columns} FROM {table}").fetchall()
            for table, columns in COLUMNS.items()
        }


def run(path: str | Path, log: Callable[[Event], object], planted: str = "") -> None:
    """Log a result after each call. `planted` is "separate" or "unsynced", and an operation."""
    clock = VirtualClock()
    with open_engine(path, clock=clock, maintenance=False) as engine:
        if planted:
            _plant(engine, *planted.split())
        for number, _ in enumerate(_calls(engine, clock)):
            log(Result(number))


def _calls(engine: Engine, clock: VirtualClock) -> Iterator[object]:
    admin, queue = engine.admin, engine.queue("jobs")
    group = engine.group(queue)
    yield admin.job_register("jobs")
    yield admin.set_limits("jobs", "default", parse_limits(rate="100/h", rate_per_key="50/h"))
    definition = ScheduleDefinition("job", "jobs", "@hourly", "UTC", "all", "allow", Draft(b"{}"))
    yield admin.schedule_declare("hourly", definition, engine.now_ms(), None)
    yield engine.put_drafts(queue, [Draft(b"{}", unique_key=key) for key in "abca"])
    yield (leases := engine.claim(group, 3))
    for lease in leases:
        # The result spans several pages, so that a torn write can affect it.
        yield admin.job_save_step("jobs", lease.seq, lease.counter, "step", b"1" * 9000)
    succeeded, failed, cancelled = leases
    yield admin.job_save_progress("jobs", failed.seq, failed.counter, JobProgress(1, 2))
    success = AckWithResult(("job", b"2" * 9000, engine.now_ms(), 3_600_000))
    yield engine.settle([(succeeded, success)])
    yield engine.reject(failed)
    yield admin.job_cancel(cancelled.seq, force=True)
    yield admin.redrive("jobs", DeadLetterFilter(), "test")
    yield engine.put_drafts(queue, [Draft(b"{}", unique_key=key) for key in "ab"])
    clock.advance(1)
    yield admin.schedule_tick("hourly", engine.now_ms(), None, skip=False)
    yield admin.schedule_run("hourly", "request")
    yield (leases := engine.claim(group, 2))
    yield engine.settle_and_claim(group, [(lease, success) for lease in leases], 2)
    yield admin.schedule_pause("hourly", paused=True)
    yield engine.close()  # releases the last two leases


def _plant(engine: Engine, fault: str, name: str) -> None:
    """Commit the named operation separately from the rest of its batch, or without a sync."""
    commit, execute = engine.store.commit, engine.store.connection.execute

    def faulty_commit(batch: Sequence[Op]) -> None:
        at = next((n for n, op in enumerate(batch) if type(op).__name__ == name), None)
        if at is None:
            commit(batch)
        elif fault == "separate":
            for part in (batch[:at], batch[at : at + 1], batch[at + 1 :]):
                commit(part)
        else:
            execute("PRAGMA synchronous=OFF")
            commit(batch)
            execute("PRAGMA synchronous=FULL")

    engine.store.commit = faulty_commit
