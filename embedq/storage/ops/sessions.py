"""Operations on sessions, and the stored results that make their puts idempotent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from embedq.storage import statements as sql
from embedq.storage.dialect import RETURNING_ID, either, greatest
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.messages import PutPlain, PutRows

#: How long the session tokens of earlier hosts remain valid: one week.
SESSION_TTL_MS: Final = 7 * 24 * 3600 * 1000
SESSION_ADD = (
    "INSERT INTO session(id,name,epoch,opened,awaited,token) "
    f"VALUES ({greatest('?', '(SELECT coalesce(max(id),0) FROM session)')}+1,?,?,?,?,?)"
    f"{RETURNING_ID}"
)
SESSION_RESUME = "UPDATE session SET name=?,epoch=?,opened=?,awaited=? WHERE id=?"
#: See `SESSION_SAVE_RESULTS`.
_APPLY_RESULTS: Final = either("SELECT 1", "SELECT apply_request_log()")
SESSION_EXPIRE_TOKENS = (
    "UPDATE session SET token=NULL,requests=NULL WHERE token IS NOT NULL AND epoch<? AND opened<?"
)


class OpenSession(Op, msgspec.Struct):
    """Register a worker or client session, or resume the one with the same `token`.

    `awaited` makes the next host wait for the client, which has no progress table by which that
    host could find it. Expired tokens are cleared first. Result: the session `id`, and the
    `requests` that `SavePutResults` last stored.

    `parent` is the id or token of another session, whose crash can also end this one. The
    deliveries of both count as one crash, unless `UnlinkParent` has run.
    """

    name: str
    opened: int
    token: bytes | None = None
    id: int = 0
    requests: bytes = b""
    awaited: bool = False
    parent: int | bytes | None = None

    def execute(self, tx: Transaction) -> None:
        self._open(tx)
        parent = self.parent
        if isinstance(parent, bytes):
            found = tx.execute(sql.SESSION_FIND, (parent,)).fetchone()
            parent = None if found is None else found[0]
        if parent is not None:
            tx.execute(sql.META_SET, (f"{sql.PARENT}{self.id}", parent))

    def _open(self, tx: Transaction) -> None:
        self.requests = b""
        tx.session_names.clear()
        tx.execute(_APPLY_RESULTS)
        values = (self.name, tx.epoch, self.opened, self.awaited)
        if self.token is not None:
            tx.execute(SESSION_EXPIRE_TOKENS, (tx.epoch - 1, self.opened - SESSION_TTL_MS))
            found = tx.execute(sql.SESSION_FIND, (self.token,)).fetchone()
            if found is not None:
                self.id, self.requests = found[0], found[1] or b""
                tx.execute(SESSION_RESUME, (*values, self.id))
                return
        row = (tx.last_session, *values, self.token)
        self.id = tx.last_session = tx.execute(SESSION_ADD, row).lastrowid or 0
        tx.unused_sessions.add(self.id)


class UnlinkParent(Op, msgspec.Struct):
    """Delete the record of a session's parent, if it has one."""

    session: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(sql.META_DELETE, (f"{sql.PARENT}{self.session}",))


SESSION_STOP_AWAITING = "UPDATE session SET awaited=FALSE WHERE id=?"


class StopAwaiting(Op, msgspec.Struct):
    """Record that later hosts need not wait for a session. Its client can still resume it."""

    session: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(SESSION_STOP_AWAITING, (self.session,))


SESSION_CLOSE = "UPDATE session SET token=NULL,requests=NULL,epoch=0,awaited=FALSE WHERE id=?"
SESSION_REMOVE = "DELETE FROM session WHERE id=?"


class CloseSession(Op, msgspec.Struct):
    """Close a session. If it had deliveries, its name is kept for the delivery history."""

    session: int
    is_crash: bool = False

    def execute(self, tx: Transaction) -> None:
        remove = self.session in tx.unused_sessions
        tx.unused_sessions.discard(self.session)
        tx.execute(SESSION_REMOVE if remove else SESSION_CLOSE, (self.session,))
        if remove or not self.is_crash:
            UnlinkParent(self.session).execute(tx)


SESSION_REMOVE_ENDED = "DELETE FROM session WHERE id=? AND token IS NULL AND epoch<?"


class RemoveSessions(Op, msgspec.Struct):
    """Delete the given sessions if they are closed. Result: `removed`."""

    sessions: list[int]
    removed: int = 0

    def execute(self, tx: Transaction) -> None:
        self.removed = 0
        for session in self.sessions:
            if tx.execute(SESSION_REMOVE_ENDED, (session, tx.epoch)).rowcount:
                UnlinkParent(session).execute(tx)
                self.removed += 1


#: PostgreSQL appends the results to a log, which must be applied before a session is opened.
SESSION_SAVE_RESULTS = either(
    "UPDATE session SET requests=? WHERE id=? AND token IS NOT NULL", "SELECT log_requests(?,?)"
)


class SavePutResults(Op, msgspec.Struct, eq=False):
    """Store the results of a session's recent puts, so that retries are idempotent.

    The stored results are replaced by `known` plus those of earlier puts in the same batch:
    `plain` has (request number, put, index of first message, count), and `rows` has (request
    number, put). Does nothing for a session without a token.
    """

    session: int
    known: Mapping[int, PutResult]
    plain: Sequence[tuple[int, PutPlain, int, int]] = ()
    rows: Sequence[tuple[int, PutRows]] = ()

    def encode(self) -> bytes:
        """Encode all results. The puts must have been applied."""
        fresh: list[tuple[int, PutResult]] = [
            (n, plain_put_result(put, at, count)) for n, put, at, count in self.plain
        ]
        fresh += [(n, rows_put_result(put)) for n, put in self.rows]
        return encode_put_results([*self.known.items(), *fresh])

    def execute(self, tx: Transaction) -> None:
        tx.execute(SESSION_SAVE_RESULTS, (self.encode(), self.session))


#: (first seq, count) for plain messages, otherwise (seqs, indexes of duplicates).
PutResult = tuple[int, int] | tuple[list[int], list[int]]
_Plain = tuple[int, int, int]
_Rows = tuple[int, list[int], list[int]]
_PUT_RESULTS: Final = msgspec.msgpack.Decoder(list[tuple[int, int | list[int], int | list[int]]])
_encode = msgspec.msgpack.Encoder().encode


def encode_put_results(results: Iterable[tuple[int, PutResult]]) -> bytes:
    """Encode (request number, result) pairs."""
    entries: list[_Plain | _Rows] = []
    for n, (first, second) in results:
        entries.append((n, first, second))  # type: ignore[arg-type]  # both ints or both lists
    return _encode(entries)


def decode_put_results(data: bytes | None) -> dict[int, PutResult]:
    """Decode results by request number. Damaged entries are dropped, so their puts may repeat."""
    if not data:
        return {}
    try:
        entries = _PUT_RESULTS.decode(data)
    except (msgspec.MsgspecError, TypeError):
        return {}
    return {
        n: (first, second)  # type: ignore[misc]  # checked
        for n, first, second in entries
        if isinstance(first, int) == isinstance(second, int)
    }


def rows_put_result(put: PutRows) -> tuple[list[int], list[int]]:
    """Return the result of a committed `PutRows`."""
    stored = set(put.stored)
    return list(put.seqs), [at for at in range(len(put.seqs)) if at not in stored]


def plain_put_result(put: PutPlain, at: int, count: int) -> tuple[int, int]:
    """Return the result for `count` messages of a committed `PutPlain`, from index `at`."""
    return (put.first + at if count else 0, count)
