"""`Delivery`, through which applications read and settle a message."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from types import TracebackType
from typing import Any, Final, Generic, Self, TypeVar, cast

import msgspec

from embedq.broker.backend import Backend
from embedq.broker.dispositions import (
    ACK,
    RELEASED,
    Disposition,
    Nack,
    Rejected,
    parse_disposition,
)
from embedq.broker.state import Lease
from embedq.clock import parse_duration
from embedq.decisions import DeliveryOutcome, Reject, Retry
from embedq.errors import InvalidOption, StaleLease, short_repr
from embedq.lifecycle import Reason
from embedq.limits import LIMITS
from embedq.message import ErrorInfo
from embedq.payload import content_type, decode
from embedq.policy import Duration, RetryPolicy

T = TypeVar("T")
_RNG: Final = random.SystemRandom()
_NOT_DECODED: Final = object()
_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode


class CancelToken:
    """Tells a handler to stop: false until somebody gives a reason. Safe between threads."""

    __slots__ = ("_event", "reason")

    def __init__(self) -> None:
        #: Why: "timeout", "drain", "lease_lost", "request" (Spark jobs only), or None.
        self.reason: str | None = None
        self._event: threading.Event | None = None

    def __bool__(self) -> bool:
        """Whether the handler ought to stop."""
        return self.reason is not None

    def set(self, reason: str) -> None:
        """Ask for the end; the first reason stays."""
        if self.reason is None:
            self.reason = reason
        event = self._event
        if event is not None:
            event.set()

    def wait(self, timeout: float | None = None) -> bool:
        """Sleep for `timeout` seconds or until the handler ought to stop; return whether so."""
        if self._event is None:
            self._event = threading.Event()
        return self.reason is not None or self._event.wait(timeout)

    def __repr__(self) -> str:
        """Show the reason."""
        return f"CancelToken({self.reason!r})"


class Delivery(Generic[T]):
    """One handing-over of a message: what it holds, and how it is settled, once.

    In a `with` (or `async with`) block leaving acks, raising nacks, raising Retry or Reject does
    what they say; the lease is renewed meanwhile. A program that is being ended
    (KeyboardInterrupt, SystemExit, a cancelled coroutine) gives the message back, which costs no
    attempt.
    """

    __slots__ = (
        "_backend",
        "_body",
        "_type",
        "cancelled",
        "disposition",
        "lease",
        "progress",
        "retry",
    )

    def __init__(
        self,
        desk: Backend,  # Compatibility alias (0.1.0): the released name of this parameter.
        lease: Lease,
        type: object = None,
        *,
        retry: RetryPolicy | None = None,
        cancel: CancelToken | None = None,
    ) -> None:
        self._backend = desk
        self._type = type
        self._body: object = _NOT_DECODED
        self.lease = lease
        self.retry = retry
        #: Turns true when a handler ought to stop; see CancelToken.
        self.cancelled = cancel or CancelToken()
        #: How it was settled, None while it is not.
        self.disposition: Disposition | None = None
        #: Tasks of its Spark jobs that are done, and all that are known; None without such jobs.
        self.progress: tuple[int, int] | None = None

    # --------------------------------------------------------------------------- content

    @property
    def id(self) -> str:
        """The message id, the same in every delivery and group."""
        return self._backend.ids.encode(self.lease.seq)

    @property
    def seq(self) -> int:
        """The message's number in the store, rising in put order."""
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
        """The body as it is stored."""
        return self.lease.message.body

    @property
    def body(self) -> T:
        """The body as an object of the queue's type, decoded when first asked for.

        Raises InvalidPayload if it is none.
        """
        if self._body is _NOT_DECODED:
            message = self.lease.message
            self._body = decode(message.kind, message.body, self._type)
        return cast("T", self._body)

    @property
    def kind(self) -> int:
        """The number of the content type, see embedq.payload."""
        return self.lease.message.kind

    @property
    def content_type(self) -> str:
        """The content type as MIME writes it."""
        return content_type(self.kind)

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers; empty if there are none."""
        headers = self.lease.message.headers
        return {} if headers is None else _decode_headers(headers)

    @property
    def priority(self) -> int:
        """0 to 9, higher first."""
        return self.lease.message.priority

    @property
    def ordering_key(self) -> str | None:
        """Messages with the same key are delivered one after another."""
        return self.lease.message.key

    @property
    def attempt(self) -> int:
        """Which attempt this is, the first is 1."""
        return self.lease.attempt

    @property
    def max_attempts(self) -> int | None:
        """How many attempts there may be; None is endless."""
        return self.lease.max_attempts or None

    @property
    def redelivered(self) -> bool:
        """Whether the message was delivered to the group before."""
        return self.lease.attempt > 1

    @property
    def put_at(self) -> datetime:
        """When the message was put (UTC)."""
        return datetime.fromtimestamp(self.put_at_ms / 1000, UTC)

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
        """When the lease ends unless renewed, in seconds of the monotonic clock."""
        return self.lease.deadline

    @property
    def settled(self) -> bool:
        """Whether it has been acked, nacked, rejected or released through this object."""
        return self.disposition is not None

    # -------------------------------------------------------------------------- settling

    def ack(self) -> None:
        """The message is done. Raises StaleLease if the lease no longer counts."""
        self._settle(ACK)

    def nack(
        self, delay: Duration | None = None, error: BaseException | str | None = None
    ) -> None:
        """The attempt failed: again after `delay` (None: as the retry policy says), or dead."""
        self._settle(self._nack_disposition(delay, error))

    def reject(self, reason: str = "", error: BaseException | str | None = None) -> None:
        """Make it a dead letter now, whatever attempts are left."""
        self._settle(_rejection(reason, error))

    def release(self) -> None:
        """Give the message back as if it had not been delivered; costs no attempt."""
        self._settle(RELEASED)

    def extend(self, duration: Duration) -> None:
        """Let the lease end `duration` from now. Raises StaleLease."""
        seconds = _lease_seconds(duration)
        self._check_open()
        try:
            self._backend.extend(self.lease, seconds)
        except StaleLease as error:
            raise self._stale_error() from error

    async def aack(self) -> None:
        """Do the same as `ack`, from a coroutine."""
        await self._asettle(ACK)

    async def anack(
        self, delay: Duration | None = None, error: BaseException | str | None = None
    ) -> None:
        """Do the same as `nack`, from a coroutine."""
        await self._asettle(self._nack_disposition(delay, error))

    async def areject(self, reason: str = "", error: BaseException | str | None = None) -> None:
        """Do the same as `reject`, from a coroutine."""
        await self._asettle(_rejection(reason, error))

    async def arelease(self) -> None:
        """Do the same as `release`, from a coroutine."""
        await self._asettle(RELEASED)

    async def aextend(self, duration: Duration) -> None:
        """Do the same as `extend`, from a coroutine."""
        import asyncio  # noqa: PLC0415  # loaded already, by those who use coroutines

        seconds = _lease_seconds(duration)
        self._check_open()
        try:
            await asyncio.to_thread(self._backend.extend, self.lease, seconds)
        except StaleLease as error:
            raise self._stale_error() from error

    def _settle(self, disposition: Disposition) -> None:
        self._check_open()
        self._record_result(disposition, self._backend.settle([(self.lease, disposition)]))

    async def _asettle(self, disposition: Disposition) -> None:
        self._check_open()
        self._record_result(disposition, await self._backend.asettle([(self.lease, disposition)]))

    def _check_open(self) -> None:
        if self.disposition is not None:
            raise StaleLease(
                f"message {self.id} of queue {self.queue!r} is settled already "
                f"({type(self.disposition).__name__.lower()})",
                hint="settle a delivery once; in a with block the block does it",
            )

    def _record_result(self, disposition: Disposition, stale: list[Lease]) -> None:
        if stale:
            raise self._stale_error()
        self.disposition = disposition

    def _stale_error(self) -> StaleLease:
        return StaleLease(
            f"attempt {self.attempt} of message {self.id} in queue {self.queue!r} no longer counts"
        )

    def _nack_disposition(
        self, delay: Duration | None, error: BaseException | str | None
    ) -> Disposition:
        info = _error_info(error)
        policy = self.retry
        if delay is not None:
            return Nack(info, _delay_seconds(delay))
        if policy is None:
            return Nack(info)
        if isinstance(error, Exception) and policy.gives_up(error):
            return Rejected(detail=f"{type(error).__name__} is not tried again", error=info)
        if policy.too_old(self.age_s):
            detail = f"it failed {self.age_s:.0f} seconds after it was put"
            return Rejected(Reason.AGE, detail, info)
        return Nack(info, policy.delay(self.attempt, _RNG))

    # ---------------------------------------------------------------------------- blocks

    def _exit_disposition(self, error: BaseException | None) -> Disposition:
        """Return what leaving a block with `error` means."""
        match error:
            case None:
                return ACK
            case Retry():
                return self._nack_disposition(error.delay, error.__cause__ or error.__context__)
            case Reject():
                return _rejection(error.reason, error.__cause__ or error.__context__)
            case Exception():
                return self._nack_disposition(None, error)
            case _:
                return RELEASED

    def __enter__(self) -> Self:
        """Return the delivery; its lease is renewed while this thread lives."""
        self._backend.auto_renew(self.lease, threading.current_thread().is_alive)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        """Settle what is not settled. Raises StaleLease if that comes too late for an ack."""
        self._backend.stop_auto_renew(self.lease)
        if self.disposition is None:
            try:
                self._settle(self._exit_disposition(error))
            except StaleLease:
                if error is None:
                    raise
        return isinstance(error, DeliveryOutcome)

    async def __aenter__(self) -> Self:
        """Return the delivery; its lease is renewed while the loop is open."""
        import asyncio  # noqa: PLC0415  # loaded already, by those who use coroutines

        loop = asyncio.get_running_loop()
        self._backend.auto_renew(self.lease, lambda: not loop.is_closed())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        """Settle what is not settled, as the `with` block does."""
        self._backend.stop_auto_renew(self.lease)
        if self.disposition is None:
            try:
                await self._asettle(self._exit_disposition(error))
            except StaleLease:
                if error is None:
                    raise
        return isinstance(error, DeliveryOutcome)

    def __repr__(self) -> str:
        """Show what identifies it."""
        return f"<Delivery of {self.id} from {self.queue!r}, attempt {self.attempt}>"

    @property
    def ending(self) -> Disposition | None:  # Compatibility alias (0.1.0).
        """Alias of `disposition`."""
        return self.disposition

    @ending.setter
    def ending(self, value: Disposition | None) -> None:  # TEMP-ALIAS ending -> disposition (keep)
        self.disposition = value


class BatchSettlement(Generic[T]):
    """Deliveries of a queue that one call settles in the same way; checked when it is made.

    `pairs` is what to settle; `done` then says which of them no longer counted. Those that were
    settled before are among these, and are not settled again.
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
        rejection = _rejection(reason, None)  # refuses a reason that is none, whatever is said
        if delay is not None:
            _delay_seconds(delay)
        same: dict[str, Disposition] = {"ack": ACK, "release": RELEASED, "reject": rejection}
        self._deliveries: list[Delivery[T]] = _check_deliveries(backend, queue, deliveries)
        self._dispositions: dict[Lease, Disposition] = {}
        for delivery in self._deliveries:
            if delivery.disposition is None:
                disposition = same.get(how) or delivery._nack_disposition(delay, None)  # noqa: SLF001  # a nack
                self._dispositions[delivery.lease] = disposition
        self.pairs: Sequence[tuple[Lease, Disposition]] = list(self._dispositions.items())

    def finish(self, stale: Sequence[Lease]) -> list[Delivery[T]]:
        """Note what was settled; return the deliveries that no longer counted."""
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

    done = finish  # TEMP-ALIAS done -> finish


def _check_deliveries(backend: Backend, queue: str, deliveries: Any) -> list[Any]:  # noqa: ANN401  # whatever was passed
    try:
        found = list(deliveries)
    except TypeError:
        raise InvalidOption(
            f"deliveries= takes several of queue {queue!r}, not {short_repr(deliveries)}",
            hint="pass what get_many returned, or [delivery]",
            argument="deliveries",
        ) from None
    for delivery in found:
        if isinstance(delivery, Delivery):
            # A lease means nothing to another broker: it would settle another message.
            same = delivery._backend is backend  # noqa: SLF001  # nobody else needs to ask
            what = f"of queue {delivery.queue!r}" if same else "of another broker"
        else:
            same, what = False, "none"
        if not same or delivery.queue != queue:
            raise InvalidOption(
                f"deliveries= takes deliveries of queue {queue!r}; {short_repr(delivery)} is {what}",
                hint="pass what get_many of this queue returned",
                argument="deliveries",
            )
    return list(dict.fromkeys(found))


def _error_info(error: BaseException | str | None) -> ErrorInfo | None:
    """Return what is stored of an error. Raises InvalidOption for what is none."""
    if error is None:
        return None
    if isinstance(error, str):
        return ErrorInfo.capped("nack", error)
    if not isinstance(error, BaseException):
        raise InvalidOption(
            f"error={short_repr(error)} is neither an exception nor a text",
            hint="pass what was caught, or a sentence",
            argument="error",
        )
    return ErrorInfo.from_exception(error)


def _rejection(reason: str, error: BaseException | str | None) -> Rejected:
    """Return the ending of a rejection. Raises InvalidOption for a reason that is no text."""
    if not isinstance(reason, str):
        raise InvalidOption(
            f"reason={short_repr(reason)} is not a text",
            hint="the exception goes into error=",
            argument="reason",
        )
    return Rejected(Reason.REJECTED, reason, _error_info(error), "consumer")


def _delay_seconds(delay: Duration) -> float:
    """Return a delay in seconds. Raises InvalidOption."""
    seconds = parse_duration(delay, "delay")
    if seconds > LIMITS.delay_max_s:
        raise InvalidOption(
            f"delay={seconds:g} seconds is more than {LIMITS.delay_max_s:g}", argument="delay"
        )
    return seconds


def _lease_seconds(duration: Duration) -> float:
    """Return the length of a lease in seconds. Raises InvalidOption."""
    seconds = parse_duration(duration, "duration")
    if not LIMITS.lease_min_s <= seconds <= LIMITS.lease_max_s:
        raise InvalidOption(
            f"a lease of {seconds:g} seconds is not between {LIMITS.lease_min_s:g} and "
            f"{LIMITS.lease_max_s:g}",
            argument="duration",
        )
    return seconds
