"""Maintenance steps for jobs."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from embedq.broker import batching
from embedq.broker.batching import Batches, CleanupState
from embedq.broker.core import Core, StoreOnlyTask
from embedq.storage.ops import DeleteFailures, DeleteJobs
from embedq.storage.ops.job_failures import DeleteArguments
from embedq.storage.ops.jobs import ExpireJobs
from embedq.storage.read import job_cleanup, job_failures, jobs as job_queries

_ORPHAN_TABLES: Final = (*job_queries.DETAIL_TABLES, "step_run", "outbox_key", "job_failure")


class JobCleanup:
    """Deletes expired results, and handles jobs whose message was removed by other means."""

    def __init__(self, engine: Core, state: CleanupState) -> None:
        self._engine = engine
        self._state = state
        self._checked_commit = -1
        #: Whether `expired_job` may hold arguments, as it can after a crash or an upgrade.
        self._has_arguments = True

    def wake_waiters(self) -> None:
        """Wake the waiters whose job was purged."""
        engine = self._engine
        waiters = self._engine.job_waiters
        seqs = waiters.seqs()
        if not seqs:
            return
        if engine.store.stopped is not None:
            waiters.wake(seqs)
            return
        with engine.writer.entry, engine.writer.lock:
            commit = engine.writer.commits
        if commit != self._checked_commit:
            pending = job_queries.is_pending
            waiters.wake(engine.store.query(lambda db: [s for s in seqs if not pending(db, s)]))
            self._checked_commit = commit

    def delete_expired(self) -> Batches:
        """Delete the jobs whose `result_ttl` has passed."""
        engine = self._engine
        expired = partial(job_queries.expired_jobs, now=engine.now_ms(), limit=batching.BATCH_ROWS)
        while seqs := engine.store.query(expired):
            self._has_arguments = True
            for part in _split(engine, seqs):
                yield StoreOnlyTask(ExpireJobs(part, engine.now_ms()))
        if self._has_arguments:
            yield from self._delete_arguments()
            self._has_arguments = False

    def _delete_arguments(self) -> Batches:
        """Delete the arguments of the expired jobs that are kept for their failures.

        A secret argument cannot be recognized in an error afterwards, so it is redacted now.
        """
        engine, after = self._engine, 0
        query = engine.store.query
        while calls := query(
            partial(job_failures.expired_calls, after=after, limit=batching.BATCH_ROWS)
        ):
            from embedq.broker.redaction.redactor import Redactor  # noqa: PLC0415  # slow to import

            rules = [r for r in engine.reader.redaction_rules() if r[0] in {"name", "position"}]
            redactor = Redactor(rules).with_signatures(engine.reader)
            errors: dict[int, bytes] = {}
            for seq, body in calls:
                if (hide := redactor.for_body(body)) is not redactor:
                    stored = query(partial(job_failures.stored_errors, seq=seq))
                    errors |= {id_: hide.error(each).encode() for id_, each in stored.items()}
            names = job_failures.encode_redacted_names(n for kind, n in rules if kind == "name")
            seqs = [seq for seq, _ in calls]
            yield StoreOnlyTask(DeleteArguments(seqs, names, errors))
            after = seqs[-1]

    def delete_old_failures(self) -> Batches:
        """Delete the failed attempts that are older than a week."""
        engine = self._engine
        outdated = partial(
            job_failures.outdated_failures, now=engine.now_ms(), limit=batching.BATCH_ROWS
        )
        while ids := engine.store.query(outdated):
            yield StoreOnlyTask(DeleteFailures(ids))

    def delete_orphans(self) -> Batches:
        """Delete the rows of purged jobs. The scan of a table pauses at a part that has none."""
        for table in _ORPHAN_TABLES:
            for after, orphans in _find_orphans(self._engine, table, self._state.get(table)):
                yield from _delete_jobs(self._engine, orphans)
                self._state.set(table, after)
                if not orphans:
                    break


def delete_finished_jobs(engine: Core, queue: str, upto: int) -> Batches:
    """Delete the finished jobs of a queue up to a seq."""
    find, after = partial(job_cleanup.finished_in, queue=queue, limit=batching.BATCH_ROWS), 0
    while seqs := engine.store.query(partial(find, after=after, upto=upto)):
        yield from _delete_jobs(engine, seqs)
        after = seqs[-1]


def delete_all_orphans(engine: Core) -> Batches:
    """Delete the steps, progress, keys and failures of all purged jobs."""
    for table in _ORPHAN_TABLES:
        for _, orphans in _find_orphans(engine, table, 0):
            yield from _delete_jobs(engine, orphans)


def _find_orphans(engine: Core, table: str, after: int) -> Iterator[tuple[int, list[int]]]:
    """Yield the next cursor (0 at the end) and the purged jobs of each part of a table."""
    find = partial(job_queries.detail_owners, table=table, limit=batching.SCAN_ROWS)
    while True:
        rows = engine.store.query(partial(find, after=after))
        after = rows[-1][0] if len(rows) == batching.SCAN_ROWS else 0
        yield after, [seq for seq, exists in rows if not exists]
        if not after:
            return


def _delete_jobs(engine: Core, seqs: list[int]) -> Batches:
    return (StoreOnlyTask(DeleteJobs(part)) for part in _split(engine, seqs))


def _split(engine: Core, seqs: list[int]) -> Iterator[list[int]]:
    """Divide jobs into parts that one commit can delete. A single job is never divided."""
    size = partial(job_cleanup.size_of, seqs=seqs)
    if len(seqs) > batching.BATCH_ROWS or (
        seqs[1:] and engine.store.query(size) > batching.SCAN_ROWS
    ):
        yield from _split(engine, seqs[: len(seqs) // 2])
        yield from _split(engine, seqs[len(seqs) // 2 :])
    elif seqs:
        yield seqs
