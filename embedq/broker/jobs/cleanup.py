"""Maintenance steps for jobs."""

from __future__ import annotations

from functools import partial
from typing import Final

from embedq.broker.core import Core, StoreOnlyTask
from embedq.storage.ops import DeleteFailures, DeleteJobs
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.job_failures import outdated_failures

_BATCH_SIZE: Final = 1_000
_BATCHES_PER_PASS: Final = 50
_ORPHAN_SCAN: Final = 5_000


class JobCleanup:
    """Deletes expired results, and handles jobs whose message was removed by other means."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._checked_commit = -1
        self._scanned = dict.fromkeys(
            (*job_queries.DETAIL_TABLES, "step_run", "outbox_key", "job_failure"), 0
        )

    def wake_waiters(self) -> None:
        """Wake the waiters whose job was purged."""
        engine, waiters = self._engine, self._engine.job_waiters
        seqs = waiters.seqs()
        if not seqs:
            return
        if engine.store.stopped is not None:
            waiters.wake(seqs)
            return
        with engine.writer.entry, engine.writer.lock:
            commit = engine.writer.groups
        if commit != self._checked_commit:
            pending = job_queries.is_pending
            waiters.wake(engine.store.query(lambda db: [s for s in seqs if not pending(db, s)]))
            self._checked_commit = commit

    def delete_expired(self) -> None:
        """Delete the jobs whose `result_ttl` has passed."""
        engine = self._engine
        expired = partial(job_queries.expired_jobs, now=engine.now_ms(), limit=_BATCH_SIZE)
        for _ in range(_BATCHES_PER_PASS):
            seqs = engine.store.query(expired)
            if not seqs:
                return
            engine.writer.run(StoreOnlyTask(DeleteJobs(seqs)))

    def delete_old_failures(self) -> None:
        """Delete the failed attempts that are older than a week."""
        engine = self._engine
        outdated = partial(outdated_failures, now=engine.now_ms(), limit=_BATCH_SIZE)
        while ids := engine.store.query(outdated):
            engine.writer.run(StoreOnlyTask(DeleteFailures(ids)))

    def delete_orphans(self) -> None:
        """Scan the next steps, progress, keys and failures; delete those of purged jobs."""
        engine = self._engine
        for table, after in self._scanned.items():
            rows = engine.store.query(
                partial(job_queries.detail_owners, table=table, after=after, limit=_ORPHAN_SCAN)
            )
            if orphans := [seq for seq, exists in rows if not exists]:
                engine.writer.run(StoreOnlyTask(DeleteJobs(orphans)))
            self._scanned[table] = rows[-1][0] if len(rows) == _ORPHAN_SCAN else 0
