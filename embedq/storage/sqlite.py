"""The SQLite store: opening, transactions, seq allocation, error handling and maintenance.

The durability and atomicity guarantees depend on `SqliteStore.commit`, which returns only after
its single transaction has committed.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from embedq.clock import Clock, SystemClock
from embedq.errors import (
    EmbedqError,
    ForkedBroker,
    GroupNotFound,
    StorageError,
    StoreBusy,
    StoreClosed,
    StoreFailed,
    StoreFull,
)
from embedq.ids import new_store_key
from embedq.limits import LIMITS, Limits
from embedq.policy import QueuePolicy
from embedq.storage import format2, schema, statements as sql
from embedq.storage.catalogue import Catalogue
from embedq.storage.connection import (
    DECODE_ERRORS,
    ERRORS,
    Durability,
    ReaderPool,
    open_writer,
    translate_error,
)
from embedq.storage.disk import crashlog
from embedq.storage.disk.crashlog import RECORDING, USED_BY_APPLICATION
from embedq.storage.disk.files import (
    DatabaseFiles,
    check_files_unchanged,
    filesystem_warning,
    prepare,
    wal_file_ids,
)
from embedq.storage.disk.lockfile import OwnerLock, PreviousOwner
from embedq.storage.disk.space import DiskSpace, free_space_for_open
from embedq.storage.disk.wal import WalHealth, WriteAheadLog, checkpoint_pages, readers_of
from embedq.storage.inherited import INHERITED
from embedq.storage.ops import (
    PUT_OPS,
    Ack,
    DeleteQueue,
    Op,
    PutPlain,
    SaveState,
    Transaction,
    execute_acks,
)
from embedq.storage.read import expiry, queries
from embedq.storage.rows import (
    Chunk,
    CrashReport,
    DeadRow,
    DeliveryRow,
    DueChunk,
    GroupRow,
    Load,
    LoadDue,
    QueueRow,
    Stored,
    Tally,
    Waiting,
)
from embedq.storage.staged import SinkRow, StageRow
from embedq.support.fork import immortalise, on_fork

if TYPE_CHECKING:
    from embedq.storage.backup import BackupReport, Lock

T = TypeVar("T")

_log = logging.getLogger("embedq.storage")

#: Seqs are reserved on disk in blocks, so that most puts write only their own row.
SEQ_BLOCK = 10_000

#: Crash reports are kept because a delivery of a crashed host may be retried much later.
CRASH_REPORTS_KEPT = 100

_CRASH_KEY = "death:"

#: Statements by message count, for puts that fit in one autocommit statement.
_INSERT_PLAIN = {size: sql.insert_plain(size) for size in sql.ROW_COUNTS}

#: Errors that a statement can raise, including those for values that cannot be bound.
_STATEMENT_ERRORS = (*ERRORS, MemoryError, OverflowError, TypeError, ValueError)

#: Pages between checkpoints while the disk is nearly full.
_LOW_SPACE_PAGES = 32
_PAGE_SHIFT = 12
_CLOSING_SHIFT = 40


def open_store(
    path: str | os.PathLike[str],
    *,
    durability: Durability = "full",
    clock: Clock | None = None,
    limits: Limits = LIMITS,
    page_size: int = 4096,
) -> SqliteStore:
    """Lock and open a database file, creating or migrating it if necessary.

    Raises:
        StoreInUse: This or another process is already the host.
        InsecurePermissions, NetworkFilesystem, NotAnEmbedqFile, SchemaTooNew, StoreFull: The file
            cannot be used and was not changed.
    """
    clock = clock or SystemClock()
    files = prepare(path)
    owner = OwnerLock(files, clock)
    previous = owner.acquire()
    if warning := filesystem_warning(files.filesystem):
        _log.warning("database %s: %s", files.path, warning)
    try:
        free_space_for_open(files)
        connection = open_writer(
            str(files.path),
            durability=durability,
            page_size=page_size,
            busy_timeout_s=limits.busy_timeout_s,
            # Check first, so that another application's database is not switched to WAL mode.
            inspect=lambda found: schema.version_of(found, str(files.path)),
        )
    except BaseException:
        owner.abandon()
        raise
    try:
        version = schema.version_of(connection, str(files.path))
        if version > format2.VERSION and owner.previous_version in format2.RELEASES:
            # That process refused the file, but it had already replaced the last host's record.
            previous = previous._replace(pid=None, same_boot=None)
        owner.protect_wal()
        schema.migrate(connection, version)
        store = SqliteStore(connection, files, owner, previous, clock, limits)
        # With synchronous=NORMAL, a power loss could otherwise undo the new epoch or the schema.
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        return store
    except BaseException as error:
        owner.guard.allow_wal_removal()
        connection.close()
        owner.abandon()
        if isinstance(error, ERRORS):
            raise translate_error(error, str(files.path)) from error
        raise


class SqlStore(ABC):
    """Transactions and queries shared by `SqliteStore` and `MemoryStore`.

    `embedq.storage.store.Store` documents the public methods.
    """

    def __init__(self, connection: sqlite3.Connection, name: str) -> None:
        self.connection = connection
        self.refused = 0
        self.deaths: dict[int, CrashReport] = {}
        self._name = name
        self._execute = connection.execute
        self._stopped: EmbedqError | None = None
        self._commits = 0
        self._open()

    @abstractmethod
    def _read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run a query on committed data. Safe to call from any thread."""

    @abstractmethod
    def _load_crash_reports(self, last: int) -> None:
        """Fill `deaths`, inside the transaction that starts the epoch after `last`."""

    def _open(self) -> None:
        """Start a new epoch and reserve seqs, so that none is reused after a crash."""
        get, put = self._meta, self._set_meta
        self._execute(sql.BEGIN)
        key = get("store_key")
        self.clean = key is None or bool(get("clean"))
        if key is None:
            key = new_store_key()
            put("store_key", key)
        self.key: bytes = key
        last: int = get("epoch") or 0
        self.epoch: int = last + 1
        self._load_crash_reports(last)
        self.last_seq: int = get("seq_reserved") or 0
        put("epoch", self.epoch)
        put("clean", 0)
        put("seq_reserved", self.last_seq + SEQ_BLOCK)
        self._execute(sql.COMMIT)
        self._reserved = self._ceiling = self.last_seq + SEQ_BLOCK
        self._exact = False
        self._tx = Transaction(
            self.connection, Catalogue(*self.catalogue()), self.epoch, self._take_seqs
        )
        self.workflows = self._tx.workflows

    def keep_attempts(self, count: int) -> None:
        """Set the number of attempts that a new dead letter keeps."""
        self._tx.attempts_kept = count

    def _meta(self, key: str) -> Any:  # noqa: ANN401
        row = self._execute(sql.META_GET, (key,)).fetchone()
        return None if row is None else row[0]

    def _set_meta(self, key: str, value: object) -> None:
        self._execute(sql.META_SET, (key, value))

    def _commit_group(self, batch: Sequence[Op]) -> int:  # noqa: C901 - calls cost time here
        """Run a batch in one transaction and return roughly how many pages it wrote."""
        execute = self._execute
        execute(sql.BEGIN)
        tx = self._tx
        if len(batch) == 1 and not self._exact and (pages := batch[0].execute_alone(tx)):
            execute(sql.COMMIT)
            return pages
        self._commits += 1
        tx.closing = (self.epoch << _CLOSING_SHIFT) | self._commits
        if self._exact:
            self._set_meta("clean", 0)
        singles: list[object] = []
        acks: dict[tuple[int, int], list[Ack]] = {}
        pages = 2
        exact = False
        for op in batch:
            if isinstance(op, PutPlain):
                pages += self._put_plain(op, singles)
            elif isinstance(op, Ack):
                acks.setdefault((op.group, op.ended), []).append(op)
                pages += 1 + (len(op.seqs) >> 2)
            else:
                if singles and isinstance(op, DeleteQueue):  # it must see the earlier puts
                    self._insert_singles(singles)
                op.execute(tx)
                pages += getattr(op, "pages", 2)
                exact |= isinstance(op, SaveState) and op.exact
        if singles:
            self._insert_singles(singles)
        for same in acks.values():
            execute_acks(tx, same)
        tx.workflows.flush()
        if exact:
            self._set_meta("clean", 1)
            self._set_meta("seq_reserved", self.last_seq)
        execute(sql.COMMIT)
        if exact:
            self._reserved = self.last_seq
        self._exact = exact
        self._ceiling = 0 if exact else self._reserved
        return pages

    def _insert_singles(self, singles: list[object]) -> None:
        for start, size in sql.split_rows(len(singles) // 6):
            self._execute(sql.insert_singles(size), singles[6 * start : 6 * (start + size)])
        singles.clear()

    def _put_plain(self, op: PutPlain, singles: list[object]) -> int:
        """Insert a put, or add a single message to `singles`. Return the estimated page count."""
        items = op.items
        if op.count == 1:
            op.first = self._take_seqs(1)
            singles += (op.first, op.queue, op.put_at, op.kind, *items)
        else:
            op.execute(self._tx)
        return 1 + (len(items[1]) * op.count >> _PAGE_SHIFT)  # type: ignore[arg-type]

    def _take_seqs(self, count: int) -> int:
        """Return the first of `count` new seqs; called inside a transaction."""
        first = self.last_seq + 1
        self.last_seq += count
        if self.last_seq > self._reserved:
            reserved = self.last_seq + SEQ_BLOCK
            self._set_meta("seq_reserved", reserved)
            self._reserved = reserved
        return first

    def _abort(self, error: Exception) -> StorageError:
        """Roll back a failed commit, and return or raise the error for the caller.

        A non-SQLite exception outside a transaction is asynchronous, for example from a signal
        handler. The commit may then have succeeded, so it is not counted in `refused`.
        """
        not_committed = self.connection.in_transaction or isinstance(error, ERRORS)
        try:
            self._roll_back()
        except ERRORS as second:
            # Any other exception, such as a second one from a signal handler, propagates without
            # being counted in `refused`, so the writer repeats the rollback on the next call.
            failure = StoreFailed(f"{self._name}: rollback of a failed commit failed: {second}")
            self.stop(failure)
            raise self._stopped or failure from error
        self.refused += not_committed
        if isinstance(error, EmbedqError) or not isinstance(error, _STATEMENT_ERRORS):
            raise error
        if isinstance(error, MemoryError):
            raise StoreBusy(
                f"{self._name}: SQLite is out of memory", hint="free memory and retry"
            ) from error
        if not isinstance(error, ERRORS):
            # SQLite cannot bind a value that input validation should have rejected.
            raise StorageError(f"{self._name}: the operation cannot be stored: {error}") from error
        return self._translate(error)

    def _roll_back(self) -> None:
        # SQLite rolls back automatically after most errors, and a second ROLLBACK would fail.
        if self.connection.in_transaction:
            self._execute(sql.ROLLBACK)
        self._reload()

    def _reload(self) -> None:
        """Reload cached state that a rolled-back operation may have changed."""
        self._reserved = self._meta("seq_reserved") or 0
        self._exact = bool(self._meta("clean"))
        self._ceiling = 0 if self._exact else self._reserved
        self._tx.catalogue = Catalogue(*self.catalogue())
        self.workflows.reload()

    @property
    def stopped(self) -> EmbedqError | None:
        """The error that stopped the store, or None."""
        return self._stopped

    def settle_interrupted(self) -> None:
        """Roll back an interrupted transaction, if any, and reload the committed state."""
        if self._stopped is not None:
            raise self._stopped
        try:
            self._roll_back()
            highest = self._execute("SELECT max(seq) FROM msg").fetchone()[0] or 0
        except ERRORS as error:
            translated = translate_error(error, self._name)
            self.stop(translated)
            raise translated from error
        self.last_seq = max(self.last_seq, highest)

    def stop(self, reason: StorageError) -> None:
        """Make all later calls raise `reason`, unless the store has already stopped."""
        if self._stopped is None:
            self._stopped = reason
        self._ceiling = -1  # disables the fast path in `put`

    def _query_writer(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run a query on the write connection. The caller must hold the writer lock."""
        if self._stopped is not None:
            raise self._stopped
        try:
            return query(self.connection)
        except ERRORS as error:
            raise self._translate(error) from error
        except DECODE_ERRORS as error:
            raise translate_error(error, self._name) from error

    def _translate(self, error: Exception) -> StorageError:
        translated = translate_error(error, self._name)
        if translated.code in {"store_corrupt", "store_failed"}:
            self.stop(translated)
        return translated

    def _group(self, group: int) -> GroupRow:
        try:
            return self._tx.catalogue.groups[group]
        except KeyError:
            raise GroupNotFound(f"{self._name} has no consumer group with id {group}") from None

    def query(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Implement `Store.query`."""
        return self._read(query)

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """Implement `Store.catalogue`."""
        return self._query_writer(
            lambda db: queries.catalogue(db, self.last_seq, QueuePolicy.decode)
        )

    def load(self, request: Load) -> Chunk:
        """Implement `Store.load`, splitting a long range into several snapshots."""
        group = self._group(request.group)
        fresh: list[int] = []
        others: list[Waiting] = []
        after = request.after
        while after < request.upto and len(fresh) + len(others) < request.limit:
            part = request._replace(after=after, limit=request.limit - len(fresh) - len(others))
            chunk = self._read(
                partial(queries.load, request=part, queue=group.queue, floor=group.floor)
            )
            fresh += chunk.fresh
            others += chunk.others
            after = chunk.after
        return Chunk(fresh, others, max(after, request.after))

    def load_due(self, request: LoadDue) -> DueChunk:
        """Implement `Store.load_due`."""
        group = self._group(request.group)
        return self._read(lambda db: queries.load_due(db, request, group.queue, group.floor))

    def next_of_key(self, group: int, key: str, after: int) -> Waiting | None:
        """Implement `Store.next_of_key`."""
        row = self._group(group)
        lowest = max(after, row.floor)
        return self._query_writer(
            lambda db: queries.next_of_key(db, group, row.queue, key, lowest)
        )

    def undelivered_of_key(
        self, group: int, key: str, after: int, limit: int, now: int
    ) -> list[int]:
        """Implement `Store.undelivered_of_key`."""
        row = self._group(group)
        values = (now, group, row.queue, key, max(after, row.floor), limit)
        found = self._query_writer(lambda db: db.execute(sql.KEY_RUN, values).fetchall())
        return [seq for seq, _ in takewhile(lambda each: not each[1], found)]

    def latest(self, group: int, seq: int) -> DeliveryRow | None:
        """Implement `Store.latest`."""
        row = self._group(group)
        return self._query_writer(lambda db: queries.latest(db, group, seq, row.queue, row.floor))

    def open_deliveries(self, group: int, seqs: Iterable[int]) -> dict[int, int]:
        """Implement `Store.open_deliveries`."""
        wanted = list(seqs)
        return self._query_writer(lambda db: queries.open_among(db, group, self.epoch, wanted))

    def messages(self, seqs: Sequence[int]) -> list[Stored]:
        """Implement `Store.messages`."""
        return self._read(lambda db: queries.messages(db, seqs))

    def expired(
        self, now: int, limit: int, after: expiry.Position = expiry.START
    ) -> list[tuple[int, int]]:
        """Implement `Store.expired`."""
        return self._read(lambda db: expiry.expired(db, now, limit, after))

    def unsettled(self, seq: int) -> list[int]:
        """Implement `Store.unsettled`."""
        rows = self._read(lambda db: db.execute(sql.UNSETTLED_GROUPS, (seq,)).fetchall())
        return [row[0] for row in rows]

    def put_before(self, queue: int, after: int, upto: int, time_ms: int) -> int | None:
        """Implement `Store.put_before`."""
        return self._read(lambda db: queries.put_before(db, queue, after, upto, time_ms))

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """Implement `Store.range`."""
        return self._read(lambda db: queries.message_range(db, queue, after, limit))

    def deliveries(self, seq: int) -> list[DeliveryRow]:
        """Implement `Store.deliveries`."""
        return self._read(lambda db: queries.deliveries(db, seq))

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Implement `Store.dead`."""
        return self._read(lambda db: queries.dead(db, queue, after, limit))

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Implement `Store.dead_letter`."""
        return self._read(lambda db: queries.dead_letter(db, seq, group))

    def sink(self, queue: int, name: str) -> SinkRow | None:
        """Implement `Store.sink`."""
        return self._query_writer(lambda db: queries.sink(db, queue, name))

    def staged(self, name: str | None = None) -> list[StageRow]:
        """Implement `Store.staged`."""
        return self._read(lambda db: queries.staged(db, name))

    def find_sessions(self, tokens: Iterable[bytes]) -> dict[bytes, int]:
        """Implement `Store.find_sessions`."""
        wanted = list(tokens)
        return self._read(lambda db: queries.find_sessions(db, wanted))

    def closed_sessions(self) -> set[int]:
        """Implement `Store.closed_sessions`."""
        return self._read(lambda db: queries.closed_sessions(db, self.epoch))

    def named_sessions(self) -> set[int]:
        """Implement `Store.named_sessions`."""
        return self._read(queries.referenced_sessions)

    def session_names(self, ids: Iterable[int]) -> dict[int, str]:
        """Implement `Store.session_names`."""
        wanted = list(ids)
        return self._read(lambda db: queries.session_names(db, wanted))

    def forked_in_child(self) -> None:
        """Disable the store without closing its connection, which could delete the live WAL."""
        self._stopped = ForkedBroker(
            f"the store {self._name} belongs to the parent process and cannot be used after fork"
        )
        immortalise(self.connection)


class SqliteStore(SqlStore):
    """A store in a database file. Create it with `open_store`."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        files: DatabaseFiles,
        owner: OwnerLock,
        previous: PreviousOwner,
        clock: Clock,
        limits: Limits,
    ) -> None:
        self.path = str(files.path)
        self.previous = previous
        self.files = files
        self.space = DiskSpace(files, limits.disk_watermark_bytes, limits.ballast_bytes)
        self._clock = clock
        self._owner = owner
        self._readers = ReaderPool(self.path)
        self._disconnected = False
        self._wal = WriteAheadLog(connection, checkpoint_pages(connection, limits), clock)
        self._wal_limit = limits.wal_limit_bytes
        self._page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
        super().__init__(connection, self.path)
        self._owner.mark(epoch=self.epoch, crash_log="")
        self._crash_log = crashlog.CrashLog(self.files, self.epoch)
        crashlog.remove_stale(self.files)
        self._wal_files = wal_file_ids(files)  # they exist after the first write
        on_fork(self)

    def _load_crash_reports(self, last: int) -> None:
        """Save a report if the previous host crashed, and load the most recent reports."""
        if last and not self.previous.clean:
            report = crashlog.crash_report(self.files, self.previous, last)
            self._set_meta(f"{_CRASH_KEY}{last}", msgspec.msgpack.encode(report))
        for key, value in self._execute(sql.META_CRASH_REPORTS).fetchall():
            # Skip damaged reports; they only add detail to error messages.
            with suppress(ValueError, TypeError, msgspec.MsgspecError):
                epoch = int(key.removeprefix(_CRASH_KEY))
                self.deaths[epoch] = msgspec.msgpack.decode(value, type=CrashReport)
        for epoch in sorted(self.deaths)[:-CRASH_REPORTS_KEPT]:
            self._execute(sql.META_DELETE, (f"{_CRASH_KEY}{epoch}",))
            del self.deaths[epoch]

    def record_crashes(self) -> None:
        """Implement `Store.record_crashes`."""
        self._owner.mark(crash_log=self._crash_log.listen())

    def announce(self, endpoint: str, tcp: str | None = None) -> None:
        """Write the host's local and TCP endpoints to the lock file. Empty strings clear them."""
        self._owner.mark(socket=endpoint, tcp=tcp)

    def put(self, op: PutPlain) -> bool:
        """Implement `Store.put` as one autocommit statement where possible.

        BEGIN and COMMIT would release the GIL twice more and cost about 10% more CPU.
        """
        first = self.last_seq + 1
        last = self.last_seq + op.count
        statement = _INSERT_PLAIN.get(op.count)
        if last > self._ceiling or statement is None or self.space.low:
            self.commit((op,))
            return True
        self.last_seq = last  # advanced first, so that an interruption cannot cause seq reuse
        try:
            self._execute(statement, (first, op.queue, op.put_at, op.kind, *op.items))
        except Exception as error:  # noqa: BLE001  # `_fail` raises
            self._fail(error, (op,))
        op.first = first
        wal = self._wal
        wal.commits += 1
        wal.written += 1 + (len(op.items[1]) * op.count >> _PAGE_SHIFT)  # type: ignore[arg-type]
        return wal.written >= wal.next

    def commit(self, batch: Sequence[Op]) -> None:
        """Apply all operations in one transaction; see `Store.commit`."""
        if self._stopped is not None:
            self.refused += 1
            raise self._stopped
        if self.space.low:
            self._refuse_puts(batch)
        try:
            self._wal.add_commit(self._commit_group(batch))
        except Exception as error:  # noqa: BLE001  # `_fail` raises
            self._fail(error, batch)

    def _refuse_puts(self, batch: Sequence[Op]) -> None:
        if any(isinstance(op, PUT_OPS) for op in batch):
            try:
                self.space.check()
            except StoreFull:
                self.refused += 1
                raise

    def _fail(self, error: Exception, batch: Sequence[Op]) -> None:
        """Roll back and raise, unless releasing the ballast lets the batch commit."""
        translated = self._abort(error)
        if isinstance(translated, StoreFull):
            if any(isinstance(op, PUT_OPS) for op in batch):
                self.space.refresh()
            elif self.space.drop_ballast():
                # Acks must succeed on a full disk. Use the freed space for a checkpoint first, so
                # that later acks can reuse the WAL.
                self.refused -= 1  # the batch is retried
                self.checkpoint()
                self.commit(batch)
                return
        raise translated from error

    def read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run a query in a short snapshot on a read-only connection, from any thread."""
        if self._stopped is not None:
            raise self._stopped
        try:
            return self._readers.run(query)
        except ERRORS as error:
            raise self._translate(error) from error
        except DECODE_ERRORS as error:  # one damaged row does not stop the store
            raise translate_error(error, self.path) from error

    def _read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        return self.read(query)

    def begin_tally(self) -> Callable[[], Tally]:
        """Implement `Store.begin_tally`. The snapshot blocks WAL resets until counting ends."""
        if self._stopped is not None:
            raise self._stopped
        try:
            snapshot = self._readers.snapshot()
        except ERRORS as error:
            raise self._translate(error) from error

        def count() -> Tally:
            with closing(snapshot):
                try:
                    return queries.tally_all(snapshot)
                except ERRORS as error:
                    raise self._translate(error) from error

        return count

    def after_commit(self) -> None:
        """Run a checkpoint if enough pages have been written."""
        if self._wal.written < self._wal.next and not self.space.low:
            return
        # When disk space is low, keep the WAL short so that acks fit in its allocated space.
        low_space = self.space.low and self._wal.written >= _LOW_SPACE_PAGES
        if low_space or self._wal.is_due(ample=self.space.ample):
            self.checkpoint()

    def checkpoint(self) -> bool:
        """Checkpoint the WAL and return whether it completed. Requires the writer lock."""
        if self._stopped is not None:
            return False
        try:
            return self._wal.checkpoint()
        except ERRORS as error:
            translated = translate_error(error, self.path)
            if isinstance(translated, StoreFull):
                # Do not call `refresh` here: recreating the ballast could recurse endlessly.
                return self.space.drop_ballast() and self.checkpoint()
            if not isinstance(translated, StoreBusy):
                self.stop(translated)
            return False

    def compact(self, pages: int) -> None:
        """Implement `Store.compact`."""
        if self._stopped is not None or self.connection.in_transaction:
            return  # executescript() would commit an interrupted transaction
        if self._wal.written:
            self.checkpoint()
        try:
            free: int = self.connection.execute("PRAGMA freelist_count").fetchone()[0]
            if free:
                # execute() steps this pragma only once, which would free a single page.
                self.connection.executescript(f"PRAGMA incremental_vacuum({pages})")
                self._wal.written += min(free, pages)
        except ERRORS as error:
            self._fail(error, ())

    @property
    def wal(self) -> WalHealth:
        """The current WAL statistics."""
        return self._wal.health

    def check_health(self) -> None:
        """Stop if a file was deleted or replaced; otherwise check the WAL and disk space."""
        if self._stopped is not None:
            return
        try:
            check_files_unchanged(self.files, self._wal_files)
            self._owner.confirm()
            if self._crash_log.is_lost and self._owner.crash_log == RECORDING:
                self._owner.mark(crash_log=USED_BY_APPLICATION)
        except StorageError as error:
            self.stop(error)
            return
        self._check_wal_size()
        self.space.refresh()

    def _check_wal_size(self) -> None:
        """Log the processes that block checkpoints once the WAL exceeds its limit."""
        health = self._wal.health
        oversize = health.blocked > 0 and health.pages * self._page_bytes > self._wal_limit
        if oversize:
            self._readers.drop_idle()
            health.readers = readers_of(self.path)
            if not health.oversize:
                _log.warning(
                    "%s-wal has grown to %d MiB because an open read transaction blocks "
                    "checkpoints (other processes reading: %s); end that transaction or process",
                    self.path,
                    health.pages * self._page_bytes >> 20,
                    ", ".join(map(str, health.readers)) or "none found",
                )
        health.oversize = oversize

    def backup(
        self,
        lock: Lock,
        target: str | os.PathLike[str],
        *,
        settle: Callable[[], object],
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        """Implement `Store.backup`."""
        from embedq.storage.backup import backup  # noqa: PLC0415  # lazy import

        if self._stopped is not None:
            raise self._stopped
        return backup(
            self.connection,
            lock,
            target,
            overwrite=overwrite,
            progress=progress,
            settle=settle,
            clock=self._clock,
        )

    def forked_in_child(self) -> None:
        """Disable the store and its read connections in a forked child."""
        was_open = not (self._disconnected or isinstance(self._stopped, ForkedBroker))
        super().forked_in_child()
        connections = [*self._readers.forked_in_child(), self.connection]
        if was_open:
            wal_index = self._wal_files.get(Path(f"{self.path}-shm"))
            INHERITED.add((self.files.device, self.files.inode), wal_index, connections)

    def close(self, *, clean: bool) -> None:
        """Close the connections, then release the owner lock."""
        if self._stopped is None:
            self.stop(StoreClosed(f"the store {self.path} is closed"))
        elif isinstance(self._stopped, StoreClosed | ForkedBroker):
            return
        else:
            clean = False
        self._readers.close()
        self._owner.guard.allow_wal_removal()
        self.connection.close()
        self._disconnected = True
        if not clean:
            code = "" if self._stopped is None else self._stopped.code
            with suppress(StorageError):  # the disk may have failed
                self._owner.mark(crash_log=f"{crashlog.STOPPED}{code}")
        self._crash_log.end(remove=True)
        self._owner.release(clean=clean)
