"""A PostgreSQL connection with the interface of `sqlite3`, in libpq's pipeline mode.

`execute` only queues a statement. The queue is sent when a result is read or the transaction ends,
so a transaction that reads nothing takes one round trip. This module uses psycopg's low-level
interface, which skips the work that its cursors do for each statement.
"""

from __future__ import annotations

import os
import re
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from embedq.platform.files import open_descriptor
from embedq.platform.sockets import READABLE, WRITABLE, new_poller
from embedq.storage.database import ServerError
from embedq.storage.dialect import for_postgres
from embedq.storage.postgres import driver
from embedq.storage.statements import BEGIN, COMMIT, ROLLBACK
from embedq.support.database_url import parse_url
from embedq.support.fork import immortalise, on_fork

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

#: The planner's statistics usually describe an empty queue. These settings leave it only the
#: index searches that each statement specifies.
_SETTINGS: Final = {
    "enable_seqscan": "off",
    "enable_bitmapscan": "off",
    "enable_hashjoin": "off",
    "enable_mergejoin": "off",
    "enable_material": "off",
    "enable_memoize": "off",
    "join_collapse_limit": "1",
    "plan_cache_mode": "force_generic_plan",
    "jit": "off",
    "max_parallel_workers_per_gather": "0",
    "statement_timeout": "0",
    "standard_conforming_strings": "on",
    "client_min_messages": "error",
}
_TRANSACTION_TIMEOUT_SINCE: Final = 170_000
_MAX_PREPARED: Final = 400
_POLL_MS: Final = 250
#: After this many polls without data, check whether the server hangs with its connections open.
_POLLS_PER_CHECK: Final = 16
_STREAMED_ROWS: Final = 64

# The values of libpq's enumerations, and the ids of PostgreSQL's types.
_TEXT_FORMAT, _BINARY_FORMAT = 0, 1
_FATAL_ERROR, _PIPELINE_ABORTED = 7, 11
_IDLE, _ACTIVE = 0, 1
_SEVERITY, _SQLSTATE, _MESSAGE = b"VCM"
_INFERRED, _BOOL, _BYTEA, _INT8, _INT2, _INT4, _TEXT, _NUMERIC = 0, 16, 17, 20, 21, 23, 25, 1700
#: The SQLSTATEs of a deposed host, and of a server that has become a standby.
DEPOSED: Final = "EQ001"
_READ_ONLY: Final = "25006"
DEPOSED_REASON: Final = "another process has become the host, or the schema was restored"
#: An expression whose value changes if a dump is restored; see `lost_ids`.
ORIGIN: Final = "(SELECT concat(tableoid,':',xmin) FROM meta WHERE key='store_key')"
_CHECK_HOST: Final = f"SELECT check_epoch(CASE WHEN {ORIGIN}=? THEN CAST(? AS BIGINT) END)"

#: A string literal, a cast or a placeholder.
_TOKEN: Final = re.compile(r"'[^']*'|::|\?|:\w+")


def encode_text(text: str) -> bytes:
    """Encode a text. PostgreSQL cannot store U+0000, so U+0001 serves as an escape character."""
    return text.encode().replace(b"\1", b"\1\2").replace(b"\0", b"\1\1")


def _decode_text(data: bytes) -> str:
    return data.replace(b"\1\1", b"\0").replace(b"\1\2", b"\1").decode(errors="replace")


def _decode_sum(data: bytes) -> int:
    """Decode a `numeric` without a fraction, which has digits to the base 10,000."""
    _, weight, sign, _, *digits = struct.unpack(f"!{len(data) // 2}h", data)
    value = sum(digit * 10_000 ** (weight - at) for at, digit in enumerate(digits))
    return int(-value if sign else value)


_decode_integer: Final = partial(int.from_bytes, signed=True)
_DECODERS: Final[dict[int, Callable[[bytes], object]]] = {
    _BOOL: _decode_integer,
    _BYTEA: bytes,
    _INT8: _decode_integer,
    _INT2: _decode_integer,
    _INT4: _decode_integer,
    _NUMERIC: _decode_sum,
}


def _decode_column(type_id: int, values: list[Any]) -> Iterable[object]:
    """Decode the values of one column. Most have only integers, or only NULL."""
    nulls = values.count(None)
    if nulls == len(values):
        return values
    if type_id == _INT8 and not nulls:
        return struct.unpack(f"!{len(values)}q", b"".join(values))
    decode = _DECODERS.get(type_id, _decode_text)
    return [None if each is None else decode(each) for each in values]


def _encode(values: Iterable[object]) -> tuple[list[Any], list[int]]:
    """Return the parameters for libpq, and their formats."""
    data: list[Any] = []
    formats = []
    for value in values:
        if isinstance(value, int):
            data.append(b"%d" % value)
            formats.append(_TEXT_FORMAT)
            continue
        if isinstance(value, str):
            data.append(encode_text(value))
        elif value is None or isinstance(value, bytes | bytearray | memoryview):
            data.append(value)
        else:
            raise TypeError(f"type {type(value).__name__} is not supported")
        formats.append(_BINARY_FORMAT)
    return data, formats


def _type_of(value: object) -> int:
    """Return a parameter's type. The server infers it for None, and for a flag of either type."""
    if value is None or isinstance(value, bool):
        return _INFERRED
    return _INT8 if isinstance(value, int) else _TEXT if isinstance(value, str) else _BYTEA


def number_placeholders(statement: str) -> tuple[str, list[str]]:
    """Return a statement as PostgreSQL accepts it, and the names of its named placeholders."""
    names: dict[str, int] = {}
    numbers = count(1)

    def number(found: re.Match[str]) -> str:
        token = found[0]
        if token == "?":  # noqa: S105
            return f"${next(numbers)}"
        if token.startswith(("'", "::")):
            return token
        return f"${names.setdefault(token[1:], len(names) + 1)}"

    return _TOKEN.sub(number, for_postgres(statement)), list(names)


class _Prepared(NamedTuple):
    name: bytes
    parameters: list[str]


class PostgresCursor:
    """Implements `database.Cursor`."""

    __slots__ = ("_connection", "_rows", "result")

    def __init__(self, connection: PostgresConnection) -> None:
        self._connection = connection
        self._rows: Iterator[tuple[Any, ...]] | None = None
        self.result: PGresult | None = None

    def _wait(self) -> PGresult:
        if self.result is None:
            self._connection.wait()
        assert self.result is not None  # noqa: S101  # otherwise `wait` has raised
        return self.result

    @property
    def rowcount(self) -> int:
        """The number of changed rows."""
        return self._wait().command_tuples or 0

    @property
    def lastrowid(self) -> int | None:
        """The id that an insert has returned."""
        row = self.fetchone()
        return None if row is None else int(row[0])

    def fetchone(self) -> Any:  # noqa: ANN401
        """Return the next row, or None."""
        return next(iter(self), None)

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return list(self)

    def __iter__(self) -> Iterator[Any]:
        if self._rows is None:
            result = self._wait()
            get, rows = result.get_value, range(result.ntuples)
            columns = [
                _decode_column(result.ftype(column), [get(row, column) for row in rows])
                for column in range(result.nfields if rows else 0)
            ]
            self._rows = zip(*columns, strict=True)
        return self._rows


class PostgresConnection:
    """Implements `database.Connection` for one thread at a time. Methods raise ServerError.

    The constructor raises the errors of `driver.connect`. `settings` are set for the session.
    """

    #: The connection fails if the server is silent for this long during a call.
    timeout_s = float("inf")

    def __init__(
        self, url: str, settings: Mapping[str, str] | None = None, *, writes: bool = False
    ) -> None:
        parsed = parse_url(url)
        self.url, self.schema = parsed.public, parsed.schema
        #: Why the connection can no longer be used, or None.
        self.failure: ServerError | None = None
        #: If set, a transaction commits only while the database has this epoch and this origin.
        self.epoch: int | None = None
        self.origin = ""
        self._driver = driver.connect(parsed, writes=writes)
        self._pg = self._driver.pgconn
        self._server_id: str | None = None
        self._socket = self._pg.socket
        self._prepared: dict[str, _Prepared] = {}
        self._names = count()
        #: What the server will respond to: a cursor, a statement to prepare, or None for a sync.
        self._pending: deque[PostgresCursor | str | None] = deque()
        #: Remains true if an exception interrupts a call. libpq and `_pending` may then differ.
        self._is_busy = False
        self._closed = False
        on_fork(self)
        try:
            self._pg.enter_pipeline_mode()
            values = {"search_path": f'"{self.schema}"', **_SETTINGS, **(settings or {})}
            if self._pg.server_version >= _TRANSACTION_TIMEOUT_SINCE:
                values["transaction_timeout"] = "0"
            calls = ",".join(["set_config(?,?,FALSE)"] * len(values))
            arguments = [each for pair in values.items() for each in pair]
            cursor = self.execute(f"SELECT {driver.SERVER_ID},{calls}", arguments)
            self._server_id = cursor.fetchone()[0]
        except BaseException:
            self.close()
            raise

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open, or statements are queued."""
        if self.failure is not None:
            return False
        return bool(self._pending) or self._pg.transaction_status != _IDLE

    @property
    def is_interrupted(self) -> bool:
        """Whether an exception has interrupted a call. Any call but `reset` then ends all use."""
        return self._is_busy and self.failure is None

    @property
    def local_address(self) -> str | None:
        """The IP address from which this connection was made, or None for a Unix socket."""
        with socket.socket(fileno=socket.dup(self._socket)) as copy:
            name = copy.getsockname()
        return name[0] if isinstance(name, tuple) else None

    def execute(self, statement: str, parameters: Any = (), /) -> PostgresCursor:  # noqa: ANN401
        """Queue a statement. COMMIT and ROLLBACK also wait for the server."""
        if statement == BEGIN:
            statement = "BEGIN ISOLATION LEVEL READ COMMITTED"
        elif statement == ROLLBACK:
            with suppress(ServerError):  # after an error, the server ignores all queued statements
                self.wait()
        elif statement == COMMIT and self.epoch is not None:
            self._queue(_CHECK_HOST, (self.origin, self.epoch))
        is_last = statement in {COMMIT, ROLLBACK}
        cursor = self._queue(statement, parameters, wait=is_last)
        if is_last and len(self._prepared) > _MAX_PREPARED:
            self._deallocate()
        return cursor

    def _deallocate(self) -> None:
        self._prepared.clear()
        self._queue("DEALLOCATE ALL", (), cached=False, wait=True)

    def reset(self) -> None:
        """Finish an interrupted call, and roll back any open transaction.

        A COMMIT that was already queued takes effect. This call can itself be interrupted.
        """
        if self.is_interrupted:
            try:
                self._sync()
                self._discard_results()
            except self._driver.OperationalError as failure:
                self._fail(str(failure))
            self._pending.clear()
            self._prepared.clear()  # the server may have skipped some of them
            self._is_busy = False
            self.execute(ROLLBACK)
            self._deallocate()
        elif self.in_transaction:
            self.execute(ROLLBACK)

    def executemany(self, statement: str, rows: Iterable[Any], /) -> None:
        """Queue a statement once for each row of parameters."""
        for row in rows:
            self._queue(statement, row)

    def stream(self, statement: str, parameters: Any) -> Iterator[Any]:  # noqa: ANN401
        """Yield the rows of a query, fetching a few at a time. Requires a transaction."""
        self._queue(f"DECLARE streamed NO SCROLL CURSOR FOR {statement}", parameters)
        size = 1
        try:
            while rows := self._queue(f"FETCH {size} FROM streamed", (), cached=False).fetchall():
                yield from rows
                size = min(2 * size, _STREAMED_ROWS)
        finally:
            if self.failure is None:
                self._queue("CLOSE streamed", ())

    def _queue(
        self,
        statement: str,
        parameters: Any,  # noqa: ANN401
        *,
        cached: bool = True,
        wait: bool = False,
    ) -> PostgresCursor:
        prepared = self._prepared.get(statement)
        text = None
        if prepared is None:
            text, names = number_placeholders(statement)
            prepared = _Prepared(b"s%d" % next(self._names) if cached else b"", names)
        if isinstance(parameters, dict):
            parameters = [parameters[name] for name in prepared.parameters]
        values, formats = _encode(parameters)
        cursor = PostgresCursor(self)
        self._begin_call()
        try:
            if text is not None:
                types = list(map(_type_of, parameters))
                self._pg.send_prepare(prepared.name, text.encode(), types)
                self._pending.append(statement)
                if cached:
                    self._prepared[statement] = prepared
            self._pg.send_query_prepared(prepared.name, values, formats, _BINARY_FORMAT)
        except self._driver.OperationalError as error:
            self._fail(str(error))
        self._pending.append(cursor)
        if wait:  # in the same call, so that a queued COMMIT never appears as an open transaction
            self._send(wait=True)
        self._is_busy = False
        return cursor

    def end_snapshot(self) -> None:
        """Commit a read-only transaction without waiting. The next `wait` reads the response."""
        if len(self._prepared) > _MAX_PREPARED:
            self.execute(COMMIT)
        else:
            self._queue(COMMIT, ())
            self._begin_call()
            self._send(wait=False)

    def wait(self) -> None:
        """Send the queued statements and read their results. Raises the first error."""
        self._begin_call()
        self._send(wait=True)

    def _send(self, *, wait: bool) -> None:
        try:
            self._sync()
            error = self._read_results() if wait else None
        except self._driver.OperationalError as failure:
            self._fail(str(failure))
        self._is_busy = False
        if error is not None:
            raise error

    def _sync(self) -> None:
        self._pg.pipeline_sync()
        self._pending.append(None)
        while self._pg.flush():
            self._poll(READABLE | WRITABLE)

    def _next_result(self) -> PGresult | None:
        """Return the next result, or None at the end of a statement's results."""
        while self._pg.is_busy():
            self._poll(READABLE)
        result = self._pg.get_result()
        if result is None and self._pg.status:
            self._fail("the server closed the connection")
        return result

    def _discard_results(self) -> None:
        """Read until libpq expects no more results, without relying on `_pending`."""
        while (result := self._next_result()) or self._pg.transaction_status == _ACTIVE:
            if result is not None and result.status == _FATAL_ERROR:
                self._error_of(result)

    def _read_results(self, *, wait: bool = True) -> ServerError | None:
        error = None
        while self._pending and (wait or not self._pg.is_busy()):
            if (result := self._next_result()) is None:
                continue
            status, receiver = result.status, self._pending.popleft()
            if status == _FATAL_ERROR:
                error = self._error_of(result)
            if status in {_FATAL_ERROR, _PIPELINE_ABORTED}:
                if isinstance(receiver, str):
                    self._prepared.pop(receiver, None)
            elif isinstance(receiver, PostgresCursor):
                receiver.result = result
        return error

    def _error_of(self, result: PGresult) -> ServerError:
        severity, code, text = (
            (result.error_field(field) or b"").decode(errors="replace")
            for field in (_SEVERITY, _SQLSTATE, _MESSAGE)
        )
        if code == DEPOSED:
            text = DEPOSED_REASON
        if severity != "ERROR" or code in {DEPOSED, _READ_ONLY}:
            self._fail(text or "the server closed the connection")
        return ServerError(driver.translate(self.url, code, text))

    def _poll(self, events: int) -> None:
        poller = new_poller()
        poller.register(self._socket, events)
        polls = 0
        while not poller.poll(_POLL_MS):
            if self.failure is not None:
                raise self.failure
            polls += 1
            if polls * _POLL_MS >= self.timeout_s * 1000:
                self._fail(driver.NO_RESPONSE)
            if polls % _POLLS_PER_CHECK == 0:
                is_current = driver.is_current(parse_url(self.url), self._server_id)
                if not (is_current or poller.poll(0)):
                    self._fail(driver.NO_RESPONSE)
        self._pg.consume_input()

    def _begin_call(self) -> None:
        if self._is_busy:
            self.abandon("a call was interrupted")
        if self.failure is not None:
            raise self.failure
        self._is_busy = True

    def _fail(self, reason: str) -> NoReturn:
        raise self.abandon(reason)

    def abandon(self, reason: str) -> ServerError:
        """Make current and later calls raise the returned error. Any thread may call this."""
        if self.failure is None:
            self.failure = ServerError(driver.lost_connection(self.url, reason))
        return self.failure

    def close(self) -> None:
        """Close the connection, which rolls back its transaction and releases its locks."""
        self.abandon("it was closed")
        if not self._closed:
            self._closed = True
            with suppress(self._driver.OperationalError):
                self._pg.consume_input()  # with unread data, the server would log a reset
            self._driver.close()

    def forked_in_child(self) -> None:
        """Close the inherited socket, which would keep the parent's lock after its exit."""
        self.abandon("it belongs to the parent process")
        if not self._closed:
            self._closed = True
            immortalise(self._driver)
            with suppress(OSError):  # libpq still has the number, so it must not be reused
                null = open_descriptor(os.devnull, os.O_RDWR)
                os.dup2(null, self._socket, inheritable=False)
                os.close(null)
