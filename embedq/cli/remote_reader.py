"""Reads of a database on another machine, through its host."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

from embedq.broker.features import Feature
from embedq.storage.rows import DeadRow, DeliveryRow, Stored

if TYPE_CHECKING:
    from embedq.broker.backend import Backend

R = TypeVar("R", Stored, DeadRow)

#: Messages per request for deliveries, each of which can contain a traceback.
_DELIVERY_BATCH: Final = 20


class RemoteReader:
    """The methods of `DatabaseReader` that the list and show commands use."""

    def __init__(self, backend: Backend) -> None:
        admin = self._admin = backend.admin
        self.ids = backend.ids
        self.now_ms = backend.now_ms
        self.queues = admin.queues
        self.queue = admin.info
        self.job_get = admin.job_get
        self.job_list = admin.job_list
        self.job_scan = admin.job_scan
        self.job_signatures = admin.job_signatures
        self.job_timeline = admin.job_timeline
        self.host = backend
        self.outbox_job = admin.outbox_job
        self.schedule_list = admin.schedule_list
        self.stored_counts = admin.stored_counts
        self._supports = backend.supports

    def redaction_rules(self) -> list[tuple[str, str]]:
        """Return the stored redaction rules. A host of an older version has none."""
        return self._admin.redaction_rules() if self._supports(Feature.REDACTION_RULES) else []

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state."""
        return _collect(self._admin.message_page, queue, after, limit)

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return a queue's dead letters with an id above `after`, oldest first."""
        return _collect(self._admin.dead_page, queue, after, limit)

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""
        return self._admin.dead_letter(seq, group)

    def deliveries(self, seqs: list[int]) -> list[DeliveryRow]:
        """Return the deliveries of some messages."""
        batches = (seqs[at : at + _DELIVERY_BATCH] for at in range(0, len(seqs), _DELIVERY_BATCH))
        return [row for batch in batches for row in self._admin.deliveries(batch)]


def _collect(
    read: Callable[[int, int, int], list[R]], queue: int, after: int, limit: int
) -> list[R]:
    """Join pages of rows whose first column is their sort key."""
    rows: list[R] = []
    while len(rows) < limit and (page := read(queue, after, limit - len(rows))):
        rows += page
        after = page[-1][0]
    return rows
