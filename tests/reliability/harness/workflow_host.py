"""A broker that runs nested workflows on a single worker thread, run by the fork server.

`workflow_checker` describes the workflow.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import count, islice

from embedq import Broker, JobFailed, Reject, RetryPolicy, gather, sleep, wait_for
from embedq.broker.engine import Engine
from embedq.storage.ops import Op
from embedq.storage.rows import SUSPENDED
from tests.reliability.harness.events import Event, Result
from tests.reliability.harness.fork_server import Job
from tests.reliability.harness.workflow_checker import (
    ENQUEUED,
    SIGNALLED,
    SUCCEEDED,
    StoredJob,
    children_of,
    leaf_fails,
    read_jobs,
)

#: The number of unfinished roots below which the host enqueues another one.
_ROOTS = 3
_WAIT_S = 0.005
#: The host gives up if no job changes its state for this long.
_STALLED_S = 40.0


class WorkflowHost:
    """Enqueues `job.steps` roots, or roots until it is killed. "workflows drain" enqueues none."""

    def __init__(self, job: Job, log: Callable[[Event], object]) -> None:
        self._job = job
        self._log = log
        self._broker = Broker(job.path, durability=job.durability)
        declare = self._broker.job
        retry = RetryPolicy(None, base=0.001, cap=0.001)
        self._broker.queue("flows", retry=retry, max_crashes=0)
        options = {"queue": "flows", "concurrency": 1}

        @declare(name="leaf", **options)
        def leaf(*path: int) -> list:
            if leaf_fails(path):
                raise Reject("the last leaf fails")
            return list(path)

        @declare(name="branch", **options)
        def branch(*path: int) -> list:
            sleep("pause", _WAIT_S)
            calls = [leaf.call(*child) for child in children_of(path)]
            results = gather("leaves", calls, return_exceptions=True)
            return [None if isinstance(each, JobFailed) else each for each in results]

        @declare(name="root", **options)
        def root(number: int) -> list:
            results = gather("branches", [branch.call(*each) for each in children_of((number,))])
            approval = wait_for("approved", int)
            try:
                late = wait_for("never sent", timeout=_WAIT_S)
            except TimeoutError:
                late = "timed out"
            return [results, approval, late]

        self._root = root

    def run(self) -> None:
        """Run until no job can proceed."""
        limit = 0 if self._job.kind == "workflows drain" else self._job.steps or None
        numbers = islice(count(self._job.first), limit)
        with self._broker:
            engine = self._broker.backend
            if self._job.planted:
                assert isinstance(engine, Engine)
                PLANTED[self._job.planted](engine)
            succeeded: set[int] = set()
            for jobs in self._snapshots():
                roots = [job for job in jobs if len(job.path) == 1]
                for root in roots:
                    if root.state == "succeeded" and root.seq not in succeeded:
                        succeeded.add(root.seq)
                        self._log(Result(SUCCEEDED, root.path))
                unfinished = [root for root in roots if not root.is_finished]
                if due := next(filter(_is_due_for_signal, unfinished), None):
                    handle = self._broker.get_job(engine.ids.encode(due.seq))
                    assert handle.signal("approved", -due.path[0])
                    self._log(Result(SIGNALLED, due.path))
                    continue
                is_idle = not any(job.state == "pending" or job.has_deadline for job in jobs)
                if (is_idle or len(unfinished) < _ROOTS) and (number := next(numbers, None)):
                    self._root.enqueue(number)
                    self._log(Result(ENQUEUED, (number,)))
                elif is_idle:
                    return

    def _snapshots(self) -> Iterator[list[StoredJob]]:
        previous, deadline = None, 0.0
        while (jobs := read_jobs(self._job.path)) != previous or time.monotonic() < deadline:
            if jobs == previous:
                time.sleep(_WAIT_S)
            else:
                previous, deadline = jobs, time.monotonic() + _STALLED_S
                yield jobs


def _is_due_for_signal(root: StoredJob) -> bool:
    """An even root gets its signal at once, and an odd root when it waits for it."""
    is_waiting = root.open_wait is not None and root.open_wait.name == "approved"
    return not root.has_signal and (is_waiting or root.path[0] % 2 == 0)


def _resume_only_in_memory(engine: Engine) -> None:
    """Lose the wake-up of a job if the host crashes before it delivers the job."""
    with engine.writer.lock:
        engine.store.connection.execute(
            "CREATE TEMP TRIGGER planted BEFORE UPDATE OF due ON delivery "
            f"WHEN old.due={SUSPENDED} BEGIN SELECT RAISE(IGNORE); END"
        )


def _commit_children_first(engine: Engine) -> None:
    """Double the children of a gather if the host crashes before it suspends the parent."""
    commit = engine.store.commit

    def faulty_commit(batch: Sequence[Op]) -> None:
        if any(type(op).__name__ == "LinkChildren" for op in batch):
            commit([op for op in batch if type(op).__name__ == "PutRows"])
            batch = [op for op in batch if type(op).__name__ != "PutRows"]
        commit(batch)

    engine.store.commit = faulty_commit


PLANTED = {"lost wake-up": _resume_only_in_memory, "doubled child": _commit_children_first}
