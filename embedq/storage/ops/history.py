"""The operation that adds to the history of queues and jobs."""

from __future__ import annotations

import msgspec
from msgspec.structs import astuple

from embedq.storage import statements as sql
from embedq.storage.dialect import greatest, least, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.history import (
    ALL_QUEUES,
    JOB_NAMES_MAX,
    OTHER_JOBS,
    PERIODS,
    JobActivity,
    QueueActivity,
    decode_job,
)

_JOB_ROW = "step=? AND start=? AND queue=? AND name=?"
#: At most two intervals, which bounds the first commit after a long downtime.
_EXPIRE_JOBS = "DELETE FROM job_history WHERE step=:step AND start<" + least(
    ":first", "(SELECT coalesce(min(start),0) FROM job_history WHERE step=:step)+2*:step"
)
_SAVE_JOB = replace(
    "job_history",
    "step,start,queue,name",
    "step,start,queue,name,succeeded,failed,total_us,durations",
)


class AddHistory(Op, msgspec.Struct):
    """Add the activity at time `at` to the interval of each period, and delete expired intervals.

    `queues` is keyed by queue id, and `jobs` by queue id and job name. Deleted queues are ignored.
    `failures` replaces the numbers of consecutive failed attempts, by group id.
    """

    at: int
    queues: dict[int, QueueActivity]
    jobs: dict[tuple[int, str], JobActivity]
    failures: dict[int, int] = {}

    def execute(self, tx: Transaction) -> None:
        def exists(queue: int) -> bool:
            return queue == ALL_QUEUES or queue in tx.catalogue.queues

        for group, count in self.failures.items():
            if count and group in tx.catalogue.groups:
                tx.execute(sql.META_SET, (f"{sql.FAILURES}{group}", count))
            else:
                tx.execute(sql.META_DELETE, (f"{sql.FAILURES}{group}",))
        jobs = {key: activity for key, activity in self.jobs.items() if exists(key[0])}
        for period in PERIODS.values():
            starts = period.starts(self.at)
            for queue in filter(exists, self.queues):
                _add_queue(tx, starts, queue, self.queues[queue])
            tx.execute(_EXPIRE_JOBS, {"step": period.step, "first": starts[0]})
            if jobs:
                _add_jobs(tx, (period.step, starts[-1]), jobs)


def _add_queue(tx: Transaction, starts: range, queue: int, new: QueueActivity) -> None:
    key = (queue, starts.step, starts[-1])
    updated = tx.execute(
        "UPDATE queue_history SET put=put+?,acked=acked+?,failed=failed+?,"
        f"peak={greatest('peak', '?')},last=? WHERE queue=? AND step=? AND start=?",
        (new.put, new.acked, new.failed, new.peak, new.last, *key),
    ).rowcount
    if not updated:
        tx.execute("INSERT INTO queue_history VALUES (?,?,?,?,?,?,?,?,?)", (*key, *astuple(new)))
        expired = (queue, starts.step, starts[0])
        tx.execute("DELETE FROM queue_history WHERE queue=? AND step=? AND start<?", expired)


def _add_jobs(
    tx: Transaction, interval: tuple[int, int], jobs: dict[tuple[int, str], JobActivity]
) -> None:
    query = "SELECT queue,name FROM job_history WHERE step=? AND start=?"
    stored = set(tx.execute(query, interval))
    for key, new in jobs.items():
        job = key if key in stored or len(stored) < JOB_NAMES_MAX else (ALL_QUEUES, OTHER_JOBS)
        stored.add(job)
        row = tx.execute(
            f"SELECT succeeded,failed,total_us,durations FROM job_history WHERE {_JOB_ROW}",
            (*interval, *job),
        ).fetchone()
        total = JobActivity() if row is None else decode_job(*row)
        total.add(new)
        *counts, durations = astuple(total)
        tx.execute(
            _SAVE_JOB,
            (*interval, *job, *counts, msgspec.msgpack.encode(durations)),
        )
