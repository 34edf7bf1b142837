"""The operations that a store commits, with their effects and results.

A batch of operations is atomic. All times are wall-clock milliseconds since the Unix epoch.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from embedq.lifecycle import Outcome, Reason
from embedq.policy import QueuePolicy
from embedq.storage.rows import GroupRow, QueueRow, Row, Stored

#: How long the session tokens of earlier hosts remain valid: one week.
SESSION_TTL_MS: Final = 7 * 24 * 3600 * 1000


class Op:
    """Base class of operations. Fields described under "Result" are set by `Store.commit`.

    Most are msgspec structs, which are ten times faster to define at import than dataclasses.
    """

    __slots__ = ()


class PutPlain(Op):
    """Store plain messages, which have only a body and a kind, in order.

    `items` alternates crc and body. Result: `first`, the first of their consecutive seqs.
    """

    __slots__ = ("count", "first", "items", "kind", "put_at", "queue")

    def __init__(
        self, queue: int, put_at: int, kind: int, items: list[int | bytes], count: int
    ) -> None:
        self.queue = queue
        self.put_at = put_at
        self.kind = kind
        self.items = items
        self.count = count
        self.first = 0


class PutRows(Op):
    """Store messages with options in order, skipping those whose dedup key is still active.

    Result: `seqs` has one seq per row (the original's for a duplicate), and `stored` has the
    indexes of the inserted rows.
    """

    __slots__ = ("put_at", "queue", "rows", "seqs", "stored")

    def __init__(self, queue: int, put_at: int, rows: Sequence[Row]) -> None:
        self.queue = queue
        self.put_at = put_at
        self.rows = rows
        self.seqs: list[int] = []
        self.stored: list[int] = []


class Redelivery(NamedTuple):
    """A new attempt for a message that was delivered before.

    If the previous delivery is still open, it is closed with `outcome` and `error`.
    """

    seq: int
    attempt: int
    crashes: int
    error: bytes | None = None
    outcome: Outcome = Outcome.CRASHED


class Start(Op):
    """Open deliveries: first attempts for the seqs in `fresh`, and the redeliveries in `again`.

    They get consecutive fencing counters from `counter`, `fresh` first. The messages must exist
    and be unsettled. A redelivery clears earlier retry times, closes an earlier open delivery
    (counting a crash if that is the outcome), and replaces any row with the same attempt number.

    If `put` is set to an earlier operation of the batch, `fresh` contains indexes into it instead
    of seqs. Duplicates get no delivery and no counter.

    Result: if `reads` is set, the store may return the `messages`. If that field is None, the
    caller reads them with `Store.messages`.
    """

    __slots__ = (
        "again",
        "counter",
        "fresh",
        "group",
        "messages",
        "put",
        "reads",
        "session",
        "started",
    )

    def __init__(
        self,
        group: int,
        started: int,
        session: int | None,
        counter: int,
        fresh: list[int],
        again: list[Redelivery],
    ) -> None:
        self.group = group
        self.started = started
        self.session = session
        self.counter = counter
        self.fresh = fresh
        self.again = again
        self.reads = False
        self.put: PutPlain | PutRows | None = None
        self.messages: list[Stored] | None = None

    def fresh_seqs(self) -> list[int]:
        """Return `fresh` as seqs. The store calls this after applying `put`."""
        put = self.put
        if put is None:
            return self.fresh
        if isinstance(put, PutPlain):
            return [put.first + position for position in self.fresh]
        stored = set(put.stored)
        return [put.seqs[position] for position in self.fresh if position in stored]


class Ack(Op):
    """Settle open deliveries, ignoring messages that no longer exist.

    A message is deleted once every group has settled it, unless its queue has retention. Result:
    `removed`, the number of deleted messages.
    """

    __slots__ = ("ended", "group", "removed", "seqs")

    def __init__(self, group: int, ended: int, seqs: list[int]) -> None:
        self.group = group
        self.ended = ended
        self.seqs = seqs
        self.removed = 0


class Fail(Op, msgspec.Struct):
    """Close an open delivery and schedule a retry at `due`.

    Outcome CRASHED increments the crash count. Does nothing if the attempt is not open.
    """

    group: int
    seq: int
    attempt: int
    ended: int
    outcome: Outcome
    due: int
    error: bytes | None = None


class Release(Op, msgspec.Struct):
    """Delete open deliveries, given as (seq, attempt), so that they do not count as attempts.

    Each message becomes ready at its original position. See also `ToTail`.
    """

    group: int
    deliveries: list[tuple[int, int]]


class MoveToDead(Op, msgspec.Struct):
    """Copy a message and its latest attempts to the group's dead letters, and settle it.

    An open delivery, if any, is recorded as the last attempt with `outcome` and `error`. If the
    message remains stored, its delivery row (or a new row with attempt 0) gets outcome DEAD.

    Result: `dead_id`, or None if the message is missing or already settled; `removed`, 1 if the
    message was deleted.
    """

    group: int
    seq: int
    ended: int
    reason: Reason
    detail: str = ""
    moved_by: str = ""
    outcome: Outcome = Outcome.FAILED
    error: bytes | None = None
    dead_id: int | None = None
    removed: int = 0
    replaced: int = 0  # 1 if a dead letter from before a `Rewind` was replaced


class Cancel(Op, msgspec.Struct):
    """Delete messages in any state for all groups. Result: `removed`, the deleted seqs."""

    queue: int
    seqs: list[int]
    removed: list[int] = msgspec.field(default_factory=list)


class Redrive(Op, msgspec.Struct):
    """Replace dead letters with new messages that have the header `redriven-from`.

    `origins` has the header value for each of `dead_ids`. Result: `seqs`, the new seqs in the same
    order, with None for a missing dead letter.
    """

    queue: int
    dead_ids: list[int]
    origins: list[str]
    put_at: int
    seqs: list[int | None] = msgspec.field(default_factory=list)
    body: bytes | None = None  # replaces the stored body


class PurgeDead(Op, msgspec.Struct):
    """Delete dead letters. Result: `removed`, their number."""

    queue: int
    dead_ids: list[int]
    removed: int = 0


class DeclareQueue(Op, msgspec.Struct):
    """Create a queue or update its settings. Result: `row`."""

    name: str
    policy: QueuePolicy
    row: QueueRow | None = None


class DeclareGroup(Op, msgspec.Struct):
    """Create a group that starts after seq `floor`, unless it exists. Result: `row`."""

    queue: int
    name: str
    floor: int
    row: GroupRow | None = None
    bounds: tuple[int, int] = (0, 1 << 62)  # the queue's messages are in (low, high]


class RemoveGroup(Op, msgspec.Struct):
    """Delete a group and its deliveries. Its dead letters remain and its id is never reused.

    Use `PruneSettled` afterwards to delete the messages that only this group needed.
    """

    group: int


class Rewind(Op, msgspec.Struct):
    """Make the stored messages from `seq` on that a group has settled deliverable again.

    Their delivery rows are deleted, so attempts restart at 1. Open deliveries, pending retries and
    dead letters are kept. Result: `restored`, the number of messages that are no longer settled.
    """

    group: int
    seq: int
    restored: int = 0
    bounds: tuple[int, int] = (0, 1 << 62)  # the queue's messages are in (low, high]


class Pause(Op, msgspec.Struct):
    """Set or clear the paused flag of a queue."""

    queue: int
    paused: bool


class OpenSession(Op, msgspec.Struct):
    """Register a worker or client session, or resume the one with the same `token`.

    Expired tokens are cleared first. Result: the session `id`, and the `requests` that
    `SavePutResults` last stored.
    """

    name: str
    opened: int
    token: bytes | None = None
    id: int = 0
    requests: bytes = b""


class SavePutResults(Op):
    """Store the results of a session's recent puts, so that retries are idempotent.

    The stored results are replaced by `known` plus those of earlier puts in the same batch:
    `plain` has (request number, put, index of first message, count), and `rows` has (request
    number, put). Does nothing for a session without a token.
    """

    __slots__ = ("known", "plain", "rows", "session")

    def __init__(
        self,
        session: int,
        known: Mapping[int, PutResult],
        plain: Sequence[tuple[int, PutPlain, int, int]] = (),
        rows: Sequence[tuple[int, PutRows]] = (),
    ) -> None:
        self.session = session
        self.known = known
        self.plain = plain
        self.rows = rows

    def encode(self) -> bytes:
        """Encode all results. The puts must have been applied."""
        fresh: list[tuple[int, PutResult]] = [
            (n, plain_put_result(put, at, count)) for n, put, at, count in self.plain
        ]
        fresh += [(n, rows_put_result(put)) for n, put in self.rows]
        return encode_put_results([*self.known.items(), *fresh])


class CloseSession(Op, msgspec.Struct):
    """Close a session. If it had deliveries, its name is kept for the delivery history."""

    session: int


class Reissue(Op, msgspec.Struct):
    """Move open deliveries of an earlier epoch to the current one, with new counters.

    Each entry is (seq, group, attempt, counter). Closed deliveries are not changed.
    """

    deliveries: list[tuple[int, int, int, int]]


class PruneSettled(Op, msgspec.Struct):
    """Delete the messages in (after, upto] that every group has settled.

    Does nothing if the queue has retention or no groups. Result: `removed`, their number.
    """

    queue: int
    after: int
    upto: int
    removed: int = 0


class PruneRetained(Op, msgspec.Struct):
    """Delete retained messages that `group` settled before the time `cutoff`.

    Examines about `limit` deliveries in closing order, starting after closing number `after`, and
    stops at the first that ended at or after `cutoff`. Deliveries closed by one commit are
    processed together. A message is kept unless all other groups also settled it before `cutoff`.

    Result: `removed`, the number of deleted messages; `reached`, the last closing number examined,
    or None if there was nothing to do.
    """

    group: int
    cutoff: int
    after: int
    limit: int
    removed: int = 0
    reached: int | None = None


class PruneDedup(Op, msgspec.Struct):
    """Delete up to `limit` dedup keys that expired by `now`. Result: `removed`."""

    now: int
    limit: int
    removed: int = 0


class SaveState(Op, msgspec.Struct):
    """Save counts, floors and highest seqs, so that the next host need not recompute them.

    `queues` has (id, stored, dead, last) and `groups` has (id, floor, settled). Floors are never
    lowered. `exact` marks the counts as valid until the next commit. Without retention, a group's
    delivery rows up to its new floor are deleted.
    """

    queues: list[tuple[int, int, int, int]]
    groups: list[tuple[int, int, int]]
    exact: bool


class ToTail(Op, msgspec.Struct):
    """Close an open delivery and requeue its message behind all messages that are waiting.

    With an `outcome` the attempt counts, as in `Fail`; with None it does not, as in `Release`.
    Operations in one commit keep their order. The message must not have an ordering key. Result:
    `due`, the encoded tail position, or None if the attempt was not open.
    """

    group: int
    seq: int
    attempt: int
    priority: int
    ended: int
    outcome: Outcome | None = None
    error: bytes | None = None
    due: int | None = None


class SetExpiry(Op, msgspec.Struct):
    """Change a message's expiry time for all groups. None means that it never expires.

    This is the only update of a message row; protocols use it to requeue with a new TTL. Result:
    `found`, whether the message exists.
    """

    queue: int
    seq: int
    expires: int | None
    found: bool = False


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


class MarkOffsetGroup(Op, msgspec.Struct):
    """Turn the group declared earlier in the batch into an offset group.

    An offset group has no deliveries. Its floor is the committed offset of a reader such as Spark,
    and later messages are kept for up to `hold_ms` (0: indefinitely).
    """

    declared: DeclareGroup
    hold_ms: int


class UnmarkOffsetGroup(Op, msgspec.Struct):
    """Delete the offset marker of a group that is removed in the same commit."""

    group: int


class AdvanceOffset(Op, msgspec.Struct):
    """Advance an offset group to `floor`. A lower value is ignored.

    Without retention, messages that every group has settled are deleted. Result: `passed`, the
    number of messages in the range; `removed`, the number deleted.
    """

    group: int
    floor: int
    passed: int = 0
    removed: int = 0


class PruneScanned(Op, msgspec.Struct):
    """Delete settled messages in (after, upto] that have no deliveries and predate `cutoff`.

    This applies retention to messages that only offset groups have read, which `PruneRetained`
    cannot find. Result: `removed`.
    """

    queue: int
    after: int
    upto: int
    cutoff: int
    removed: int = 0


class RemoveSessions(Op, msgspec.Struct):
    """Delete the given sessions if they are closed. Result: `removed`."""

    sessions: list[int]
    removed: int = 0
