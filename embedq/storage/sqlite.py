"""The store in a SQLite file: opening, group commits, failure, closing.

Knows: how to own the file, when a commit may fail and what is then true, seq numbers.
Does not know: what operations change (apply.py), who may have a message next (broker).

Promises P1, P3, P4 and P7 rest on `SqliteStore.commit`: one transaction, answered after it.
"""

from __future__ import annotations

import logging
import os
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar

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
from embedq.storage import crashlog, queries, schema, statements as sql
from embedq.storage.apply import Applier, Catalogue
from embedq.storage.backup import BackupReport, Lock, backup
from embedq.storage.connection import (
    DECODE_ERRORS,
    ERRORS,
    Durability,
    ReaderPool,
    open_writer,
    translate_error,
)
from embedq.storage.crashlog import RECORDING, USED_BY_APPLICATION
from embedq.storage.files import (
    DatabaseFiles,
    check_files_unchanged,
    filesystem_warning,
    prepare,
    wal_file_ids,
)
from embedq.storage.fork import immortalise, on_fork
from embedq.storage.lockfile import OwnerLock, PreviousOwner
from embedq.storage.ops import Ack, Op, PutPlain, SaveState
from embedq.storage.rows import (
    Chunk,
    CrashReport,
    DeadRow,
    DeliveryRow,
    DueChunk,
    GroupRow,
    QueueRow,
    Stored,
    Waiting,
)
from embedq.storage.space import DiskSpace, make_room
from embedq.storage.staged import PUT_OPS, SinkRow, StageRow
from embedq.storage.store import Load, LoadDue, Tally
from embedq.storage.wal import WalHealth, WriteAheadLog, pages_each, readers_of

T = TypeVar("T")

_log = logging.getLogger("embedq.storage")

#: Seqs are reserved on disk in blocks, so that a single put writes one row and nothing else.
SEQ_BLOCK = 10_000

#: How many ends of hosts are remembered, for deliveries they left that nobody has met since.
DEATHS_KEPT = 100

_DEATH = "death:"

#: Sizes of a put that is one statement, and therefore its own transaction.
_INSERT_PLAIN = {size: sql.insert_plain(size) for size in sql.LADDER}

#: What a statement can raise, values that cannot be stored included.
_RAISED = (*ERRORS, MemoryError, OverflowError, TypeError, ValueError)

#: Pages between checkpoints while the disk is nearly full.
_TIGHT_PAGES = 32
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
    """Become the owner of a database file, creating or migrating it, and open it.

    Raises:
        StoreInUse: another process, or this one, is the host of the file.
        InsecurePermissions, NetworkFilesystem, NotAnEmbedqFile, SchemaTooNew, StoreFull: the
            file was not changed.
    """
    clock = clock or SystemClock()
    placement = prepare(path)
    owner = OwnerLock(placement, clock)
    previous = owner.acquire()
    if warning := filesystem_warning(placement.filesystem):
        _log.warning("database %s: %s", placement.path, warning)
    try:
        make_room(placement)
        connection = open_writer(
            str(placement.path),
            durability=durability,
            page_size=page_size,
            busy_timeout_s=limits.busy_timeout_s,
            # First of all: somebody else's database would be turned into one with a log.
            inspect=lambda found: schema.version_of(found, str(placement.path)),
        )
    except BaseException:
        owner.release(clean=previous.clean)
        raise
    try:
        version = schema.version_of(connection, str(placement.path))
        owner.protect_wal()
        schema.migrate(connection, version)
        store = SqliteStore(connection, placement, owner, previous, clock, limits)
        # Without it NORMAL could lose the new epoch, or even the tables, with the power.
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        return store
    except BaseException as error:
        owner.guard.allow_wal_removal()
        connection.close()
        owner.release(clean=previous.clean)
        if isinstance(error, ERRORS):
            raise translate_error(error, str(placement.path)) from error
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
    def _remember(self, last: int) -> None:
        """Fill `deaths`, inside the transaction that starts the epoch after `last`."""

    def _open(self) -> None:
        """Begin a new epoch. Reserves seqs, so that a crash can never hand one out again."""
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
        self._remember(last)
        self.last_seq: int = get("seq_reserved") or 0
        put("epoch", self.epoch)
        put("clean", 0)
        put("seq_reserved", self.last_seq + SEQ_BLOCK)
        self._execute(sql.COMMIT)
        self._reserved = self._ceiling = self.last_seq + SEQ_BLOCK
        self._exact = False
        self._applier = Applier(
            self.connection, Catalogue(*self.catalogue()), self.epoch, self._take_seqs
        )

    def _meta(self, key: str) -> Any:  # noqa: ANN401  # what was stored
        row = self._execute(sql.META_GET, (key,)).fetchone()
        return None if row is None else row[0]

    def _set_meta(self, key: str, value: object) -> None:
        self._execute(sql.META_SET, (key, value))

    def _commit_group(self, batch: Sequence[Op]) -> int:
        """Run a batch in one transaction and return roughly how many pages it wrote."""
        execute = self._execute
        execute(sql.BEGIN)
        self._commits += 1
        applier = self._applier
        applier.closing = (self.epoch << _CLOSING_SHIFT) | self._commits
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
                applier.apply(op)
                pages += getattr(op, "pages", 2)
                exact |= isinstance(op, SaveState) and op.exact
        if singles:
            for start, size in sql.rungs(len(singles) // 6):
                execute(sql.insert_singles(size), singles[6 * start : 6 * (start + size)])
        for same in acks.values():
            applier.ack(same)
        if exact:
            self._set_meta("clean", 1)
            self._set_meta("seq_reserved", self.last_seq)
        execute(sql.COMMIT)
        if exact:
            self._reserved = self.last_seq
        self._exact = exact
        self._ceiling = 0 if exact else self._reserved
        return pages

    def _put_plain(self, op: PutPlain, singles: list[object]) -> int:
        """Store the messages of one put, or set a single one aside for a shared statement."""
        items = op.items
        if op.count == 1:
            op.first = self._take_seqs(1)
            singles += (op.first, op.queue, op.put_at, op.kind, *items)
        else:
            self._applier.put_plain(op)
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
        """Roll back, stop the store where it must not go on, and raise what the error means.

        An error that neither left a transaction open nor is SQLite's came from outside, as from a
        signal handler: the commit may have happened, and whoever enters next asks the file.
        """
        certain = self.connection.in_transaction or isinstance(error, ERRORS)
        try:
            self._roll_back()
        except ERRORS as second:
            # Any other exception, such as a second one from a signal handler, propagates without
            # being counted in `refused`, so the writer repeats the rollback on the next call.
            lost = StoreFailed(f"{self._name}: a failed commit could not be undone: {second}")
            self.stop(lost)
            raise self._stopped or lost from error
        self.refused += certain
        if isinstance(error, EmbedqError) or not isinstance(error, _RAISED):
            raise error
        if isinstance(error, MemoryError):
            raise StoreBusy(f"{self._name}: SQLite got no memory") from error
        if not isinstance(error, ERRORS):
            # A value that SQLite cannot store: checks at the door should have caught it.
            raise StorageError(f"{self._name}: the operation cannot be stored: {error}") from error
        return self._meaning(error)

    def _roll_back(self) -> None:
        # SQLite has rolled back by itself after most errors; a second ROLLBACK would fail and
        # hide the first error (reliability: in_transaction tells).
        if self.connection.in_transaction:
            self._execute(sql.ROLLBACK)
        self._reload()

    def _reload(self) -> None:
        """Believe what the file says: an operation that was rolled back may have changed these."""
        self._reserved = self._meta("seq_reserved") or 0
        self._exact = bool(self._meta("clean"))
        self._ceiling = 0 if self._exact else self._reserved
        self._applier.catalogue = Catalogue(*self.catalogue())

    @property
    def stopped(self) -> EmbedqError | None:
        """Why the store has stopped, if it has."""
        return self._stopped

    def settle_interrupted(self) -> None:
        """See the port. What was not committed is undone; what was committed counts."""
        if self._stopped is not None:
            raise self._stopped
        try:
            self._roll_back()
            highest = self._execute("SELECT max(seq) FROM msg").fetchone()[0] or 0
        except ERRORS as error:
            what = translate_error(error, self._name)
            self.stop(what)
            raise what from error
        self.last_seq = max(self.last_seq, highest)

    def stop(self, reason: StorageError) -> None:
        """Stop serving: every later call raises `reason`, or the one that came first."""
        if self._stopped is None:
            self._stopped = reason
        self._ceiling = -1  # so that the short way of a put ends here, too

    def _query_writer(self, question: Callable[[sqlite3.Connection], T]) -> T:
        """Answer from the writing connection: the newest state, while the caller has the lock."""
        if self._stopped is not None:
            raise self._stopped
        try:
            return question(self.connection)
        except ERRORS as error:
            raise self._meaning(error) from error
        except DECODE_ERRORS as error:
            raise translate_error(error, self._name) from error

    def _meaning(self, error: Exception) -> StorageError:
        what = translate_error(error, self._name)
        if what.code in {"store_corrupt", "store_failed"}:
            self.stop(what)
        return what

    def _group(self, group: int) -> GroupRow:
        try:
            return self._applier.catalogue.groups[group]
        except KeyError:
            raise GroupNotFound(f"{self._name} has no consumer group number {group}") from None

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        """See the port."""
        return self._query_writer(
            lambda db: queries.catalogue(db, self.last_seq, QueuePolicy.decode)
        )

    def load(self, request: Load) -> Chunk:
        """See the port. Long stretches are looked at in snapshots of their own."""
        group = self._group(request.group)
        fresh: list[int] = []
        others: list[Waiting] = []
        after = request.after
        while after < request.upto and len(fresh) + len(others) < request.limit:
            part = request._replace(after=after, limit=request.limit - len(fresh) - len(others))
            chunk = self._read(
                lambda db, part=part: queries.load(db, part, group.queue, group.floor)
            )  # type: ignore[misc]
            fresh += chunk.fresh
            others += chunk.others
            after = chunk.after
        return Chunk(fresh, others, max(after, request.after))

    def load_due(self, request: LoadDue) -> DueChunk:
        """See the port."""
        group = self._group(request.group)
        return self._read(lambda db: queries.load_due(db, request, group.queue, group.floor))

    def next_of_key(self, group: int, key: str, after: int) -> Waiting | None:
        """See the port."""
        row = self._group(group)
        lowest = max(after, row.floor)
        return self._query_writer(
            lambda db: queries.next_of_key(db, group, row.queue, key, lowest)
        )

    def latest(self, group: int, seq: int) -> DeliveryRow | None:
        """See the port."""
        row = self._group(group)
        return self._query_writer(lambda db: queries.latest(db, group, seq, row.queue, row.floor))

    def open_deliveries(self, group: int, seqs: Iterable[int]) -> dict[int, int]:
        """See the port."""
        wanted = list(seqs)
        return self._query_writer(lambda db: queries.open_among(db, group, self.epoch, wanted))

    def messages(self, seqs: Sequence[int]) -> list[Stored]:
        """See the port."""
        return self._read(lambda db: queries.messages(db, seqs))

    def expired(self, now: int, limit: int) -> list[tuple[int, int]]:
        """See the port."""
        return self._read(lambda db: db.execute(sql.EXPIRED, (now, limit)).fetchall())

    def unsettled(self, seq: int) -> list[int]:
        """See the port."""
        rows = self._read(lambda db: db.execute(sql.UNSETTLED_GROUPS, (seq,)).fetchall())
        return [row[0] for row in rows]

    def put_before(self, queue: int, after: int, upto: int, time_ms: int) -> int | None:
        """See the port."""
        return self._read(lambda db: queries.put_before(db, queue, after, upto, time_ms))

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        """See the port."""
        return self._read(lambda db: queries.message_range(db, queue, after, limit))

    def deliveries(self, seq: int) -> list[DeliveryRow]:
        """See the port."""
        return self._read(lambda db: queries.deliveries(db, seq))

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """See the port."""
        return self._read(lambda db: queries.dead(db, queue, after, limit))

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """See the port."""
        return self._read(lambda db: queries.dead_letter(db, seq, group))

    def sink(self, queue: int, name: str) -> SinkRow | None:
        """See the port."""
        return self._query_writer(lambda db: queries.sink(db, queue, name))

    def staged(self, name: str | None = None) -> list[StageRow]:
        """See the port."""
        return self._read(lambda db: queries.staged(db, name))

    def find_sessions(self, tokens: Iterable[bytes]) -> dict[bytes, int]:
        """See the port."""
        wanted = list(tokens)
        return self._read(lambda db: queries.find_sessions(db, wanted))

    def closed_sessions(self) -> set[int]:
        """See the port."""
        return self._read(lambda db: queries.closed_sessions(db, self.epoch))

    def named_sessions(self) -> set[int]:
        """See the port."""
        return self._read(queries.referenced_sessions)

    def session_names(self, ids: Iterable[int]) -> dict[int, str]:
        """See the port."""
        wanted = list(ids)
        return self._read(lambda db: queries.session_names(db, wanted))

    def forked_in_child(self) -> None:
        """Never touch the parent's connections: closing one could remove a WAL in use."""
        self._stopped = ForkedBroker(
            f"the store of {self._name} belongs to the parent process; the fork cannot use it"
        )
        immortalise(self.connection)


class SqliteStore(SqlStore):
    """A store in a database file. Create it with `open_store`."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        placement: DatabaseFiles,
        owner: OwnerLock,
        previous: PreviousOwner,
        clock: Clock,
        limits: Limits,
    ) -> None:
        self.path = str(placement.path)
        self.previous = previous
        self.placement = placement
        self.space = DiskSpace(placement, limits.disk_watermark_bytes, limits.ballast_bytes)
        self._clock = clock
        self._owner = owner
        self._readers = ReaderPool(self.path)
        self._wal = WriteAheadLog(connection, pages_each(connection, limits), clock)
        self._wal_limit = limits.wal_limit_bytes
        self._page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
        super().__init__(connection, self.path)
        self._owner.mark(epoch=self.epoch, words="")
        self._words = crashlog.CrashLog(self.placement, self.epoch)
        crashlog.remove_stale(self.placement)
        self._log_files = wal_file_ids(placement)  # there now that something was written
        on_fork(self)

    def _remember(self, last: int) -> None:
        """Note how the last host ended, if not well; forget the ends of very early ones."""
        if last and not self.previous.clean:
            death = crashlog.crash_report(self.placement, self.previous, last)
            self._set_meta(f"{_DEATH}{last}", msgspec.msgpack.encode(death))
        for key, value in self._execute(sql.META_DEATHS).fetchall():
            # What is damaged, a key or a value, only leaves an end unexplained.
            with suppress(ValueError, TypeError, msgspec.MsgspecError):
                epoch = int(key.removeprefix(_DEATH))
                self.deaths[epoch] = msgspec.msgpack.decode(value, type=CrashReport)
        for epoch in sorted(self.deaths)[:-DEATHS_KEPT]:
            self._execute(sql.META_DELETE, (f"{_DEATH}{epoch}",))
            del self.deaths[epoch]

    def record_crashes(self) -> None:
        """See the port."""
        self._owner.mark(words=self._words.listen())

    def announce(self, endpoint: str) -> None:
        """Note in the lock file where other processes are served; "": nowhere."""
        self._owner.mark(socket=endpoint)

    def put(self, op: PutPlain) -> bool:
        """See the port. One statement in autocommit, which is its own transaction.

        Three statements would give the GIL up three times and take a tenth more CPU
        (docs/performance.md).
        """
        first = self.last_seq + 1
        last = self.last_seq + op.count
        statement = _INSERT_PLAIN.get(op.count)
        if last > self._ceiling or statement is None or self.space.low:
            self.commit((op,))
            return True
        self.last_seq = last  # before it is stored: a seq is never used twice, come what may
        try:
            self._execute(statement, (first, op.queue, op.put_at, op.kind, *op.items))
        except Exception as error:  # noqa: BLE001  # sorted out and raised again
            self._fail(error, (op,))
        op.first = first
        wal = self._wal
        wal.commits += 1
        wal.written += 1 + (len(op.items[1]) * op.count >> _PAGE_SHIFT)  # type: ignore[arg-type]
        return wal.written >= wal.next

    def commit(self, batch: Sequence[Op]) -> None:
        """Do all operations in one transaction, or none. See the port."""
        if self._stopped is not None:
            self.refused += 1
            raise self._stopped
        if self.space.low:
            self._refuse_puts(batch)
        try:
            self._wal.written += self._commit_group(batch)
            self._wal.commits += 1
        except Exception as error:  # noqa: BLE001  # sorted out and raised again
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
        what = self._abort(error)
        if isinstance(what, StoreFull):
            if any(isinstance(op, PUT_OPS) for op in batch):
                self.space.refresh()
            elif self.space.drop_ballast():
                # An ack must pass on a full disk: this is what the ballast is for. The log gets
                # it first, as a log that begins anew needs no more room for the acks to come.
                self.refused -= 1  # not yet
                self.checkpoint()
                self.commit(batch)
                return
        raise what from error

    def read(self, question: Callable[[sqlite3.Connection], T]) -> T:
        """Answer from one short snapshot, on a connection that can only read."""
        if self._stopped is not None:
            raise self._stopped
        try:
            return self._readers.run(question)
        except ERRORS as error:
            raise self._meaning(error) from error
        except DECODE_ERRORS as error:  # one row is: the store goes on for the others
            raise translate_error(error, self.path) from error

    def _read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        return self.read(query)

    def begin_tally(self) -> Callable[[], Tally]:
        """See the port. The snapshot pins the log while it is being counted."""
        if self._stopped is not None:
            raise self._stopped
        try:
            snapshot = self._readers.snapshot()
        except ERRORS as error:
            raise self._meaning(error) from error

        def count() -> Tally:
            with closing(snapshot):
                try:
                    return queries.tally_all(snapshot)
                except ERRORS as error:
                    raise self._meaning(error) from error

        return count

    def after_commit(self) -> None:
        """Checkpoint when enough has been written. See the port."""
        # With little room left the log is kept short: it then has room of its own for acks.
        tight = self.space.low and self._wal.written >= _TIGHT_PAGES
        if tight or self._wal.is_due(roomy=self.space.roomy):
            self.checkpoint()

    def checkpoint(self) -> bool:
        """Move the log into the database file. Needs the lock. Returns whether all of it went."""
        if self._stopped is not None:
            return False
        try:
            return self._wal.checkpoint()
        except ERRORS as error:
            what = translate_error(error, self.path)
            if isinstance(what, StoreFull):
                # No `refresh` before: it could make a new ballast each time, and this never end.
                return self.space.drop_ballast() and self.checkpoint()
            if not isinstance(what, StoreBusy):
                self.stop(what)
            return False

    def compact(self, pages: int) -> None:
        """See the port."""
        if self._stopped is not None or self.connection.in_transaction:
            return  # executescript() would commit an interrupted transaction
        if self._wal.written:
            self.checkpoint()
        try:
            free: int = self.connection.execute("PRAGMA freelist_count").fetchone()[0]
            if free:
                # execute() would free one page: the module steps such a statement only once.
                self.connection.executescript(f"PRAGMA incremental_vacuum({pages})")
                self._wal.written += min(free, pages)
        except ERRORS as error:
            self._fail(error, ())

    @property
    def wal(self) -> WalHealth:
        """What is known of the write-ahead log."""
        return self._wal.health

    def check_health(self) -> None:
        """See the port: stop if the file, or the lock file, was removed or replaced."""
        if self._stopped is not None:
            return
        try:
            check_files_unchanged(self.placement, self._log_files)
            self._owner.confirm()
            if self._words.is_lost and self._owner.words == RECORDING:
                self._owner.mark(words=USED_BY_APPLICATION)
        except StorageError as error:
            self.stop(error)
            return
        self._look_at_log()
        self.space.refresh()

    def _look_at_log(self) -> None:
        """Name who keeps the log from being rewound, once it has passed its limit."""
        health = self._wal.health
        oversize = health.blocked > 0 and health.pages * self._page_bytes > self._wal_limit
        if oversize:
            self._readers.drop_idle()
            health.readers = readers_of(self.path)
            if not health.oversize:
                _log.warning(
                    "%s-wal has %d MiB and cannot be rewound: a reader keeps an old state open"
                    " (other processes reading: %s); end it, or its transaction",
                    self.path,
                    health.pages * self._page_bytes >> 20,
                    ", ".join(map(str, health.readers)) or "none found",
                )
        health.oversize = oversize

    look_around = check_health  # TEMP-ALIAS look_around -> check_health
    rest = compact  # TEMP-ALIAS rest -> compact

    def backup(
        self,
        lock: Lock,
        target: str | os.PathLike[str],
        *,
        settle: Callable[[], object],
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        """See the port."""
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
        super().forked_in_child()
        self._readers.forked_in_child()

    def close(self, *, clean: bool) -> None:
        """See the port. The lock is given back last."""
        if self._stopped is None:
            self.stop(StoreClosed(f"the store of {self.path} is closed"))
        elif isinstance(self._stopped, StoreClosed | ForkedBroker):
            return
        else:
            clean = False
        self._readers.close()
        self._owner.guard.allow_wal_removal()
        self.connection.close()
        if not clean:
            code = "" if self._stopped is None else self._stopped.code
            with suppress(StorageError):  # a disk that failed may take no more notes
                self._owner.mark(words=f"{crashlog.STOPPED}{code}")
        self._words.end(remove=True)
        self._owner.release(clean=clean)
