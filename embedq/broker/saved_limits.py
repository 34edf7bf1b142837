"""The attempt limits that consumers have set, saved for the next host.

They only decide whether an attempt that this host leaves open was the last one. The next host's
own consumers set the limits of later attempts.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import msgspec

from embedq.broker.core import Core
from embedq.broker.jobs.calls import job_name
from embedq.broker.state import GroupState
from embedq.errors import StorageError
from embedq.storage import statements as sql
from embedq.storage.ops import Op
from embedq.storage.ops.groups import SaveAttemptLimits
from embedq.storage.read import queries
from embedq.storage.rows import DeliveryRow
from embedq.storage.writer import Task

#: A group's `max_attempts_override` and `job_attempts`.
_Limits = tuple[int | None, dict[str, int | None]]


def _limits_of(group: GroupState) -> _Limits:
    override, jobs = group.max_attempts_override, dict(group.job_attempts)
    only_defaults = override is None and all(limit is None for limit in jobs.values())
    return override, {} if only_defaults else jobs


def set_attempt_limits(
    engine: Core,
    group: GroupState,
    *,
    override: int | None = None,
    jobs: Mapping[str, int | None] | None = None,
) -> None:
    """Change a group's limits, and save them if they differ. See `AttemptLimits`."""
    with engine.writer.entry, engine.writer.lock:
        before = _limits_of(group)
        if override is not None:
            group.max_attempts_override = override
        if jobs is not None:
            group.update_job_attempts(jobs)
        changed = _limits_of(group) != before
    if changed:
        with suppress(StorageError):  # consumers must be able to start on a full disk
            engine.writer.run(_SaveTask(group))


class _SaveTask(Task):
    """Save the current limits of a group."""

    __slots__ = ("_group",)

    exclusive = True  # its failure must not fail a settlement

    def __init__(self, group: GroupState) -> None:
        super().__init__(64)
        self._group = group

    def prepare(self) -> tuple[Op]:
        return (SaveAttemptLimits(self._group.id, msgspec.json.encode(_limits_of(self._group))),)

    def apply(self) -> None:
        pass


class SavedLimits:
    """The limits of earlier hosts. Create it before this host saves its own."""

    def __init__(self, engine: Core) -> None:
        self._store = engine.store
        self._saved = dict(self._store.query(lambda db: db.execute(sql.META_ATTEMPTS).fetchall()))

    def limit_of(self, group: GroupState, row: DeliveryRow) -> int | None:
        """Return the limit that applied to a delivery (0: unlimited), or None if it is unknown."""
        found = self._store.query(lambda db: db.execute(sql.WAITING, (row.seq,)).fetchone())
        if found and type(own := found[-1]) is int:
            return own
        since = self._saved.get(sql.ATTEMPTS_SINCE)
        if type(since) is not int or row.epoch < since:
            return None
        data = self._saved.get(sql.attempts_key(row.epoch, group.id), b"[null,{}]")
        try:
            limit, jobs = msgspec.json.decode(data, type=_Limits)
        except (ValueError, TypeError):
            return None
        if jobs:
            body = self._store.query(lambda db: queries.call_body(db, group.queue.id, row.seq))
            limit = jobs.get(job_name(body), limit)
        return group.queue.policy.max_attempts if limit is None else limit
