"""Combines and stores the attempt limits that the consumers of each group declare."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec

from embedq.broker.settlement.attempt_limits import JobLimits, LimitsRecord
from embedq.broker.state import GroupState
from embedq.envelope.lifecycle import Outcome
from embedq.errors import StorageError
from embedq.storage import statements as sql
from embedq.storage.ops.groups import SaveAttemptLimits
from embedq.storage.store import Store
from embedq.storage.writer import Task, Writer
from embedq.support.locks import new_lock

_log = logging.getLogger("embedq")


class _Client(Protocol):
    @property
    def ended(self) -> bool: ...


class DeclaredLimits:
    """Applies and stores the limits that consumers declare to one host. Thread-safe."""

    def __init__(self, store: Store, writer: Writer, groups: Iterable[GroupState]) -> None:
        self._store = store
        self._writer = writer
        self._lock = new_lock()  # never held while waiting, because the IPC server takes it
        self._groups_of: dict[_Client, set[GroupState]] = {}
        self._unsaved: set[GroupState] = set()
        stored = dict(store.query(lambda db: db.execute(sql.META_ATTEMPTS).fetchall()))
        if not stored:
            return
        for group in groups:
            if (encoded := stored.get(f"{sql.ATTEMPTS}{group.id}")) is not None:
                _restore(group, encoded)

    def declare(
        self,
        group: GroupState,
        client: _Client | None,
        limit: int | None,
        jobs: JobLimits,
        *,
        is_renewal: bool = False,
    ) -> None:
        """Implement `Admin.set_attempt_limits`."""
        declared = group.declarations
        with self._lock:
            # The first start discards the stored job names, which may no longer exist.
            kept = group.job_attempts if is_renewal or declared.has_started else {}
            group.set_job_attempts({**kept, **jobs})
            if not is_renewal:
                declared.has_started = True
                declared.by_process.pop(client, None)
            if client is None or not client.ended:
                declared.by_process[client] = limit
                if client is not None:
                    self._groups_of.setdefault(client, set()).add(group)
            latest = declared.latest.limit if is_renewal and declared.latest else limit
            differing = {name: each for name, each in group.job_attempts.items() if each != latest}
            declared.latest = LimitsRecord(latest, differing)
            group.max_attempts_override = declared.limit
        try:
            self._save(group)
        except StorageError as error:  # consumers must be able to start on a full disk
            _log.warning("queue %r: cannot store the attempt limits: %s", group.queue.name, error)
        finally:
            with self._lock:
                if declared.latest != declared.stored:
                    self._unsaved.add(group)

    def withdraw(self, client: _Client) -> None:
        """Remove the declarations of a client whose session has ended. Does not block."""
        with self._lock:
            for group in self._groups_of.pop(client, ()):
                group.declarations.by_process.pop(client, None)
                group.max_attempts_override = group.declarations.limit

    def save(self) -> None:
        """Store the limits that `declare` could not store."""
        for group in list(self._unsaved):
            self._save(group)

    def _save(self, group: GroupState) -> None:
        declared = group.declarations
        while declared.latest != declared.stored:  # repeats after a concurrent declaration
            self._writer.run(_SaveTask(group))
        with self._lock:
            if declared.latest == declared.stored:
                self._unsaved.discard(group)

    def had_higher_limit(self, group: GroupState, seq: int) -> bool:
        """Return whether a message may have attempts left under a limit that was never stored.

        Stored data up to 0.6.0 lacks the limits of consumers. A retry beyond the queue's limit
        shows that there was one, so only the group's next consumer can dead-letter the message.
        """
        store = self._store
        if group.declarations.latest is not None or (row := store.latest(group.id, seq)) is None:
            return False
        since = store.query(lambda db: db.execute(sql.META_GET, (sql.ATTEMPTS_SINCE,)).fetchone())
        if since is None or row.epoch >= since[0]:
            return False
        # An interrupted attempt is recorded without a backoff, whether or not it was the last.
        has_backoff = row.ended is not None and (row.due or 0) > row.ended
        is_retry = row.outcome == Outcome.FAILED or has_backoff
        return is_retry or row.attempt > group.max_attempts_for(seq)


def _restore(group: GroupState, encoded: str) -> None:
    try:
        record = msgspec.json.decode(encoded, type=LimitsRecord)
    except (msgspec.MsgspecError, TypeError, UnicodeError) as error:
        _log.warning("queue %r: ignoring damaged attempt limits: %s", group.queue.name, error)
        return
    group.declarations.latest = group.declarations.stored = record
    group.max_attempts_override = record.limit
    group.set_job_attempts(record.jobs)


class _SaveTask(Task):
    """Store the latest limits of a group."""

    def __init__(self, group: GroupState) -> None:
        super().__init__(64)
        self._group = group

    def prepare(self) -> Sequence[SaveAttemptLimits]:
        self._record = self._group.declarations.latest or LimitsRecord()
        return (SaveAttemptLimits(self._group.id, msgspec.json.encode(self._record).decode()),)

    def apply(self) -> None:
        self._group.declarations.stored = self._record
