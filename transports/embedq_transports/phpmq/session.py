"""The PHPMQ session: applies a client's messages to the broker in order."""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from embedq.errors import EmbedqError, GroupNotFound, QueueNotFound, StaleLease, UnknownMessage
from embedq.message import Draft, Receipt as PutReceipt
from embedq.names import from_wire
from embedq.net import (
    ACK,
    Connection,
    Delivery,
    Disposition,
    Rejected,
    Released,
    Session,
    Subscription,
)
from embedq_transports.pending_puts import PendingPuts
from embedq_transports.phpmq.wire import (
    WIRE_LIMITS,
    Ack,
    Consume,
    DeadLetter,
    Dispatch,
    Event,
    Fault,
    Form,
    Publish,
    Receipt,
    Requeue,
    ServerWire,
    WireLimits,
    encode,
    seconds_left,
)

RELEASED_TO_TAIL: Final = Released(tail=True)
#: Settling a message that no longer exists or is no longer held is silently ignored.
_UNKNOWN: Final = (UnknownMessage, StaleLease, QueueNotFound, GroupNotFound)
#: The listener's size limit applies to publishes, not to deliveries.
_ANY_BODY: Final = replace(WIRE_LIMITS, content_bytes=sys.maxsize)
_RETRY_S: Final = 0.25
#: Seconds between the checks for held messages that were settled in another process.
_LEASE_CHECK_S: Final = 1.0
#: The values of the `ttl` option, which controls the TTL package of a dispatch.
TTLS: Final = ("auto", "always", "never")


@dataclass(frozen=True, slots=True)
class PhpmqConfig:
    """Listener options."""

    limits: WireLimits
    form: Form | None
    group: str
    attempts: int | None
    receipts: bool
    ttl: str
    per_queue: bool
    create: bool


class PhpmqSession(Session):
    """Serves one PHPMQ connection. The protocol has no error reply, so lasting errors close it."""

    def __init__(self, connection: Connection, config: PhpmqConfig) -> None:
        self._connection = connection
        self._broker = connection.broker
        self._broker.retries_puts = not config.receipts
        self._config = config
        self._wire = ServerWire(form=config.form, limits=config.limits)
        # Subscriptions by wire queue name. There is at most one unless `per_queue` is set.
        self._windows: dict[bytes, Subscription] = {}
        # Settlements in flight, and the requeues and pending retries among them.
        self._unsettled = self._requeuing = self._retries = 0
        self._pending_puts = PendingPuts(connection)
        self._waiting: deque[Event] = deque()
        self._is_waiting = self._has_ended = self._has_failed = False
        self._is_check_scheduled = False
        # Whether the incomplete first message grew since the last check. None before any input.
        self._made_progress: bool | None = None
        # The original client needs each header in a single read.
        connection.coalesce_writes = False

    def received(self, data: bytes) -> None:
        """Decode and apply messages in order."""
        self._enqueue(self._wire.feed(data))
        if not self.frames:
            if self._made_progress is None:
                self._watch_first_message()
            else:
                self._made_progress = True

    def ended(self) -> bool:
        """Treat EOF as a disconnect, after all earlier messages have been applied."""
        self._has_ended = True
        self._enqueue(self._wire.end())
        return self._is_waiting

    def lost(self, cause: str) -> None:  # noqa: ARG002
        """Apply the queued publishes, acks and dead letters, and drop the other messages."""
        waiting, self._waiting, self._is_waiting = self._waiting, deque(), False
        for event in waiting:
            if isinstance(event, (Publish, Ack, DeadLetter)):
                self._apply(event)

    def _watch_first_message(self) -> None:
        """Disconnect a client that stalls in its first message, as it may not speak PHPMQ."""

        def check() -> None:
            if self._made_progress and not self.frames:
                self._watch_first_message()
            elif not self.frames:
                self._connection.abort("frame_timeout")

        self._made_progress = False
        if login_s := self._connection.limits.login_s:
            self._connection.later(login_s, check)

    def _enqueue(self, events: list[Event]) -> None:
        self.frames += len(events)
        self.pending = self._wire.pending
        self._waiting += events
        self._process()

    def _process(self) -> None:
        waiting, self._is_waiting = self._waiting, False
        while waiting:
            event = waiting[0]
            # With no settlement in flight, only a requeue can have to wait.
            if (self._unsettled or isinstance(event, Requeue)) and self._must_wait(event):
                self._is_waiting = True
                self._connection.pause_reading()
                return
            self._apply(waiting.popleft())
        self._connection.resume_reading()
        if self._has_ended and not self._has_failed:
            self._connection.finish("end")

    def _resume(self) -> None:
        """Continue if processing was waiting for an operation."""
        if self._is_waiting:
            self._process()

    def _must_wait(self, event: Event) -> bool:
        """Return whether an event would overtake an earlier operation that is in flight."""
        match event:
            case _ if self._retries:
                return True
            case Consume() if self._unsettled:
                # It could redeliver messages being settled. Stop refilling the old windows now.
                self._close_windows(event)
                return True
            case Publish():
                return self._requeuing > 0
            case Requeue():
                # Do not wait for puts blocked on a full queue: later acks may unblock them.
                return self._requeuing > 0 or self._pending_puts.must_wait(self._resume)
            case _:
                return False

    def _apply(self, event: Event) -> None:
        match event:
            case Publish():
                self._publish(event)
            case Ack():
                self._settle(event, ACK)
            case Consume():
                self._consume(event)
            case Requeue():
                self._requeue(event)
            case DeadLetter():
                self._dead_letter(event)
            case Fault():
                self._fault(event)
            case Dispatch() | Receipt():
                raise AssertionError("ServerWire produced a server-to-client message")

    def _fault(self, fault: Fault) -> None:
        evidence = self._wire.evidence.hex(" ")
        text = f"{fault.text} ({evidence})" if evidence else fault.text
        self._fail(fault.code.value, text)

    def _refuse(self, error: EmbedqError) -> None:
        self._fail(error.code, error.message)

    def _fail(self, code: str, text: str) -> None:
        """Report a fault, and close once the earlier operations have finished."""
        if not self._has_failed:
            self._has_failed = True
            self._connection.site.report_fault(self._connection, code, text)
            self._connection.finish("protocol")

    def _publish(self, event: Publish) -> None:
        expires = self._broker.now_ms() + event.ttl * 1000 if event.ttl else None
        draft = Draft(event.content, expires_at_ms=expires, max_attempts=self._config.attempts)
        name = from_wire(event.queue)
        self._pending_puts.add(name)
        then = partial(self._published, event.queue, name)
        self._broker.put(name, draft, then, create=self._config.create)

    def _published(self, queue: bytes, name: str, result: PutReceipt | EmbedqError) -> None:
        self._pending_puts.done(name)
        if isinstance(result, EmbedqError):
            self._refuse(result)
        elif self._config.receipts:
            self._send(Receipt(queue, result.id.encode()))
        self._resume()

    def _consume(self, event: Consume) -> None:
        """Release the held messages, then subscribe with the new window."""
        for queue in self._close_windows(event):
            self._windows.pop(queue).release()
        if event.window and not self._has_ended:
            self._windows[event.queue] = self._broker.subscribe(
                from_wire(event.queue),
                partial(self._deliver, event.queue),
                group=self._config.group,
                window=event.window,
                create=self._config.create,
                failed=partial(self._consume_failed, event),
            )

    def _consume_failed(self, event: Consume, error: EmbedqError) -> None:
        window = self._windows.get(event.queue)
        if not error.retryable:
            self._refuse(error)
        elif window is not None and not window.is_open:  # no later consume has replaced it
            self._unsettled += 1
            self._retry(event, error)

    def _retry(self, event: Event, error: EmbedqError | None) -> None:
        """Repeat an operation after an outage. Closing would lose the publishes that follow it."""

        def repeat() -> None:
            self._retries -= 1
            self._apply(event)
            self._settled(None)

        if error is not None and error.retryable:
            self._retries += 1
            self._connection.later(_RETRY_S, repeat)
        else:
            self._settled(error)

    def _close_windows(self, event: Consume) -> list[bytes]:
        """Close the subscriptions that `event` replaces and return their queues."""
        queues = [
            queue for queue in self._windows if not self._config.per_queue or queue == event.queue
        ]
        for queue in queues:
            self._windows[queue].close()
        return queues

    def _deliver(self, queue: bytes, delivery: Delivery) -> None:
        ttl = None
        if self._config.ttl == "always" or (self._config.ttl == "auto" and self._wire.speaks_ttl):
            expires = delivery.expires_at_ms
            ttl = seconds_left(None if expires is None else expires - self._broker.now_ms())
        self._send(Dispatch(queue, delivery.body, delivery.id.encode(), ttl))
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._connection.later(_LEASE_CHECK_S, self._free_lost_slots)

    def _free_lost_slots(self) -> None:
        """Free the slots of deliveries whose lease has ended, as the client may never ack them."""
        for delivery in [each for each in self._broker.held if not each.lease.is_held]:
            # A delivery of a replaced database stays, so that its ack cannot settle a new message
            # that has the same id.
            if delivery.lease.token:
                delivery.release()
        self._is_check_scheduled = bool(self._broker.held)
        if self._is_check_scheduled:
            self._connection.later(_LEASE_CHECK_S, self._free_lost_slots)

    def _send(self, message: Dispatch | Receipt) -> None:
        form = self._wire.form or Form()
        self._connection.write(encode(message, form, _ANY_BODY))

    def _settle(self, event: Ack | DeadLetter, disposition: Disposition) -> None:
        self._unsettled += 1
        queue, id, then = from_wire(event.queue), _decode_id(event.id), partial(self._retry, event)
        self._broker.settle_by_id(queue, id, disposition, then, group=self._config.group)

    def _settled(self, error: EmbedqError | None) -> None:
        self._unsettled -= 1
        if error is not None and not isinstance(error, _UNKNOWN):
            self._refuse(error)
        self._resume()

    def _requeue(self, event: Requeue) -> None:
        """Move a message held by this connection to the tail. Other ids are ignored."""
        window = self._windows.get(event.queue)
        delivery = None if window is None else window.find(_decode_id(event.id))
        if delivery is None:
            return
        self._unsettled += 1
        self._requeuing += 1
        expires = self._broker.now_ms() + event.ttl * 1000 if event.ttl else None
        if expires == delivery.expires_at_ms or not delivery.lease.token:
            delivery.settle(RELEASED_TO_TAIL, self._on_released)
            return
        queue, seq = delivery.queue, delivery.seq
        set_expiry = self._broker.admin.set_expiry

        def done(result: object) -> None:
            error = result if isinstance(result, EmbedqError) else None
            delivery.settle(RELEASED_TO_TAIL, lambda other: self._on_released(error or other))

        # Set the TTL before releasing, so that no consumer sees the old one.
        self._broker.call(
            lambda: set_expiry(queue, seq, expires), done, right="consume", queue=queue
        )

    def _on_released(self, error: EmbedqError | None) -> None:
        self._connection.run_callback(partial(self._requeued, error))

    def _requeued(self, error: EmbedqError | None) -> None:
        self._requeuing -= 1
        self._settled(error)

    def _dead_letter(self, event: DeadLetter) -> None:
        by = self._broker.protocol
        detail = f"{by} {self._broker.peer}: dead letter (006)"
        self._settle(event, Rejected(detail=detail, by=by))


def _decode_id(id: bytes) -> str:
    # Latin-1 accepts any bytes. An invalid id is then treated as unknown.
    return id.decode("latin-1")
