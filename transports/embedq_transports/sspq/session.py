"""The SSPQ session: applies packets to the queue of the listener."""

from __future__ import annotations

from dataclasses import dataclass

from embedq.errors import EmbedqError
from embedq.message import Receipt, draft
from embedq.net import Connection, Delivery, Released, Session, Subscription
from embedq.net.dead_letters import DeadLetterRequest, HeldDeadLetter, dead_letter_dispatcher
from embedq_transports.sspq.wire import (
    USUAL_RETRIES,
    Confirm,
    DeadReceive,
    Event,
    Fault,
    FaultCode,
    NoReceive,
    Receive,
    Send,
    ServerWire,
    Unknown,
    WireLimits,
    attempts_allowed,
    encode,
    retries_left,
)


@dataclass(frozen=True, slots=True)
class SspqConfig:
    """Listener options.

    `retries` overrides the sender's retry byte, `dead` enables DEAD_RECEIVE, and `hold_s` limits
    how long a message may stay unconfirmed (0 for no limit).
    """

    queue: str
    limits: WireLimits
    retries: int | None = None
    dead: bool = True
    hold_s: float = 0.0


class SspqSession(Session):
    """Serves one SSPQ connection, which has at most one pending request or held message."""

    def __init__(self, connection: Connection, config: SspqConfig) -> None:
        self._connection = connection
        self._config = config
        self._wire = ServerWire(config.limits)
        self._held: Delivery | HeldDeadLetter | None = None
        self._waiting: Subscription | DeadLetterRequest | None = None
        self._has_ended = self._has_deferred_refusal = False
        connection.broker.retries_puts = True

    def received(self, data: bytes) -> None:
        """Decode and apply packets in order."""
        self._apply(self._wire.feed(data))
        self.pending = self._wire.pending

    def ended(self) -> bool:
        """Apply the complete packets, and serve a pending request if a message is ready."""
        self._apply(self._wire.end())
        self._has_ended = True
        self._finish_if_done()
        return True

    def draining(self) -> None:
        """Answer a pending request with NO_RECEIVE."""
        if self._waiting is not None or self._has_deferred_refusal:
            self._has_deferred_refusal = False
            self._stop_waiting()
            self._connection.write(encode(NoReceive()))

    def lost(self, cause: str) -> None:
        """Requeue an unconfirmed message at the tail. Counts an attempt except at shutdown."""
        self._stop_waiting()
        self._requeue_held(cause)

    def _requeue_held(self, cause: str) -> None:
        held, self._held = self._held, None
        if isinstance(held, HeldDeadLetter):
            held.release()
        elif held is not None and self._connection.site.is_draining:
            held.settle(Released(tail=True))
        elif held is not None:
            held.nack(f"the connection ended without a CONFIRM ({cause})", tail=True)

    def _apply(self, events: list[Event]) -> None:
        for event in events:
            self.frames += 1
            match event:
                case Send():
                    self._put(event)
                case Receive():
                    self._receive()
                case Confirm():
                    self._confirm()
                case DeadReceive():
                    self._dead_receive()
                case Unknown(kind, _):
                    self._count("unknown", f"{kind:02x}")
                case Fault(code, _, text):
                    self._fault(code, text)
                case NoReceive():  # ServerWire reports it as Unknown
                    raise AssertionError

    def _fault(self, code: FaultCode, text: str) -> None:
        evidence = self._wire.evidence.hex(" ")
        self._connection.fault(code, f"{text} ({evidence})" if evidence else text)

    def _put(self, packet: Send) -> None:
        forced = self._config.retries
        # A client that has chosen no limit sends the usual one, which must not replace the
        # application's.
        if forced is None and packet.retries == USUAL_RETRIES:
            message = draft(packet.payload)
        else:
            limit = attempts_allowed(packet.retries if forced is None else forced)
            message = draft(packet.payload, max_attempts=limit or 0)
        self._connection.broker.put(self._config.queue, message, self._stored)

    def _stored(self, result: Receipt | EmbedqError) -> None:
        if isinstance(result, EmbedqError):
            self._count("put_failed", result.code)
            self._connection.fault("refused", result.message)
        self._finish_if_done()

    def _finish_if_done(self) -> None:
        """After EOF, wait for the puts, give a pending request a last try, then close."""
        if not self._has_ended or self._connection.is_closing:
            return
        if self._connection.broker.pending_puts:
            # No CONFIRM can follow, and a blocked put may need the message to be consumed.
            self._requeue_held("end")
        elif self._waiting is None or self._connection.site.is_draining:
            self.draining()
            self._connection.finish("end")
        elif isinstance(self._waiting, Subscription):
            self._connection.broker.take(self._config.queue, 1, self._last_try)
        else:
            self._waiting.cancel_if_empty(self._connection.finish)

    def _last_try(self, result: list[Delivery] | EmbedqError) -> None:
        if isinstance(result, list) and result:
            if self._waiting is None:  # the subscription has delivered in the meantime
                result[0].release()
            else:
                self._deliver(result[0])
        self._connection.finish("end")

    def _accept_request(self, category: str) -> bool:
        """Return whether to serve a request. If not, it is ignored or refused here."""
        if self._held is not None or self._waiting is not None:
            self._count("ignored", category)
            return False
        broker, site = self._connection.broker, self._connection.site
        if site.is_draining or not broker.may("consume", self._config.queue):
            self._refuse()
            return False
        return True

    def _receive(self) -> None:
        if self._accept_request("receive"):
            # A new subscription per request serves connections in request order.
            self._waiting = self._connection.broker.subscribe(
                self._config.queue, self._deliver, credit=1, failed=self._receive_failed
            )

    def _dead_receive(self) -> None:
        if not self._config.dead:
            if self._held is None:
                self._refuse()
            else:
                self._count("ignored", "dead_receive")
        elif self._accept_request("dead_receive"):
            dispatcher = dead_letter_dispatcher(self._connection.site.network, self._config.queue)
            self._waiting = dispatcher.request(self._deliver_letter)

    def _confirm(self) -> None:
        held, self._held = self._held, None
        if isinstance(held, Delivery):
            held.ack(self._settled)
        elif held is not None:
            held.remove(self._settled)
        else:
            self._count("ignored", "confirm")

    def _settled(self, error: EmbedqError | None) -> None:
        if error is not None:
            self._count("confirm_failed", error.code)

    def _deliver(self, delivery: Delivery) -> None:
        self._stop_waiting()
        self._send(delivery, retries_left(delivery.max_attempts, delivery.attempt))

    def _deliver_letter(self, letter: HeldDeadLetter) -> None:
        if self._connection.site.is_draining:
            letter.release()  # `draining` answers the request
            return
        self._waiting = None
        self._connection.broker.has_consumed = True
        self._send(letter, 0)

    def _send(self, held: Delivery | HeldDeadLetter, retries: int) -> None:
        def expired() -> None:
            # Enforce `hold_s` by disconnecting, since a late CONFIRM could ack another message.
            if self._held is held:
                self._connection.abort("held_too_long")

        self._held = held
        self._connection.write(encode(Send(held.body, retries)))
        if self._config.hold_s:
            self._connection.later(self._config.hold_s, expired)
        self._finish_if_done()

    def _receive_failed(self, error: EmbedqError) -> None:
        self._waiting = None
        self._count("receive_failed", error.code)
        self._refuse()

    def _refuse(self) -> None:
        if self._connection.site.is_draining:
            # A consumer would repeat its request, and a write to a closed client discards input.
            self._has_deferred_refusal = True
        else:
            self._connection.write(encode(NoReceive()))

    def _stop_waiting(self) -> None:
        waiting, self._waiting = self._waiting, None
        if isinstance(waiting, Subscription):
            waiting.close()
        elif waiting is not None:
            waiting.cancel()

    def _count(self, category: str, reason: str) -> None:
        self._connection.site.count(category, reason)
