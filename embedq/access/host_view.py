"""The view of a database whose host answers every question."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Final, TypeVar

from embedq.storage.rows import DeadRow, DeliveryRow, Stored

if TYPE_CHECKING:
    from embedq.broker import dead_letters as letters
    from embedq.broker.backend import Backend, QueueHandle
    from embedq.broker.jobs.blockers import Blockers
    from embedq.broker.limits.quota_status import QuotaQuery, QuotaStatus
    from embedq.broker.monitoring.counts_report import CountsReport
    from embedq.broker.monitoring.history import JobStats, QueueInterval
    from embedq.broker.monitoring.stats import BrokerStats, GroupStats, QueueStats
    from embedq.broker.monitoring.streams import StreamStatus
    from embedq.envelope.ids import MessageIds
    from embedq.storage.read.batches import BatchPage
    from embedq.storage.read.job_logs import AttemptLines
    from embedq.storage.read.job_scan import JobFilter, ScanResult
    from embedq.storage.read.jobs import JobRecord, ScheduleRecord
    from embedq.storage.read.outbox import OutboxStatus
    from embedq.storage.read.timeline import TimelineRecord

R = TypeVar("R", Stored, DeadRow)

#: Messages per request for deliveries, each of which can contain a traceback.
_DELIVERY_BATCH: Final = 20


class HostView:
    """The reads of an open broker, or of a command for a `tcp://` address. See `StoreView`."""

    __slots__ = ("_admin", "_backend", "now_ms")

    #: The host's answers are never replaced by stored ones.
    host_error: Exception | None = None

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._admin = backend.admin
        self.now_ms = backend.now_ms

    @property
    def ids(self) -> MessageIds:
        """The ids of the current database."""
        return self._backend.ids

    def host(self) -> AbstractContextManager[Backend | None]:
        """Provide the host."""
        return nullcontext(self._backend)

    optional_host = host

    # Queues and messages

    def queues(self) -> list[str]:
        """Return the names of all queues."""
        return self._admin.queues()

    def queue(self, name: str) -> QueueHandle:
        """Return a queue, or raise QueueNotFound."""
        found: QueueHandle = self._backend.existing_queue(name)
        return found

    def peek(self, queue: str, limit: int, after: int) -> list[Stored]:
        """Like `range`, for a queue name and in one request."""
        return self._admin.peek(queue, limit, after)

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state."""
        return _collect(self._admin.message_page, queue, after, limit)

    def deliveries(self, seqs: list[int]) -> list[DeliveryRow]:
        """Return the deliveries of some messages."""
        batches = (seqs[at : at + _DELIVERY_BATCH] for at in range(0, len(seqs), _DELIVERY_BATCH))
        return [row for batch in batches for row in self._admin.deliveries(batch)]

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return a queue's dead letters with an id above `after`, oldest first."""
        return _collect(self._admin.dead_page, queue, after, limit)

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""
        return self._admin.dead_letter(seq, group)

    def dead_letters(self, queue: str) -> letters.DeadLetters:
        """Return the value of `Queue.dead`."""
        from embedq.broker import dead_letters as letters  # noqa: PLC0415

        return letters.DeadLetters(self._backend, self.queue(queue))

    # Statistics

    def counts(self) -> CountsReport:
        """Count the stored messages and dead letters of all queues."""
        from embedq.access import stored_stats  # noqa: PLC0415

        report = self._admin.stored_counts()
        stored_stats.correct_counts(report.counts, self.stats)
        return report

    def stats(self, running: int = 0, stuck: int = 0) -> BrokerStats:
        """Return the statistics of all queues, with the caller's `running` and `stuck` counts."""
        return self._admin.stats(running=running, stuck=stuck)

    def queue_stats(self, queue: str) -> QueueStats:
        """Return the statistics of a queue."""
        return self._admin.queue_stats(queue)

    def group_stats(self, queue: str, group: str) -> GroupStats:
        """Return the statistics of a group."""
        return self._admin.group_stats(queue, group)

    def queue_history(self, queue: str | None, period: str) -> list[QueueInterval]:
        """Return the intervals of a queue, or of all queues."""
        return self._admin.queue_history(queue, period)

    def job_stats(self, period: str) -> list[JobStats]:
        """Return the statistics of each job."""
        return self._admin.job_stats(period)

    def job_history(self, name: str, period: str) -> list[JobStats]:
        """Return the statistics of one job for each interval."""
        return self._admin.job_history(name, period)

    # Jobs and schedules

    def job_get(self, seq: int) -> JobRecord | None:
        """Return a job, or None if it does not exist or has expired."""
        return self._admin.job_get(seq)

    def job_scan(self, selection: JobFilter, before: int | None, limit: int) -> ScanResult:
        """Return up to `limit` of the next jobs that may match, or count them if it is 0."""
        return self._admin.job_scan(selection, before, limit)

    def job_timeline(self, seq: int) -> TimelineRecord:
        """Return the latest steps and waits of a job, and the workers of its attempts."""
        return self._admin.job_timeline(seq)

    def job_cleanups(self, seqs: list[int]) -> dict[int, str | None]:
        """Return the state of each job's cleanup after a cancellation."""
        return {seq: self.job_timeline(seq).cleanup for seq in seqs}

    def job_logs(self, seq: int) -> list[AttemptLines]:
        """Return the stored log records of a job, by attempt."""
        return self._admin.job_logs(seq)

    def job_batch_results(self, seq: int, start: int) -> BatchPage | None:
        """Return the results of a batch from position `start` on, or None if it was deleted."""
        return self._admin.job_batch_results(seq, start)

    def job_signatures(self) -> dict[str, list[str]]:
        """Return the names of the positional parameters of each job that has been declared."""
        return self._admin.job_signatures()

    def stored_blockers(self, _seq: int, /) -> Blockers | None:
        """Return None, because this view cannot read the store."""
        return None

    def schedule_list(self) -> list[ScheduleRecord]:
        """Return all schedules in name order."""
        return self._admin.schedule_list()

    def stream_list(self) -> list[StreamStatus]:
        """Return all supervised streams in name order."""
        return self._admin.stream_list()

    def quota_list(self, query: QuotaQuery) -> list[QuotaStatus]:
        """Return the status of the selected quotas, in name order."""
        return self._admin.quota_list(query)

    def outbox_job(self, key: str) -> int | None:
        """Return the seq of a relayed call, 0 if its job is gone, or None for an unknown key."""
        return self._admin.outbox_job(key)

    def outbox_reports(self) -> list[OutboxStatus]:
        """Return the latest report of a relay about each outbox."""
        return self._admin.outbox_reports()

    def redaction_rules(self) -> list[tuple[str, str]]:
        """Return the kind and text of each stored redaction rule."""
        return self._admin.redaction_rules()


def _collect(
    read: Callable[[int, int, int], list[R]], queue: int, after: int, limit: int
) -> list[R]:
    """Join pages of rows whose first column is their sort key."""
    rows: list[R] = []
    while len(rows) < limit and (page := read(queue, after, limit - len(rows))):
        rows += page
        after = page[-1][0]
    return rows
