"""`DatabaseReader`: reads for the host, a stopped broker, the command line and the dashboard."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, NamedTuple, ParamSpec, Protocol, TypeVar

from embedq.clock import Clock
from embedq.envelope.ids import MessageIds
from embedq.errors import QueueNotFound, short_repr
from embedq.names import is_stream_queue
from embedq.policy import QueuePolicy
from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.read import batches, job_logs, jobs, outbox, queries, ranges, timeline
from embedq.storage.rows import DeadRow, DeliveryRow, GroupRow, QueueRow, Stored

if TYPE_CHECKING:
    from embedq.storage.read import browse, job_scan as job_scans

P = ParamSpec("P")
T = TypeVar("T")


class RunQuery(Protocol):
    """The source of a reader's snapshots."""

    def __call__(self, query: Callable[[Connection], T], /) -> T:
        """Run `query` on one snapshot, possibly more than once, and return its result."""


class StoredQueue(NamedTuple):
    """A queue and its groups, as stored."""

    id: int
    name: str
    policy: QueuePolicy
    groups: list[GroupRow]
    paused: bool


class DatabaseReader:
    """Read-only queries on a database. Each call sees one snapshot.

    The `iter_` methods read one page per snapshot, so a slow caller does not block the host's
    checkpoints. They stop at the last row that existed when they started.

    `origin` distinguishes a database from a restored copy of it, which has the same ids.
    """

    def __init__(
        self, run: RunQuery, ids: MessageIds, clock: Clock, origin: object = None
    ) -> None:
        self._run = run
        self.clock = clock
        self.ids = ids
        #: Changes if the database is recreated or restored, which invalidates cached results.
        self.identity = (ids, origin)

    def read(
        self, query: Callable[Concatenate[Connection, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Return `query(connection, *args, **kwargs)`. A long query delays checkpoints."""
        return self._run(lambda db: query(db, *args, **kwargs))

    def read_status(
        self, query: Callable[Concatenate[Connection, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like `read`, for a query that reports deliveries as running. See `StatusReader`."""
        return self.read(query, *args, **kwargs)

    def read_together(self, read: Callable[[DatabaseReader], T]) -> T:
        """Call `read` with a reader whose queries share one snapshot of `read_status`."""
        return self.read_status(
            lambda db: read(DatabaseReader(lambda query: query(db), self.ids, self.clock))
        )

    def now_ms(self) -> int:
        """Return the wall clock in milliseconds."""
        return int(self.clock.time() * 1000)

    def queues(self) -> list[str]:
        """Return the names of all queues."""
        return [row.name for row in self.catalogue()[0] if not is_stream_queue(row.name)]

    def queue(self, name: str) -> StoredQueue:
        """Return a queue, or raise QueueNotFound."""
        from embedq.storage.read import browse  # noqa: PLC0415

        found = self.read(browse.queue_by_name, name)
        if found is None:
            raise QueueNotFound(f"queue {short_repr(name)} does not exist", hint="")
        row, groups = found
        return StoredQueue(row.id, row.name, row.policy, groups, row.paused)

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """Return the queues and groups with their last saved counts."""
        return self.read(queries.catalogue, 0, QueuePolicy.decode)

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Return messages of a queue in seq order, whatever their state."""
        return self.read(queries.message_range, queue, after, limit)

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return a queue's dead letters with an id above `after`, oldest first."""
        return self.read(queries.dead, queue, after, limit)

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter."""
        return self.read(queries.dead_letter, seq, group)

    def deliveries(self, seqs: list[int]) -> list[DeliveryRow]:
        """Return the deliveries of some messages."""
        return self.read_status(
            lambda db: [row for seq in seqs for row in queries.deliveries(db, seq)]
        )

    def job_get(self, seq: int) -> jobs.JobRecord | None:
        """Return a job, or None if it does not exist or has expired."""
        return self.read_status(jobs.get_job, seq, self.now_ms())

    def job_list(
        self,
        state: str | None,
        name: str | None,
        queue: str | None,
        before: int | None,
        limit: int,
        *,
        candidates: list[int] | None = None,
        live_spans: Callable[[str], list[ranges.Range]] | None = None,
    ) -> list[jobs.JobRecord]:
        """Return a page of jobs, newest first. See `jobs.list_jobs`."""
        return self.read_status(
            jobs.list_jobs,
            self.now_ms(),
            state=state,
            name=name,
            queue=queue,
            before=before,
            limit=limit,
            candidates=candidates,
            live_spans=live_spans,
        )

    def job_timeline(self, seq: int) -> timeline.TimelineRecord:
        """Return the latest steps and waits of a job, and the workers of its attempts."""
        return self.read_status(timeline.load, seq, self.now_ms(), {})

    def job_logs(self, seq: int) -> list[job_logs.AttemptLines]:
        """Return the stored log records of a job, by attempt."""
        return self.read(job_logs.load, seq)

    def job_batch_results(self, seq: int, start: int) -> batches.BatchPage | None:
        """Return the results of a batch from position `start` on, or None if it was deleted."""
        return self.read(batches.result_page, seq, start)

    def job_signatures(self) -> dict[str, list[str]]:
        """Return the names of the positional parameters of each job that has been declared."""
        return self.read(jobs.signatures)

    def job_scan(
        self,
        selection: job_scans.JobFilter,
        before: int | None,
        limit: int,
        *,
        candidates: list[int] | None = None,
        live_spans: job_scans.LiveSpans | None = None,
    ) -> job_scans.ScanResult:
        """Filter or count the next jobs. See `job_scan.scan`."""
        from embedq.storage.read import job_scan as job_scans  # noqa: PLC0415

        return self.read_status(
            job_scans.scan,
            self.ids,
            self.now_ms(),
            selection,
            before,
            limit,
            candidates=candidates,
            live_spans=live_spans,
        )

    def outbox_job(self, key: str) -> int | None:
        """Return the seq for the id of a call from an outbox. See `outbox.job_seq`."""
        return self.read(outbox.job_seq, key)

    def outbox_reports(self) -> list[outbox.OutboxStatus]:
        """Return the latest report of a relay about each outbox."""
        return self.read(outbox.reports, self.now_ms())

    def schedule_list(self) -> list[jobs.ScheduleRecord]:
        """Return all schedules in name order."""
        now = self.now_ms()
        return self.read_status(
            lambda db: [jobs.with_last_state(db, each, now) for each in jobs.schedules(db)]
        )

    def redaction_rules(self) -> list[tuple[str, str]]:
        """Return the kind and text of each stored redaction rule."""
        query = "SELECT kind,rule FROM redaction ORDER BY id"
        return self.read(lambda db: db.execute(query).fetchall())

    def iter_messages(self, queue: int) -> Iterator[Stored]:
        """Yield the stored messages of a queue in put order."""
        from embedq.storage.read import browse  # noqa: PLC0415

        last = self.read(browse.last_seq)
        query, size = ranges.MESSAGES_WITHIN, browse.PAGE_ROWS
        for low, high in self.read(ranges.stored_spans, queue, 0, last):
            after = low
            while page := self.read(browse.read_page, query, queue, after, high, size):
                yield from map(Stored._make, page)
                after = page[-1][0]

    def iter_dead_letters(self, queue: int) -> Iterator[DeadRow]:
        """Yield the dead letters of a queue, oldest first."""
        from embedq.storage.read import browse  # noqa: PLC0415

        return map(DeadRow._make, self._paginate(sql.DEAD_LIST, queue, (0,), browse.LAST_DEAD))

    def iter_history(self, queue: int) -> Iterator[browse.HistoryRow]:
        """Yield the finished deliveries of a queue's stored messages."""
        from embedq.storage.read import browse  # noqa: PLC0415

        rows = self._paginate(browse.HISTORY, queue, (0, 0, 0), browse.LAST_SEQ)
        return map(browse.HistoryRow._make, rows)

    def _paginate(
        self, statement: str, queue: int, after: tuple[int, ...], last_query: str
    ) -> Iterator[tuple[Any, ...]]:
        """Yield the rows of a statement whose leading columns are its sort key."""
        from embedq.storage.read import browse  # noqa: PLC0415

        last = self.read(lambda db: db.execute(last_query).fetchone()[0]) or 0
        while page := self.read(browse.read_page, statement, queue, *after, browse.PAGE_ROWS):
            for row in page:
                if row[0] > last:
                    return
                yield row
            after = page[-1][: len(after)]
