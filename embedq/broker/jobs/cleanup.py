"""Maintenance steps for jobs."""

from __future__ import annotations

from functools import partial
from typing import Final

from embedq.broker.core import Core, StoreOnlyTask
from embedq.storage.ops import DeleteFailures, DeleteJobs
from embedq.storage.ops.job_failures import DeleteArguments
from embedq.storage.ops.jobs import ExpireJobs
from embedq.storage.read import job_failures, jobs as job_queries

_BATCH_SIZE: Final = 1_000
_BATCHES_PER_PASS: Final = 50
_ORPHAN_SCAN: Final = 5_000


class JobCleanup:
    """Deletes expired results, and handles jobs whose message was removed by other means."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._checked_commit = -1
        #: Whether `expired_job` may hold arguments, as it can after a crash or an upgrade.
        self._has_arguments = True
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
                break
            self._has_arguments = True
            engine.writer.run(StoreOnlyTask(ExpireJobs(seqs, engine.now_ms())))
        if self._has_arguments:
            self._delete_arguments()
            self._has_arguments = False

    def _delete_arguments(self) -> None:
        """Delete the arguments of the expired jobs that are kept for their failures.

        A secret argument cannot be recognized in an error afterwards, so it is redacted now.
        """
        engine, after = self._engine, 0
        query = engine.store.query
        while calls := query(partial(job_failures.expired_calls, after=after, limit=_BATCH_SIZE)):
            from embedq.broker.redactor import Redactor  # noqa: PLC0415  # slow to import

            rules = [r for r in engine.reader.redaction_rules() if r[0] in {"name", "position"}]
            redactor = Redactor(rules).with_signatures(engine.reader)
            errors: dict[int, bytes] = {}
            for seq, body in calls:
                if (hide := redactor.for_body(body)) is not redactor:
                    stored = query(partial(job_failures.stored_errors, seq=seq))
                    errors |= {id_: hide.error(each).encode() for id_, each in stored.items()}
            names = job_failures.encode_redacted_names(n for kind, n in rules if kind == "name")
            seqs = [seq for seq, _ in calls]
            engine.writer.run(StoreOnlyTask(DeleteArguments(seqs, names, errors)))
            after = seqs[-1]

    def delete_old_failures(self) -> None:
        """Delete the failed attempts that are older than a week."""
        engine = self._engine
        outdated = partial(job_failures.outdated_failures, now=engine.now_ms(), limit=_BATCH_SIZE)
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
