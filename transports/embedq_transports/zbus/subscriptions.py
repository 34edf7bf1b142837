"""Consuming from zbus channels: `sub`, `take`, windows, filters and acknowledgements."""

from __future__ import annotations

import uuid
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from typing import Final

from embedq.errors import EmbedqError, GroupNotFound, QueueNotFound
from embedq.limits import LIMITS, MIB
from embedq.names import from_wire
from embedq.net import Delivery
from embedq.net.dispatch import release_all
from embedq_transports.zbus.codec.message import LONG_MAX, Message
from embedq_transports.zbus.codec.responses import (
    NO_MESSAGES,
    json_response,
    message_list,
    text_response,
)
from embedq_transports.zbus.context import (
    Client,
    RequestContext,
    channel_not_found,
    error_status,
    queue_not_found,
)
from embedq_transports.zbus.filters import Filter
from embedq_transports.zbus.mapping import WIRE_ID, stored_headers, to_message
from embedq_transports.zbus.registry import (
    EXCLUSIVE,
    ChannelState,
    QueueState,
    Registry,
    Subscriber,
)

#: The `sub` and `take` header that enables explicit acknowledgements, an embedq extension.
ACKNOWLEDGE: Final = "acknowledge"
#: Commands that do not wait for earlier puts.
SETTLE_COMMANDS: Final = frozenset({"ack", "nack", "reject"})
_MAX_DELAY_S: Final = LIMITS.delay_max_s
#: Maximum number of parked messages per channel. Claims pause at this limit to bound memory.
_MAX_PARKED: Final = 256
#: The pause after messages were released for another process, which may be at capacity.
_RELEASE_INTERVAL_S: Final = 0.05

#: Messages per claim, and the total body size at which a `take` stops claiming.
_TAKE_BATCH: Final = 16
_TAKE_BYTES: Final = MIB


class Subscriptions:
    """One connection's subscriptions and the messages that it has yet to acknowledge."""

    def __init__(self, session: Client, registry: Registry) -> None:
        self._session = session
        self._registry = registry
        #: Unacknowledged messages by queue, channel and offset.
        self._held: dict[tuple[str, str, int], Delivery] = {}
        self._subscribers: dict[tuple[str, str], Subscriber] = {}
        #: Ids of unconfirmed puts. Clients would mistake an earlier push for the response.
        self.unconfirmed_ids: Counter[str] = Counter()
        self._deferred: deque[tuple[Subscriber, Delivery]] = deque()

    def __bool__(self) -> bool:
        return bool(self._subscribers)

    def is_renewal(self, message: Message) -> bool:
        """Return whether the message is a `sub` for a subscription whose window is used up."""
        return message.text("cmd") == "sub" and any(
            (each.mq, each.channel) == (message.text("mq"), message.text("channel"))
            and each.subscription is not None
            and each.subscription.credit == 0
            for each in self._subscribers.values()
        )

    def subscribe(self, request: RequestContext, mq: str, channel: str) -> None:
        """Create or update a subscription. Raises BadInteger or BadFilter."""
        session, message = self._session, request.message
        window = message.number("window")
        credit = None if window is None else max(0, window)
        filter_text = message.text("filter")
        tag_filter = Filter(filter_text or "")
        ack = message.flag("ack", default=True)
        key = (from_wire(mq.encode()), from_wire(channel.encode()))
        connection, existing = session.connection, self._subscribers.get(key)

        def update(existing: Subscriber) -> None:
            # Clients renew the window automatically without repeating the other headers.
            if filter_text is not None:
                existing.filter = tag_filter
            existing.acknowledges = message.flag(ACKNOWLEDGE, default=existing.acknowledges)
            request.reply(200, f"OK, SUB (mq={mq},channel={channel})", ack=ack)
            state = self._registry.channel(*key)
            if existing.subscription is not None:
                existing.subscription.credit = credit
            self._unpark(state)

        if existing is not None and filter_text in (None, existing.filter.text):
            update(existing)
            return
        request.block()

        def on_found(_: None) -> None:
            # Other processes must know the subscriber before it is confirmed.
            callback = partial(connection.pass_result, request.on_success(on_reported))
            self._registry.metadata.refresh(connection.site, callback, (*key, tag_filter.text))

        def on_reported(_: None) -> None:
            if key in self._subscribers:
                update(self._subscribers[key])
                return
            registry = self._registry
            queue, state = registry.queue(key[0]), registry.channel(*key)
            if state.subscribers and EXCLUSIVE & (state.mask | queue.mask):
                request.reply(409, f"Channel({channel}) is exclusive and already has a subscriber")
                return
            subscriber = Subscriber(session, self, mq, channel, tag_filter)
            subscriber.acknowledges = message.flag(ACKNOWLEDGE, default=False)
            self._subscribers[key] = subscriber
            state.subscribers.append(subscriber)
            state.last_sub_ms = session.connection.broker.now_ms()
            subscriber.subscription = session.connection.broker.subscribe(
                key[0],
                lambda delivery: self._on_delivery(subscriber, queue, state, delivery),
                group=key[1],
                credit=credit,
                create=False,
                failed=lambda error: self._on_error(subscriber, error),
            )
            # Replying starts the next pipelined command, which must see the subscription.
            request.reply(200, f"OK, SUB (mq={mq},channel={channel})", ack=ack)
            self._unpark(state)

        connection.site.network.names.forget(*key)  # Another process may have recreated it.
        connection.broker.find(*key, request.on_success(on_found))

    def _on_delivery(
        self, subscriber: Subscriber, queue: QueueState, state: ChannelState, delivery: Delivery
    ) -> None:
        """Push a claimed message, or reassign it if the subscriber's filter rejects it."""
        queue.advance(state, delivery.seq + 1)
        tag = _tag(delivery)
        if state.filter.matches(tag) and subscriber.filter.matches(tag):
            self.push(subscriber, delivery)
            return
        subscription = subscriber.subscription
        if subscription is not None and subscription.credit is not None:
            subscription.credit += 1  # A filtered message does not use up the window.
        self._reassign(state, delivery, tag)

    def push(self, subscriber: Subscriber, delivery: Delivery) -> None:
        """Push a message, but not before the response to the `pub` that sent it."""
        if self.unconfirmed_ids:
            headers, fields = stored_headers(delivery)
            if (
                fields.source == self._session.source
                and headers.get(WIRE_ID) in self.unconfirmed_ids
            ):
                self._deferred.append((subscriber, delivery))
                return
        window = subscriber.subscription.credit if subscriber.subscription is not None else None
        response = to_message(
            delivery,
            subscriber.mq,
            subscriber.channel,
            window,
            credentials=self._registry.credentials,
        )
        if subscriber.acknowledges:
            response.headers["attempt"] = str(delivery.attempt)
            self.hold(*subscriber.key, delivery)
            self._session.push(response)
        else:
            self._session.push(response, delivery.auto_ack)

    def put_confirmed(self, wire_id: str) -> None:
        """Send the pushes that were deferred until this put was confirmed."""
        self.unconfirmed_ids[wire_id] -= 1
        if self.unconfirmed_ids[wire_id] <= 0:
            del self.unconfirmed_ids[wire_id]
        deferred, self._deferred = self._deferred, deque()
        for subscriber, delivery in deferred:
            self.push(subscriber, delivery)

    def hold(self, queue: str, group: str, delivery: Delivery) -> None:
        """Hold a delivery until the client settles it or disconnects."""
        self._held[queue, group, delivery.seq] = delivery

    @property
    def is_full(self) -> bool:
        """Whether the connection has reached its limit of unacknowledged messages."""
        return len(self._held) >= self._session.connection.limits.unacked

    def settle(self, request: RequestContext) -> None:
        """Execute `ack`, `nack` or `reject`. Raises BadInteger."""
        message = request.message
        command = (message.text("cmd") or "").lower()
        mq, channel = message.text("mq"), message.text("channel")
        offset = message.number("offset", LONG_MAX)
        if mq is None or channel is None or offset is None:
            missing = "mq" if mq is None else "channel" if channel is None else "offset"
            request.reply(400, f"{command} command, missing {missing} field")
            return
        delay_ms = message.number("delay") or 0
        if not 0 <= delay_ms <= _MAX_DELAY_S * 1000:
            request.reply(
                400, f"delay must be 0 to {_MAX_DELAY_S * 1000:.0f} milliseconds, got {delay_ms}"
            )
            return
        reply, was_full = message.flag("ack", default=True), self.is_full
        delivery = self._held.pop(
            (from_wire(mq.encode()), from_wire(channel.encode()), offset), None
        )
        if delivery is None:
            request.reply(404, f"Offset({offset}) Not Held")
            return
        request.block()

        def respond(error: EmbedqError | None) -> None:
            if error is None:
                where = f"mq={mq},channel={channel},offset={offset}"
                request.reply(200, f"OK, {command.upper()} ({where})", ack=reply)
            else:
                request.fail(error)

        connection = self._session.connection

        def on_settled(error: EmbedqError | None) -> None:
            connection.run_callback(lambda: respond(error))  # Skipped if the connection closed.

        reason = message.text("reason") or f"{command} by the client"
        if command == "ack":
            delivery.ack(on_settled)
        elif command == "nack":
            delivery.nack(reason, delay_s=delay_ms / 1000, then=on_settled)
        else:
            delivery.reject(reason, on_settled)
        if was_full:
            self._resume_parked()

    def _resume_parked(self) -> None:
        """Resume parked messages after dropping below the unacknowledged limit."""
        for key in list(self._subscribers):
            self._unpark(self._registry.channel(*key))

    def _on_error(self, subscriber: Subscriber, error: EmbedqError) -> None:
        if isinstance(error, GroupNotFound | QueueNotFound):
            self.removed(subscriber)
        else:
            self._cancel(subscriber, error_status(error), error.message)

    def removed(self, subscriber: Subscriber) -> None:
        """End a subscription whose channel or queue was removed."""
        if subscriber.key[0] in self._registry.removed:
            self._cancel(subscriber, 404, queue_not_found(subscriber.mq))
        else:
            self._cancel(subscriber, 404, channel_not_found(subscriber.channel))

    def _cancel(self, subscriber: Subscriber, status: int, text: str) -> None:
        """End a subscription and notify the client once, regardless of its window."""
        if self._subscribers.get(subscriber.key) is not subscriber:
            return
        del self._subscribers[subscriber.key]
        self._registry.leave(subscriber)
        if subscriber.subscription is not None:
            subscriber.subscription.close()
        # The .NET client fails on messages without an id.
        response = text_response(status, text, str(uuid.uuid4()))
        response.headers.update(mq=subscriber.mq, channel=subscriber.channel)
        self._session.push(response)

    def close(self) -> dict[str, list[str]]:
        """End all subscriptions, and return their groups by queue."""
        subscribers, self._subscribers = self._subscribers, {}
        self._deferred.clear()
        left: dict[str, list[str]] = {}
        for (queue, group), subscriber in subscribers.items():
            state = self._registry.leave(subscriber)
            if state is not None:
                self._unpark(state)
                left.setdefault(queue, []).append(group)
        return left

    def _reassign(self, state: ChannelState, delivery: Delivery, tag: str | None) -> None:
        """Pass a message to a matching subscriber that has capacity, or else park it."""
        matching = _matching(state, tag)
        for subscriber in matching:
            subscription = subscriber.subscription
            if subscription is not None and subscriber.has_capacity():
                delivery.move(subscription)
                subscriber.owner.push(subscriber, delivery)
                return
        state.parked.append(delivery)
        if len(state.parked) >= _MAX_PARKED:
            _set_claim_window(state, 0)
        if not matching and not state.is_checking:
            state.is_checking = True
            group = delivery.dispatcher.group.name
            self._session.connection.site.soon(partial(self._check, state, delivery.queue, group))

    def _check(self, state: ChannelState, queue: str, group: str) -> None:
        """Drop the parked messages that no process matches. Release those that another does."""
        site, parked = self._session.connection.site, set(state.parked)

        def resume() -> None:
            state.is_checking = False
            self._unpark(state)

        def on_refreshed(error: EmbedqError | None) -> None:
            filters, pause = self._registry.remote_filters(queue, group), False
            for delivery in filter(parked.__contains__, state.parked):
                tag = _tag(delivery)
                if _matching(state, tag):
                    continue
                if error or (state.filter.matches(tag) and any(f.matches(tag) for f in filters)):
                    delivery.release()
                    pause = True
                else:
                    delivery.ack()
            if pause:
                site.later(_RELEASE_INTERVAL_S, resume)
            else:
                resume()

        self._registry.metadata.refresh(site, on_refreshed)

    def _unpark(self, state: ChannelState) -> None:
        """Reassign parked messages after the subscribers or their capacity changed."""
        parked, state.parked = state.parked, deque()
        for delivery in parked:
            if not delivery.is_settled:
                self._reassign(state, delivery, _tag(delivery))
        if len(state.parked) < _MAX_PARKED:
            _set_claim_window(state, None)


def notify_removed(subscribers: Iterable[Subscriber]) -> None:
    """Notify subscribers of a removal, which those with an empty window would not detect."""
    for subscriber in subscribers:
        subscriber.owner.removed(subscriber)


def _tag(delivery: Delivery) -> str | None:
    """Return a message's `tag` header, matched case-insensitively."""
    headers = delivery.headers
    tag = headers.get("tag")
    if tag is None:
        tag = next((value for name, value in headers.items() if name.lower() == "tag"), None)
    return tag


def _matching(state: ChannelState, tag: str | None) -> list[Subscriber]:
    """Return the subscribers in this process that accept a tag."""
    subscribers = state.subscribers if state.filter.matches(tag) else []
    return [each for each in subscribers if each.filter.matches(tag)]


def _set_claim_window(state: ChannelState, window: int | None) -> None:
    """Pause (0) or resume (None) claims for all subscribers of a channel."""
    for subscriber in state.subscribers:
        if subscriber.subscription is not None and subscriber.subscription.window != window:
            subscriber.subscription.window = window


@dataclass(eq=False, repr=False)
class TakeCommand:
    """Executes one `take`, which returns up to `limit` messages."""

    _session: Client
    _registry: Registry
    _subscriptions: Subscriptions
    _request: RequestContext
    _mq: str
    _channel: str
    _: KW_ONLY
    limit: int

    def __post_init__(self) -> None:
        self._key = (from_wire(self._mq.encode()), from_wire(self._channel.encode()))
        #: A HEAD response has no body, so its messages are released.
        self._head_only = self._request.head_only
        self._acknowledges = not self._head_only and self._request.message.flag(
            ACKNOWLEDGE, default=False
        )
        self._claimed: list[Delivery] = []
        self._bytes = 0
        #: An earlier response blocks its ordering keys until the client's TCP acknowledges it.
        self._may_be_blocked = bool(self._session.connection.site.network.in_transit)

    def start(self) -> None:
        """Check that the channel exists, because claiming would create it."""
        self._request.block()
        self._session.connection.broker.find(*self._key, self._on_found)

    def _on_found(self, error: EmbedqError | None) -> None:
        if error is None:
            self._claim()
        else:
            self._request.fail(error)

    def _claim(self) -> None:
        limit = min(_TAKE_BATCH, self.limit - len(self._claimed))
        queue, group = self._key
        self._session.connection.broker.take(queue, limit, self._on_claimed, group=group)

    def _on_claimed(self, result: list[Delivery] | EmbedqError) -> None:
        if isinstance(result, GroupNotFound) and not self._claimed:
            self._session.connection.site.network.names.forget(*self._key)
            self.start()  # Another process may have recreated the channel.
            return
        if isinstance(result, EmbedqError):
            release_all(self._claimed)
            self._request.fail(result)
            return
        self._claimed += result
        self._bytes += sum(len(each.body) for each in result)
        if result and len(self._claimed) < self.limit and self._bytes < _TAKE_BYTES:
            self._claim()
        elif self._may_be_blocked and not self._claimed:
            self._may_be_blocked = False
            connection = self._session.connection
            connection.site.network.after_settlements(
                partial(connection.run_callback, self._claim)
            )
        else:
            self._respond()

    def _respond(self) -> None:
        claimed = self._claimed
        if claimed and not self._head_only:
            channel = self._registry.channel(*self._key)
            self._registry.queue(self._key[0]).advance(channel, claimed[-1].seq + 1)

        names = {"mq": self._mq, "channel": self._channel}
        messages = [
            to_message(each, self._mq, credentials=self._registry.credentials) for each in claimed
        ]
        if self._acknowledges:
            for response, delivery in zip(messages, claimed, strict=True):
                response.headers["attempt"] = str(delivery.attempt)
                self._subscriptions.hold(*self._key, delivery)
        elif self._head_only:
            release_all(claimed)
        acks_on_arrival = claimed and not (self._acknowledges or self._head_only)
        value = message_list(messages)
        status = 200 if claimed else NO_MESSAGES
        self._request.complete(
            json_response(value, self._request.wire_id, status, **names),
            self._on_arrived if acks_on_arrival else None,
        )

    def _on_arrived(self, has_arrived: bool) -> None:  # noqa: FBT001  # a WriteCallback
        for delivery in self._claimed:
            delivery.auto_ack(has_arrived)
