"""The frames between a host and its clients: what each says, and how they become bytes.

Knows: every frame and its fields, the versions of the wire, how large a message may be.
Does not know: sockets, sessions, what a host or a client does about a frame.

A message on the wire is one MessagePack array of frames, so that whatever waits goes together. A
frame is an array of its number and its fields; fields are only ever added at the end, with a
default, so that the neighbouring version understands them. Requests carry a number `n`, chosen by
the client, rising within its session; exactly one answer carries the same `n`. Repeating a request
under its number after a reconnect is safe: the host answers, but does it once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final, TypeVar, assert_never

import msgspec

from embedq.broker import redaction
from embedq.broker.endings import (
    DONE,
    RELEASED,
    RELEASED_TO_TAIL,
    Done,
    Ending,
    Failed,
    Rejected,
    Released,
)
from embedq.broker.leases import Lease
from embedq.broker.redaction import Redact
from embedq.errors import EmbedqError, InvalidOption, LimitExceeded, NoHost
from embedq.lifecycle import Outcome, Reason
from embedq.limits import Limits
from embedq.message import ErrorInfo
from embedq.storage.rows import Row, Stored

#: What this code speaks, best first: the current version and the one before it.
#: 2: a delivery that is given back can go to the tail of its queue. 1: the first one.
VERSIONS: Final = (2, 1)

#: Bytes beyond the bodies that a message of the wire may have.
OVERHEAD: Final = 4 << 20
#: Free file descriptors needed to start a client or a server. libzmq aborts the process if it
#: cannot open one.
REQUIRED_DESCRIPTORS: Final = 24
#: The RPC method with which a supervisor reports the exit of a worker process.
WORKER_DIED: Final = "worker_died"
#: Values of `WorkerExit.killed_for`.
KILLED_FOR_TIMEOUT: Final = "timeout"
KILLED_FOR_DRAIN: Final = "drain"
_ENCODE_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
_encode = msgspec.msgpack.Encoder().encode
ACK_CODE, NACK_CODE, REJECT_CODE, RELEASE_CODE = range(4)
#: What to look at when a host on another machine does not answer.
_REMOTE_HINT: Final = (
    "see that the host runs with this endpoint, that no firewall is in the way, and compare "
    "host.public with the host's"
)
_KINDS: Final = 1 << 16
_CRCS: Final = 1 << 32
_MAX_TIME_MS: Final = 1 << 53


class ProtocolError(EmbedqError):
    """The other end of a connection sent something that is no frame."""

    code = "protocol_error"
    hint = "both ends need versions of embedq that know each other"


class LeaseToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Names a lease: the group, the message, the fencing token."""

    group: int
    seq: int
    counter: int


class HeldLease(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lease that a client still holds after its host died. `started`: a handler has it.

    `mark`: its place in the client's marks, which stays its own. `keep`: the host is to renew it.
    `outside`: a client of a listener has it.
    """

    group: int
    seq: int
    counter: int
    started: bool
    mark: int = -1
    keep: bool = False
    outside: bool = False


class WireDisposition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a delivery ended. `what`: 0 done, 1 failed, 2 rejected, 3 released."""

    group: int
    seq: int
    counter: int
    what: int = 0
    error: bytes | None = None  # see ErrorInfo.encode
    delay_ms: int = 0
    outcome: int = 0  # embedq.lifecycle.Outcome
    reason: str = ""
    detail: str = ""
    by: str = ""
    tail: bool = False


class WireLease(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A delivery handed to a client. `mark`: its place in the client's marks (see marks.py)."""

    counter: int
    attempt: int
    mark: int
    lease_ms: int
    max_attempts: int  # that count for it; 0: endless
    suspect: bool
    message: Stored


class WorkerExit(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of `worker_died`.

    `code`: as `subprocess` gives it, negative for a signal. `rss`: bytes, 0 if not known. `fatal`
    and `frames`: what the process wrote while it crashed (see storage.rows.Death). `killed_for`:
    why it was killed by whoever watched over it, "timeout" or "drain"; "": it was not.
    `timeout_s`: the timeout, `delays_s`: until the next attempt, after the first one, the second…
    `in_order`: it was told to go, and went.
    """

    session: bytes
    code: int | None = None
    rss: int = 0
    fatal: str = ""
    frames: str = ""
    killed_for: str = ""
    timeout_s: float = 0.0
    delays_s: tuple[float, ...] = ()
    in_order: bool = False


# Client to host


class Request(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a client sends."""


class Hello(Request, frozen=True, tag=1):
    """The first frame of a connection, alone in its message.

    `session`: 16 random bytes, the same after a reconnect. `epoch`: of the host that issued what
    is `held`. `marks`: the file of started deliveries, None if there is none. `boss`: the session
    of the process that watches over this one and will report its end.
    """

    versions: list[int]
    session: bytes
    name: str
    pid: int
    epoch: int = 0
    held: list[HeldLease] = []
    marks: str | None = None
    boss: bytes | None = None


class Put(Request, frozen=True, tag=2):
    """Store plain messages of one kind. `seen`: all answers up to this number have arrived."""

    n: int
    queue: int
    kind: int
    bodies: list[bytes]
    seen: int = 0


class PutRows(Request, frozen=True, tag=3):
    """Store messages of any kind. `wait_ms`: how long to wait for room, None: for ever."""

    n: int
    queue: int
    rows: list[Row]
    wait_ms: int | None = 0
    seen: int = 0


class SettleAndClaim(Request, frozen=True, tag=4):
    """Settle deliveries, then claim up to `most` messages of a group, waiting up to `wait_ms`.

    With `most` 0 nothing is claimed. `wait_ms` None waits until there is something, or until
    Cancel. `lease_ms` None: the queue's. `keep`: the host renews these leases for as long as the
    session lives. `outside`: clients of listeners get them, so that none can end the process.
    """

    n: int
    endings: list[WireDisposition]
    group: int = 0
    most: int = 0
    wait_ms: int | None = 0
    lease_ms: int | None = None
    keep: bool = False
    seen: int = 0
    outside: bool = False


class Cancel(Request, frozen=True, tag=5):
    """Wait no longer for request `n`: it is answered with what there is, or that there is no room.

    Has no answer of its own. For one that does not wait, or is not known, it changes nothing.
    """

    n: int


class Extend(Request, frozen=True, tag=6):
    """Let a lease end `ms` from now."""

    n: int
    token: LeaseToken
    ms: int


class AutoRenew(Request, frozen=True, tag=7):
    """Renew a lease while the session lives, or (`on` false) no more. Has no answer."""

    token: LeaseToken
    on: bool


class Call(Request, frozen=True, tag=8):
    """Any rarer operation, by name. `args`: a MessagePack array."""

    n: int
    verb: str
    args: msgspec.Raw


class Subscribe(Request, frozen=True, tag=9):
    """Send the events of these names from now on, and no others. Has no answer."""

    names: list[str]


class Bye(Request, frozen=True, tag=10):
    """The client leaves in order: what it still holds is given back."""

    n: int


class Response(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a host sends."""


class Welcome(Response, frozen=True, tag=1):
    """The answer to Hello: `version` is spoken from now on.

    `session`: its number in the store. `key`: what ids are made with. `now_ms`: the host's wall
    clock. `tokens`: for each lease of Hello.held that still counts its position there and its new
    counter; the others no longer count. `marks`: places for marks that the session may use.
    """

    version: int
    epoch: int
    session: int
    pid: int
    key: bytes
    now_ms: int
    tokens: list[tuple[int, int]] = []
    marks: int = 0


class PutResult(Response, frozen=True, tag=2):  # `Stored` is the row
    """Put is durable: the messages have the seqs from `first` on."""

    n: int
    first: int


class PutRowsResult(Response, frozen=True, tag=3):
    """PutRows is durable. `known`: positions whose dedup key was known, with the earlier seq."""

    n: int
    seqs: list[int]
    known: list[int] = []


class SettleAndClaimResult(Response, frozen=True, tag=4):
    """`stale`: positions of endings that changed nothing, as their leases no longer count."""

    n: int
    leases: list[WireLease]
    stale: list[int] = []


class Ok(Response, frozen=True, tag=5):
    """It is done."""

    n: int


class CallResult(Response, frozen=True, tag=6):
    """What a call returned."""

    n: int
    value: msgspec.Raw


class CallProgress(Response, frozen=True, tag=7):
    """How far a call is. More answers follow."""

    n: int
    done: int
    total: int


class ErrorResponse(Response, frozen=True, tag=8):
    """The request failed and changed nothing, unless the error says otherwise."""

    n: int
    code: str
    message: str
    hint: str | None = None
    details: dict[str, Any] = {}


class Event(Response, frozen=True, tag=9):
    """An event."""

    name: str
    at: float
    fields: dict[str, Any]


class LeasesLost(Response, frozen=True, tag=10):
    """These leases no longer count: their time was over, or somebody removed the messages."""

    counters: list[int]


class Shutdown(Response, frozen=True, tag=11):
    """The host closes: no request after this one is served by it."""

    reason: str = ""


class Refused(Response, frozen=True, tag=12):
    """The answer to a Hello that cannot be welcomed, or to something before Hello."""

    code: str
    message: str
    versions: list[int] = []


AnyRequest = (
    Hello | Put | PutRows | SettleAndClaim | Cancel | Extend | AutoRenew | Call | Subscribe | Bye
)
AnyResponse = (
    Welcome
    | PutResult
    | PutRowsResult
    | SettleAndClaimResult
    | Ok
    | CallResult
    | CallProgress
    | ErrorResponse
    | Event
    | LeasesLost
    | Shutdown
    | Refused
)

_F = TypeVar("_F", Request, Response)
_decode_requests = msgspec.msgpack.Decoder(list[AnyRequest]).decode
_decode_responses = msgspec.msgpack.Decoder(list[AnyResponse]).decode


def encode(frames: Sequence[Request] | Sequence[Response]) -> bytes:
    """Return one message of the wire."""
    return _encode(frames)


def encode_valid(frames: Sequence[_F], on_error: Callable[[_F, Exception], object]) -> bytes:
    """Encode one message, omitting frames that cannot be encoded and reporting them to `on_error`.

    MessagePack cannot represent, for example, lone surrogates or integers beyond 64 bits.
    """
    try:
        return _encode(frames)
    except _ENCODE_ERRORS:
        valid = []
    for frame in frames:
        try:
            valid.append(msgspec.Raw(_encode(frame)))
        except _ENCODE_ERRORS as error:
            on_error(frame, error)
    return _encode(valid)


def decode_requests(data: bytes | memoryview) -> list[AnyRequest]:
    """Return the frames of a client's message. Raises ProtocolError."""
    try:
        return _decode_requests(data)
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise ProtocolError(f"a message that is no list of requests: {error}") from error


def decode_responses(data: bytes | memoryview) -> list[AnyResponse]:
    """Return the frames of a host's message. Raises ProtocolError."""
    try:
        return _decode_responses(data)
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise ProtocolError(f"a message that is no list of answers: {error}") from error


def disposition_to_wire(
    lease: Lease, disposition: Ending, redact: Redact | None
) -> WireDisposition:
    """Return what tells the host how a delivery ended; secrets are hidden on this side."""
    token = (lease.group.id, lease.seq, lease.counter)
    match disposition:
        case Done():
            return WireDisposition(*token)
        case Released():
            return WireDisposition(*token, RELEASE_CODE, tail=disposition.tail)
        case Failed():
            return WireDisposition(
                *token,
                what=NACK_CODE,
                error=redaction.stored(disposition.error, redact),
                delay_ms=round(disposition.delay_s * 1000),
                outcome=int(disposition.outcome),
                tail=disposition.tail,
            )
        case Rejected():
            return WireDisposition(
                *token,
                what=REJECT_CODE,
                error=redaction.stored(disposition.error, redact),
                outcome=int(disposition.outcome),
                reason=str(disposition.reason),
                detail=disposition.detail,
                by=disposition.by,
            )
        case _:
            assert_never(disposition)


def disposition_from_wire(wire: WireDisposition) -> Ending:
    """Return how a client says a delivery ended. Raises ProtocolError for what cannot be."""
    if wire.what == ACK_CODE:
        return DONE
    if wire.what == RELEASE_CODE:
        return RELEASED_TO_TAIL if wire.tail else RELEASED
    try:
        error = None if wire.error is None else ErrorInfo.decode(wire.error)
        outcome = Outcome(wire.outcome)
        if wire.what == NACK_CODE:
            return Failed(error, max(0, wire.delay_ms) / 1000, outcome, wire.tail)
        if wire.what == REJECT_CODE:
            return Rejected(Reason(wire.reason), wire.detail, error, wire.by, outcome)
    except ValueError as invalid:
        raise ProtocolError(f"an ending that cannot be: {invalid}") from invalid
    raise ProtocolError(f"an ending of unknown kind {wire.what}")


def no_host(trouble: str = "", more: str = "") -> NoHost:
    """Return the error for a host that is not there. `trouble`: of one on another machine."""
    if trouble:
        return NoHost(trouble, hint=_REMOTE_HINT)
    return NoHost(f"no process hosts the file{more}")


def error_to_wire(n: int, error: BaseException) -> ErrorResponse:
    """Return the answer that tells a client about an error."""
    if isinstance(error, EmbedqError):
        return ErrorResponse(n, error.code, error.message, error.hint, _encodable(error.details))
    text = f"the host failed: {type(error).__name__}: {error}"
    return ErrorResponse(
        n, EmbedqError.code, text[:2_000], "the log of the host's process says more"
    )


def error_from_wire(response: ErrorResponse) -> EmbedqError:
    """Return the error that an answer tells about: of the same class where it is known here."""
    cls = _error_classes().get(response.code, EmbedqError)
    return cls(response.message, hint=response.hint, **response.details)


def _encodable(details: dict[str, object]) -> dict[str, Any]:
    """Return the details that can travel."""
    encodable = {}
    for name, value in details.items():
        try:
            encodable[name] = msgspec.to_builtins(value)
        except TypeError:
            encodable[name] = str(value)
    return encodable


@cache
def _error_classes() -> dict[str, type[EmbedqError]]:
    classes: dict[str, type[EmbedqError]] = {}
    stack: list[type[EmbedqError]] = [EmbedqError]
    while stack:
        cls = stack.pop()
        if "code" in vars(cls):
            classes.setdefault(cls.code, cls)
        stack += cls.__subclasses__()
    return classes


def check_put(put: Put) -> None:
    """Raise InvalidOption for a put that no client sends."""
    if not 0 <= put.kind < _KINDS:
        raise InvalidOption(f"kind={put.kind} is no kind of content")


def check_row(row: Row, limits: Limits) -> None:
    """Raise InvalidOption or LimitExceeded for a message that no client puts."""
    _check_range("kind", row.kind, 0, _KINDS - 1)
    _check_range("crc", row.crc, 0, _CRCS - 1)
    _check_range("priority", row.priority, 0, limits.priority_max)
    _check_range("due", row.due, 0, _MAX_TIME_MS)
    _check_range("expires", row.expires, 0, _MAX_TIME_MS)
    _check_range("dedup_until", row.dedup_until, 0, _MAX_TIME_MS)
    _check_range("max_attempts", row.max_attempts, 0, limits.attempts_max)
    for name, key in (("ordering_key", row.key), ("dedup_key", row.dedup_key)):
        if key is not None and not 0 < len(key.encode()) <= limits.key_bytes:
            raise LimitExceeded(
                f"{name} has {len(key.encode())} bytes, not 1 to key_bytes={limits.key_bytes}",
                limit="key_bytes",
            )
    maximum = 2 * (limits.headers_bytes + 16 * limits.headers_count)
    if row.headers is not None and len(row.headers) > maximum:
        raise LimitExceeded(
            f"headers have {len(row.headers)} bytes encoded, more than {maximum}",
            limit="headers_bytes",
        )


def _check_range(name: str, value: int | None, minimum: int, maximum: int) -> None:
    if value is not None and not minimum <= value <= maximum:
        raise InvalidOption(
            f"{name}={value} is not between {minimum} and {maximum}", argument=name
        )
