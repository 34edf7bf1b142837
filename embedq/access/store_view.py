"""The view of a database that this process can read. See `view` for its rule."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeVar

from msgspec.structs import replace

from embedq.access.host_view import HostView
from embedq.access.observer import NO_RESPONSE, Connect
from embedq.access.queries import StoreQueries
from embedq.broker.monitoring import counts_report, history, streams
from embedq.envelope.ids import SEQ_MAX
from embedq.errors import GroupNotFound, QueueNotFound, StorageError, WrongVersion, copy_error
from embedq.ipc.runtime_dir import find_host
from embedq.storage.ownership import find_owner
from embedq.storage.read import browse, job_scan, jobs
from embedq.storage.read.job_scan import JobFilter, LiveSpans, ScanResult
from embedq.storage.read.limits import uses_quota
from embedq.storage.read.open_deliveries import last_possibly_open, may_have_open
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.read.standalone import StandaloneReader

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.dead_letters import DeadLetters
    from embedq.broker.limits import quota_status as quotas
    from embedq.broker.monitoring.stats import BrokerStats, GroupStats, QueueStats
    from embedq.broker.redaction.redaction import Redact
    from embedq.storage.database import Connection
    from embedq.storage.disk.lockfile import Owner
    from embedq.storage.read.timeline import TimelineRecord
    from embedq.storage.rows import DeliveryRow, Stored

T = TypeVar("T")

#: The states that a prefetched job can really have. The store shows it as "running".
_PREFETCHED_STATES: Final = frozenset({"queued", "running", "retrying", "succeeded"})


class StoreView(StoreQueries):
    """Reads the store, and asks the host if an answer involves leases.

    After the host has failed to answer, the view does not wait for it again. Use a view for one
    command, page or call.

    Args:
        store: The reader of the database.
        connect: Provides the host. By default, the view has only the stored answers.
        redact: The application's function for the errors of `dead_letters`.
        require: Provides the host for `host`, if that should wait longer than `connect`.
    """

    def __init__(
        self,
        store: DatabaseReader,
        connect: Connect = nullcontext,
        redact: Redact | None = None,
        require: Connect | None = None,
    ) -> None:
        super().__init__(store.read, store.ids, store.clock, store.identity[1])
        self.read_status = store.read_status  # type: ignore[method-assign]
        self.path = store.path if isinstance(store, StandaloneReader) else None
        self._store = store
        self._connect = connect
        self._redact = redact
        self._require = require
        self._connect_error: Exception | None = None
        #: Why a stored answer was returned instead of the host's, if that has happened.
        self.host_error: Exception | None = None

    @property
    def store(self) -> StandaloneReader:
        """The reader of the file or of PostgreSQL. A view of a host's own reader has none."""
        assert isinstance(self._store, StandaloneReader)  # noqa: S101
        return self._store

    def version(self) -> object:
        """Return a value that changes when the database is written or its host changes."""
        return self.store.signature(), find_host(self.store.path)

    def owner(self) -> Owner | None:
        """Return the process that holds the database, or that held it last."""
        return find_owner(self.store.path)[0]

    def with_host(self, connect: Connect) -> StoreView:
        """Return a view of the same store that asks the host from `connect`."""
        return StoreView(self._store, connect, self._redact)

    def without_host(self) -> StoreView:
        """Return a view that has only the stored answers."""
        return self.with_host(nullcontext)

    # The host

    def host(self) -> AbstractContextManager[Backend | None]:
        """Provide the running host, or None.

        Raises an error of `NO_RESPONSE` if it is frozen, or WrongVersion for another release.
        """
        return (self._require or self.optional_host)()

    @contextmanager
    def optional_host(self) -> Iterator[Backend | None]:
        """Like `host`, for a caller that uses the stored answer if the host does not respond."""
        if self._connect_error is not None:
            raise copy_error(self._connect_error)
        try:
            with self._connect() as host:
                yield host
        except (*NO_RESPONSE, WrongVersion) as error:
            self._connect_error = self.host_error = error
            raise

    def _ask(self, question: Callable[[Backend], T], stored: Callable[[], T]) -> T:
        """Return the answer of the host, or else the stored one."""
        is_connected = False
        try:
            with self.optional_host() as host:
                is_connected = True
                if host is not None:
                    return question(host)
        except Exception as error:
            # A user who may read the database need not have access to the host.
            if is_connected and not isinstance(error, (*NO_RESPONSE, StorageError)):
                raise
            self.host_error = error
        return stored()

    def _corrected(self, stored: T, question: Callable[[Backend], T]) -> T:
        """Replace an answer that involves leases with that of the host."""
        return self._ask(question, lambda: stored)

    # Queues and messages

    def peek(self, queue: str, limit: int, after: int) -> list[Stored]:
        """Like `range`, for a queue name."""
        return self.range(self.queue(queue).id, after, limit)

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state."""

        def read(reader: DatabaseReader) -> tuple[list[Stored], bool]:
            rows = reader.range(queue, after, limit)
            return rows, bool(rows) and reader.read(may_have_open, rows[0].seq - 1, rows[-1].seq)

        rows, has_leases = self.read_together(read)
        if not has_leases:
            return rows
        return self._corrected(rows, lambda host: HostView(host).range(queue, after, limit))

    def deliveries(self, seqs: list[int]) -> list[DeliveryRow]:
        """Return the deliveries of some messages."""
        rows = super().deliveries(seqs)
        leased = {row.seq for row in rows if row.ended is None}
        if not leased:
            return rows
        others = [row for row in rows if row.seq not in leased]
        rows = self._corrected(rows, lambda host: others + HostView(host).deliveries([*leased]))
        return sorted(rows, key=attrgetter("seq"))

    def messages(self, seqs: list[int], body_bytes: int | None) -> list[browse.MessageRecord]:
        """Return the messages that still exist, with their bodies truncated to `body_bytes`."""
        records = self.read(browse.messages, seqs, body_bytes)
        if all(row.ended is not None for record in records for row in record.deliveries):
            return records
        return self._corrected(records, lambda host: host.admin.messages(seqs, body_bytes))

    def leased(self, queue: int, after: int, limit: int) -> list[browse.Position]:
        """Return the messages of a queue that are being handled, in put order."""
        positions = self.read(browse.leased, queue, after, limit)
        return positions and self._corrected(
            positions, lambda host: host.admin.leased(queue, after, limit)
        )

    def dead_letters(self, queue: str) -> DeadLetters:
        """Return the value of `Queue.dead`, without the methods that change dead letters."""
        from embedq.access import stored_dead_letters  # noqa: PLC0415

        return stored_dead_letters.stored_dead_letters(self, self.queue(queue), self._redact)

    # Statistics

    def counts(self) -> counts_report.CountsReport:
        """Count the stored messages and dead letters of all queues."""
        from embedq.access import stored_stats  # noqa: PLC0415

        report = counts_report.counts_report(self.store, self.store.path, self.store.signature)
        stored_stats.correct_counts(report.counts, lambda: self._ask(_stats_of, lambda: None))
        report.counts.exact &= self.host_error is None
        return report

    def stats(self, running: int = 0, stuck: int = 0) -> BrokerStats:
        """Return the statistics of all queues. Without a host, its counters are zero."""
        from embedq.access import stored_stats  # noqa: PLC0415

        stats = self._ask(
            lambda host: host.admin.stats(running=running, stuck=stuck),
            lambda: stored_stats.stored_stats(self._store, running, stuck),
        )
        return stats if self.host_error is None else replace(stats, exact=False)

    def queue_stats(self, queue: str) -> QueueStats:
        """Return the statistics of a queue."""
        stats = self.stats().queue(queue)
        if stats is None:
            raise QueueNotFound(f"queue {queue!r} does not exist")
        return stats

    def group_stats(self, queue: str, group: str) -> GroupStats:
        """Return the statistics of a group."""
        stats = self.queue_stats(queue).group(group)
        if stats is None:
            raise GroupNotFound(f"queue {queue!r} has no group {group!r}")
        return stats

    def queue_history(self, queue: str | None, period: str) -> list[history.QueueInterval]:
        """Return the intervals of a queue, or of all queues. A host has the unsaved ones too."""

        def backlog() -> int:
            from embedq.access import stored_stats  # noqa: PLC0415

            queues = stored_stats.stored_stats(self._store).queues
            return sum(each.length for each in queues if queue in {None, each.name})

        def stored() -> list[history.QueueInterval]:
            id_ = None if queue is None else self.queue(queue).id
            return history.queue_history(self, id_, period, backlog)

        return self._ask(lambda host: host.admin.queue_history(queue, period), stored)

    def job_stats(self, period: str) -> list[history.JobStats]:
        """Return the statistics of each job."""
        return self._ask(
            lambda host: host.admin.job_stats(period), lambda: history.job_stats(self, period)
        )

    def job_history(self, name: str, period: str) -> list[history.JobStats]:
        """Return the statistics of one job for each interval."""
        return self._ask(
            lambda host: host.admin.job_history(name, period),
            lambda: history.job_history(self, name, period),
        )

    # Jobs and schedules

    def job_get(self, seq: int) -> jobs.JobRecord | None:
        """Return a job, or None if it does not exist or has expired."""
        record = super().job_get(seq)
        if record is None:
            return None
        may_run = record.state == "running" or record.was_cancelled_while_running
        may_wait = record.state in {"queued", "retrying"} and self.read(uses_quota, record.queue)
        if may_run or may_wait:
            return self._ask(lambda host: host.admin.job_get(seq), lambda: record)
        return record

    def job_states(self, seqs: Sequence[int]) -> list[tuple[int, str]]:
        """Return the current seq and the state of those jobs that exist."""
        now = self.now_ms()
        located = self.read_status(lambda db: [jobs.locate(db, seq, now) for seq in seqs])
        found = (self.job_get(j.seq) if j and j.state == "running" else j for j in located)
        return [(job.seq, job.state) for job in found if job is not None]

    def job_scan(
        self,
        selection: JobFilter,
        before: int | None,
        limit: int,
        *,
        candidates: list[int] | None = None,
        live_spans: LiveSpans | None = None,
    ) -> ScanResult:
        """Return up to `limit` of the next jobs that may match, or count them if it is 0.

        For a state that prefetching affects, the store scans the jobs above the last open
        delivery, and the host continues from there.
        """
        scan = partial(super().job_scan, candidates=candidates, live_spans=live_spans)
        if selection.state not in _PREFETCHED_STATES:
            found = scan(selection, before, limit)
            if all(record.state != "running" for record in found.records):
                return found
            return self._corrected(found, lambda h: h.admin.job_scan(selection, before, limit))

        def read(db: Connection) -> tuple[int, ScanResult]:
            last = last_possibly_open(db, before - 1 if before else SEQ_MAX)
            query = db, self.ids, self.now_ms(), selection, before, limit
            found = job_scan.scan(*query, after=last, candidates=candidates, live_spans=live_spans)
            return last, found

        leased, first = self.read_status(read)
        if first.before != leased + 1 or not leased or 0 < limit == first.count:
            return first
        remaining = selection, first.before, limit and limit - first.count
        rest = self._ask(lambda host: host.admin.job_scan(*remaining), partial(scan, *remaining))
        return ScanResult(first.records + rest.records, first.count + rest.count, rest.before)

    def job_timeline(self, seq: int) -> TimelineRecord:
        """Return the latest steps and waits of a job, and the workers of its attempts."""
        record, has_leases = self.read_together(
            lambda reader: (reader.job_timeline(seq), reader.read(may_have_open, seq - 1, seq))
        )
        if not has_leases:
            return record
        return self._corrected(record, lambda host: host.admin.job_timeline(seq))

    def schedule_list(self) -> list[jobs.ScheduleRecord]:
        """Return all schedules in name order."""
        records = super().schedule_list()
        if all(record.last_state != "running" for record in records):
            return records
        return self._corrected(records, lambda host: host.admin.schedule_list())

    def stream_list(self) -> list[streams.StreamStatus]:
        """Return all supervised streams in name order. Without a host, none is running."""
        stored = streams.stream_statuses(self)
        return stored and self._corrected(stored, lambda host: host.admin.stream_list())

    def quota_list(self, query: quotas.QuotaQuery) -> list[quotas.QuotaStatus]:
        """Return the status of the selected quotas. Without a host, no call is running."""
        from embedq.broker.limits import quota_status as quotas  # noqa: PLC0415

        stored = self.read(quotas.stored_statuses, query, self.now_ms())
        return stored and self._corrected(stored, lambda host: host.admin.quota_list(query))

    def schedule_page(self, offset: int, limit: int) -> tuple[list[jobs.ScheduleRecord], bool]:
        """Return a part of `schedule_list`, and whether more schedules follow."""
        records, has_more = self.read(jobs.schedule_page, offset, limit)
        return list(map(self._with_last_state, records)), has_more

    def _with_last_state(self, record: jobs.ScheduleRecord) -> jobs.ScheduleRecord:
        record = self.read_status(lambda db: jobs.with_last_state(db, record, self.now_ms()))
        if record.last_state != "running":
            return record
        return self._corrected(record, lambda host: host.admin.schedule_get(record.name) or record)


def _stats_of(host: Backend) -> BrokerStats | None:
    return host.admin.stats()
