"""`Delivery`, through which applications read and settle a message."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import Token
from datetime import datetime
from types import TracebackType
from typing import Any, Final, Generic, Protocol, Self, TypeVar

import msgspec

from embedq.broker.backend import Backend
from embedq.broker.core import HANDLER_OF
from embedq.broker.dispositions import (
    ACK,
    RELEASED,
    Disposition,
    Nack,
    Rejected,
    Snoozed,
    parse_disposition,
    release_for,
)
from embedq.broker.puts.encoding import checked_text
from embedq.broker.redaction.redaction import safe_redactor
from embedq.broker.state import Lease
from embedq.broker.waiting.store_waits import StoreWaits
from embedq.clock import from_ms, parse_duration
from embedq.decisions import DeliveryOutcome, Reject, Retry, Snooze
from embedq.envelope.lifecycle import Reason
from embedq.errors import InvalidOption, StaleLease, invalid_value, short_repr
from embedq.limits import LIMITS, Limits, delay_limit_hint, raised_only
from embedq.message import ErrorInfo, error_parts
from embedq.payload import content_type, decode
from embedq.platform.waits import interruptible
from embedq.policy import Duration, RetryPolicy

T = TypeVar("T")
_RNG: Final = random.SystemRandom()
_NOT_DECODED: Final = object()
_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode


class CancelToken:
    """A thread-safe flag that becomes true when a handler should stop.

    A handler that has seen it become true and then returns counts as interrupted.
    """

    __slots__ = ("_event", "_interrupted", "has_thread", "requested", "seen")

    def __init__(self) -> None:
        # These three attributes are not a public API.
        #: The reason, for embedq's own reads. Any other test of the token sets `seen`.
        self.requested: str | None = None
        #: The reason, once the application has read it.
        self.seen: str | None = None
        #: Whether an async handler's work is running on a thread, which no cancellation ends.
        self.has_thread = False
        self._event: threading.Event | None = None
        self._interrupted: tuple[object, ...] = ()

    @property
    def reason(self) -> str | None:
        """Why the handler should stop, or None.

        It is "timeout", "drain", "lease_lost", "cleanup" (jobs only) or "request" (Spark only).
        """
        if (reason := self.requested) is not None:
            self.seen = reason
        return reason

    @reason.setter
    def reason(self, value: str | None) -> None:
        self.requested = value

    def __bool__(self) -> bool:
        return self.reason is not None

    def set(self, reason: str) -> None:
        """Request cancellation. Only the first reason is kept."""
        if self.requested is None:
            self.requested = reason
        event = self._event
        if event is not None:
            event.set()

    def wait(self, timeout: float | None = None) -> bool:
        """Block until cancellation or for `timeout` seconds; return whether it was requested."""
        if self._event is None:
            self._event = threading.Event()
        if not self:
            interruptible(self._event.wait, timeout=timeout)
        return bool(self)

    def note_interruption(self, target: object = None) -> None:
        """Record that the cancellation has affected a thread or task, or with None all of them.

        It is not a public API.
        """
        if target not in self._interrupted:
            self._interrupted += (target,)

    def has_interrupted(self, target: object) -> bool:
        """Return whether `note_interruption` covers a thread or task. It is not a public API."""
        return None in self._interrupted or target in self._interrupted

    def __repr__(self) -> str:
        return f"CancelToken({self.requested!r})"


class Supervisor(Protocol):
    """Monitors the work that a handler runs outside the process."""

    def check(self) -> None:
        """Raise StaleLease if that work was interrupted, so that no result of it is stored."""

    def store_progress(self) -> None:
        """Store the progress of that work as the job's, before the lease ends."""

    def stop_progress(self) -> None:
        """Stop storing it, because the job reports its own."""


class Delivery(Generic[T]):
    """One delivery of a message to a consumer. A delivery can be settled only once.

    As a context manager (`with` or `async with`), a delivery renews its lease during the block and
    is settled on exit:

    - A normal exit acknowledges the message.
    - `Retry`, `Snooze` and `Reject` settle the message and are not propagated.
    - Any other exception fails the attempt and is propagated.
    - KeyboardInterrupt, SystemExit and cancellation release the message without using an attempt.

    Attributes:
        cancelled: A `CancelToken` that becomes true when the handler should stop.
        disposition: How the delivery was settled, or None if it is still open.
        progress: The completed and total tasks of the handler's Spark jobs, or None.
    """

    __slots__ = (
        "_backend",
        "_body",
        "_handler_token",
        "_owner",
        "_type",
        "cancelled",
        "disposition",
        "invocation",
        "is_settling",
        "lease",
        "progress",
        "retry",
        "store_waits",
        "supervisor",
    )

    #: Set for a job: a weak reference to its `Invocation`. It is not a public API.
    invocation: Callable[[], Any]
    #: Keeps the broker of a pulled message from being garbage collected and closed.
    _owner: object
    #: Set on entry to a `with` block.
    _handler_token: Token[tuple[str, str] | None] | None

    def __init__(
        self,
        backend: Backend,
        lease: Lease,
        type: object = None,
        *,
        retry: RetryPolicy | None = None,
        cancel: CancelToken | None = None,
    ) -> None:
        self._backend = backend
        self._type = type
        self._body: object = _NOT_DECODED
        self.lease = lease
        self.retry = retry
        self.cancelled = CancelToken() if cancel is None else cancel
        self.disposition: Disposition | None = None
        #: True while an outcome is being committed, which ends the lease before `disposition` is
        #: set. Read it after the lease and before `disposition`. It is not a public API.
        self.is_settling = False
        self.progress: tuple[int, int] | None = None
        #: Set while a Spark handler runs. It is not a public API.
        self.supervisor: Supervisor | None = None
        #: Set by the first call that embedq makes for a job. It is not a public API.
        self.store_waits: StoreWaits | None = None

    @property
    def backend(self) -> Backend:
        """The low-level engine, local or remote, that issued the delivery."""
        return self._backend

    # Message properties

    @property
    def id(self) -> str:
        """The message id, the same in every delivery and group."""
        return (self.lease.ids or self._backend.ids).encode(self.lease.seq)

    @property
    def seq(self) -> int:
        """The message's sequence number, which increases in put order."""
        return self.lease.seq

    @property
    def queue(self) -> str:
        """The name of the queue."""
        return self.lease.group.queue.name

    @property
    def group(self) -> str:
        """The name of the consumer group."""
        return self.lease.group.name

    @property
    def raw(self) -> bytes:
        """The stored body bytes."""
        return self.lease.message.body

    @property
    def body(self) -> T:
        """The body, decoded to the queue's type on first access.

        Raises:
            InvalidPayload: The body cannot be decoded to that type.
        """
        if self._body is _NOT_DECODED:
            message = self.lease.message
            self._body = decode(message.kind, message.body, self._type)
        return self._body  # type: ignore[return-value]  # `cast` would add a call

    @property
    def kind(self) -> int:
        """The numeric code of the content type; see `embedq.payload`."""
        return self.lease.message.kind

    @property
    def content_type(self) -> str:
        """The MIME type of the body."""
        return content_type(self.kind)

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers; empty if there are none."""
        headers = self.lease.message.headers
        return {} if headers is None else _decode_headers(headers)

    @property
    def priority(self) -> int:
        """The priority from 0 to 9. Higher priorities are delivered first."""
        return self.lease.message.priority

    @property
    def ordering_key(self) -> str | None:
        """The ordering key, or None. Messages that share a key are delivered one at a time."""
        return self.lease.message.key

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self.lease.attempt

    @property
    def max_attempts(self) -> int | None:
        """The maximum number of attempts, or None if unlimited."""
        return self.lease.max_attempts or None

    @property
    def redelivered(self) -> bool:
        """Whether the message was delivered to the group before."""
        return self.lease.attempt > 1

    @property
    def put_at(self) -> datetime:
        """When the message was put (UTC)."""
        return from_ms(self.put_at_ms)

    @property
    def put_at_ms(self) -> int:
        """When the message was put, in milliseconds since 1970."""
        return self.lease.message.put_at

    @property
    def age_s(self) -> float:
        """Seconds since the put, by the host's clock; never negative."""
        return max(0, self._backend.now_ms() - self.put_at_ms) / 1000

    @property
    def lease_deadline(self) -> float:
        """When the lease expires unless it is renewed, in seconds on the monotonic clock."""
        return self.lease.deadline

    @property
    def settled(self) -> bool:
        """Whether the delivery was acked, nacked, rejected or released through this object."""
        return self.disposition is not None

    # Settling

    def ack(self) -> None:
        """Acknowledge the message, so that it is not delivered to this group again.

        Raises:
            StaleLease: The lease has expired or the delivery is already settled.
        """
        self._settle(ACK)

    def nack(
        self, delay: Duration | None = None, error: BaseException | str | None = None
    ) -> None:
        """Fail the attempt. The message is retried, or dead-lettered if no attempts remain.

        Args:
            delay: The time until the next attempt. By default, the retry policy decides.
            error: An exception or description to record with the attempt.

        Raises:
            StaleLease: The lease has expired or the delivery is already settled.
        """
        self._settle(self._nack_disposition(delay, error))

    def reject(self, reason: str = "", error: BaseException | str | None = None) -> None:
        """Dead-letter the message regardless of its remaining attempts.

        Args:
            reason: An explanation, stored as the dead letter's `detail`.
            error: An exception or description to record with the attempt.

        Raises:
            StaleLease: The lease has expired or the delivery is already settled.
        """
        self._settle(_rejection(reason, error, self._backend))

    def release(self) -> None:
        """Requeue the message at its original position without counting an attempt.

        Raises:
            StaleLease: The lease has expired or the delivery is already settled.
        """
        self._settle(RELEASED)

    def extend(self, duration: Duration) -> None:
        """Set a new deadline for the lease.

        Args:
            duration: The time from now until the lease expires.

        Raises:
            InvalidOption: The duration is outside the allowed range.
            StaleLease: The lease has expired or the delivery is already settled.
        """
        seconds = _lease_seconds(duration)
        self._check_open()
        try:
            self._backend.extend(self.lease, seconds)
        except StaleLease as error:
            raise self._stale_error() from error

    async def aack(self) -> None:
        """Async variant of `ack`."""
        await self._asettle(ACK)

    async def anack(
        self, delay: Duration | None = None, error: BaseException | str | None = None
    ) -> None:
        """Async variant of `nack`."""
        await self._asettle(self._nack_disposition(delay, error))

    async def areject(self, reason: str = "", error: BaseException | str | None = None) -> None:
        """Async variant of `reject`."""
        await self._asettle(_rejection(reason, error, self._backend))

    async def arelease(self) -> None:
        """Async variant of `release`."""
        await self._asettle(RELEASED)

    async def aextend(self, duration: Duration) -> None:
        """Async variant of `extend`."""
        import asyncio  # noqa: PLC0415  # lazy import

        seconds = _lease_seconds(duration)
        self._check_open()
        try:
            await asyncio.to_thread(self._backend.extend, self.lease, seconds)
        except StaleLease as error:
            raise self._stale_error() from error

    def _settle(self, disposition: Disposition) -> None:
        if self.disposition is not None:
            self._check_open()
        self.is_settling = True
        try:
            if self._backend.settle([(self.lease, disposition)]):
                raise self._stale_error()
            self.disposition = disposition
        finally:
            self.is_settling = False

    async def _asettle(self, disposition: Disposition) -> None:
        self._check_open()
        self.is_settling = True
        try:
            if await self._backend.asettle([(self.lease, disposition)]):
                raise self._stale_error()
            self.disposition = disposition
        finally:
            self.is_settling = False

    def _check_open(self) -> None:
        if self.disposition is not None:
            raise StaleLease(
                f"message {self.id} of queue {self.queue!r} is already settled "
                f"({type(self.disposition).__name__.lower()})",
                hint="settle each delivery only once; a with block settles it on exit",
            )

    def _stale_error(self) -> StaleLease:
        return StaleLease(
            f"lease on message {self.id} in queue {self.queue!r} (attempt {self.attempt}) "
            "has expired or was already settled"
        )

    def _nack_disposition(
        self, delay: Duration | None, error: BaseException | str | None
    ) -> Disposition:
        info = _error_info(error, self._backend)
        policy = self.retry
        if delay is not None:
            return Nack(info, _delay_seconds(delay, self._backend.limits))
        if policy is None:
            return Nack(info)
        if isinstance(error, Exception) and policy.gives_up(error):
            return Rejected(detail=f"{type(error).__name__} is not retried", error=info)
        if policy.too_old(self.age_s):
            detail = f"failed {self.age_s:.0f} seconds after it was put, which exceeds max_age"
            return Rejected(Reason.AGE, detail, info)
        return Nack(info, policy.delay(self.attempt, _RNG))

    # Context managers

    def _exit_disposition(self, error: BaseException | None) -> Disposition:
        match error:
            case None:
                return ACK
            case Retry():
                return self._nack_disposition(error.delay, error.__cause__ or error.__context__)
            case Snooze():
                return Snoozed(delay_s=error.delay_s)
            case Reject():
                cause = error.__cause__ or error.__context__
                return _rejection(error.reason, cause, self._backend)
            case Exception():
                return release_for(error) or self._nack_disposition(None, error)
            case _:
                return RELEASED

    def __enter__(self) -> Self:
        """Renew the lease for as long as the current thread is alive."""
        self._backend.auto_renew(self.lease, threading.current_thread().is_alive)
        self._enter_handler()
        return self

    def _enter_handler(self) -> None:
        """Treat the block as a handler, whose puts may use the reserve of a low disk."""
        is_nested = HANDLER_OF.get() is not None
        self._handler_token = None if is_nested else HANDLER_OF.set((self.queue, self.group))

    def _exit_handler(self) -> None:
        token, self._handler_token = getattr(self, "_handler_token", None), None
        if token is not None:
            try:  # noqa: SIM105  # suppress() is slow for a call per message
                HANDLER_OF.reset(token)
            except ValueError:  # the block ends in another thread or task
                pass

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        """Settle the delivery if it is open. Raises StaleLease only if the block succeeded."""
        try:
            if self.disposition is None:
                self._settle(self._exit_disposition(error))
        except StaleLease:
            if error is None:
                raise
        finally:  # Without renewal, the lease could expire before it is settled.
            self._backend.stop_auto_renew(self.lease)
            self._exit_handler()
        return isinstance(error, DeliveryOutcome)

    async def __aenter__(self) -> Self:
        """Renew the lease for as long as the event loop is open."""
        import asyncio  # noqa: PLC0415  # lazy import

        loop = asyncio.get_running_loop()
        self._backend.auto_renew(self.lease, lambda: not loop.is_closed())
        self._enter_handler()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        """Async variant of `__exit__`."""
        try:
            if self.disposition is None:
                await self._asettle(self._exit_disposition(error))
        except StaleLease:
            if error is None:
                raise
        finally:  # Without renewal, the lease could expire before it is settled.
            self._backend.stop_auto_renew(self.lease)
            self._exit_handler()
        return isinstance(error, DeliveryOutcome)

    def __repr__(self) -> str:
        return f"<Delivery of {self.id} from {self.queue!r}, attempt {self.attempt}>"


class BatchSettlement(Generic[T]):
    """The validated arguments of `Queue.settle`, shared by its sync and async variants.

    In its `with` block, pass `pairs` to `Backend.settle`, then pass the result to `finish`.
    """

    def __init__(
        self,
        backend: Backend,
        queue: str,
        deliveries: Iterable[Delivery[T]],
        how: str,
        delay: Duration | None,
        reason: str,
    ) -> None:
        parse_disposition(how)
        rejection = _rejection(reason, None, backend)  # also validates `reason`
        if delay is not None:
            _delay_seconds(delay, backend.limits)
        same: dict[str, Disposition] = {"ack": ACK, "release": RELEASED, "reject": rejection}
        self._deliveries: list[Delivery[T]] = _check_deliveries(backend, queue, deliveries)
        self._dispositions: dict[Lease, Disposition] = {}
        for delivery in self._deliveries:
            if delivery.disposition is None:
                disposition = same.get(how) or delivery._nack_disposition(delay, None)  # noqa: SLF001
                self._dispositions[delivery.lease] = disposition
        self.pairs: Sequence[tuple[Lease, Disposition]] = list(self._dispositions.items())

    def __enter__(self) -> Self:
        for delivery in self._deliveries:
            delivery.is_settling = True
        return self

    def __exit__(self, *_: object) -> None:
        for delivery in self._deliveries:
            delivery.is_settling = False

    def finish(self, stale: Sequence[Lease]) -> list[Delivery[T]]:
        """Mark the deliveries as settled and return those that were stale or already settled."""
        stale_leases = set(stale)
        unchanged: list[Delivery[T]] = []
        for delivery in self._deliveries:
            disposition = self._dispositions.get(delivery.lease)
            if (
                disposition is None
                or delivery.lease in stale_leases
                or delivery.disposition is not None
            ):
                unchanged.append(delivery)
            else:
                delivery.disposition = disposition
        return unchanged


def _check_deliveries(backend: Backend, queue: str, deliveries: Any) -> list[Any]:  # noqa: ANN401
    try:
        found = list(deliveries)
    except TypeError:
        raise InvalidOption(
            f"deliveries must be an iterable of deliveries from queue {queue!r}, "
            f"got {short_repr(deliveries)}",
            hint="pass the result of get_many(), or [delivery]",
            argument="deliveries",
        ) from None
    for delivery in found:
        if isinstance(delivery, Delivery):
            # With another broker, the same seq would identify a different message.
            same = delivery._backend is backend  # noqa: SLF001
            what = f"from queue {delivery.queue!r}" if same else "from another broker"
        else:
            same, what = False, "not a Delivery"
        if not same or delivery.queue != queue:
            raise InvalidOption(
                f"deliveries must come from queue {queue!r}, but {short_repr(delivery)} is {what}",
                hint="pass the result of this queue's get_many()",
                argument="deliveries",
            )
    return list(dict.fromkeys(found))


def _error_info(error: BaseException | str | None, backend: Backend) -> ErrorInfo | None:
    limit = backend.limits.error_bytes
    if error is None:
        return None
    if isinstance(error, str):
        return ErrorInfo.capped("nack", error, limit=limit)
    if not isinstance(error, BaseException):
        raise invalid_value(
            "error", error, "an exception or a str", "pass the caught exception or a description"
        )
    return ErrorInfo.capped(*error_parts(error, limit, safe_redactor(backend.redact)), limit=limit)


def _rejection(reason: str, error: BaseException | str | None, backend: Backend) -> Rejected:
    detail = checked_text(reason, "reason", "pass an exception as error=")
    return Rejected(Reason.REJECTED, detail, _error_info(error, backend), "consumer")


def _delay_seconds(delay: Duration, limits: Limits) -> float:
    seconds = parse_duration(delay, "delay")
    if seconds > (longest := raised_only(limits).delay_max_s):
        raise InvalidOption(
            f"delay must be at most {longest:g} seconds, got {seconds:g}",
            hint=delay_limit_hint(delay),
            argument="delay",
        )
    return seconds


def _lease_seconds(duration: Duration) -> float:
    seconds = parse_duration(duration, "duration")
    if not LIMITS.lease_min_s <= seconds <= LIMITS.lease_max_s:
        raise InvalidOption(
            f"lease duration must be between {LIMITS.lease_min_s:g} and {LIMITS.lease_max_s:g} "
            f"seconds, got {seconds:g}",
            argument="duration",
        )
    return seconds
