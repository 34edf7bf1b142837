"""Delivery to TMQ channel members: fan-out, flow control, acknowledgements and timeouts."""

from __future__ import annotations

import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from embedq.errors import EmbedqError
from embedq.message import ErrorInfo
from embedq.net import ACK, RELEASED, Delivery, Disposition, Nack, Rejected, Site, Subscription
from embedq_transports.tmq.answers import delivered
from embedq_transports.tmq.frames import Dialect, Frame
from embedq_transports.tmq.mapping import queue_name, to_frame
from embedq_transports.tmq.options import (
    PUSH_STATUSES,
    ListenerConfig,
    QueueConfig,
    resolve_queue_config,
)
from embedq_transports.tmq.payloads import QueueOptions, QueueStatus

if TYPE_CHECKING:
    from embedq.net.timers import Timer


_AckKey = tuple[object, bytes]
#: The `Queue.peers` of a process, by consumer group, queue name, redeliveries and options.
Fanouts = dict[tuple[str, str, int, QueueConfig], list["Queue"]]

#: With Wait-For-Acknowledge, only one message is in flight.
_SERIAL_WINDOW: Final = 1
#: A member counts as slow while this many messages of a queue without acks have yet to arrive.
#: Send buffers alone would allow about 100,000 small messages, each with a lease in memory.
_MAX_IN_TRANSIT: Final = 4_096
_NEW: Final = object()


class Member(Protocol):
    """The part of a client's session that channels and queues use."""

    client_id: bytes
    pending_acks: PendingAcks
    #: The channels that the client has joined, as an ordered set.
    joined: dict[Channel, None]

    @property
    def dialect(self) -> Dialect:
        """The connection's byte orders."""

    @property
    def peer(self) -> str:
        """The client's address as text."""

    @property
    def is_backpressured(self) -> bool:
        """Whether unsent data exceeds the listener's backpressure threshold."""

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is too full to accept more messages."""

    def may_join(self, channel: Channel) -> bool:
        """Return whether joining the channel stays within the subscription limit."""

    def may(self, right: str, queue: str | None) -> bool:
        """Return whether the client has a permission on `queue` (None: on any queue)."""

    def encode(self, frame: Frame) -> bytes:
        """Encode a frame in the connection's byte order."""

    def write(self, data: bytes, on_flushed: Callable[[bool], object] | None = None) -> None:
        """Send bytes; see Connection.write."""

    def send(self, frame: Frame) -> None:
        """Send a frame."""

    def evict(self) -> None:
        """Close the connection because another client has taken over its id."""


@dataclass(eq=False, repr=False, slots=True)
class InFlightMessage:
    """A leased message that has been sent to one or more members.

    If `needs_ack` is set, the first acknowledgement settles it; otherwise the first copy that
    arrives does. It is released if all holders disconnect first. `on_settled` is always called.
    """

    queue: Queue
    delivery: Delivery
    #: The id that consumers acknowledge. For a pull it can differ from the producer's id.
    message_id: bytes
    producer_message_id: bytes
    #: The producer's client id.
    source: bytes
    _: KW_ONLY
    needs_ack: bool
    #: In seconds; 0 disables the timeout.
    ack_timeout_s: float
    on_settled: Callable[[InFlightMessage], object]
    #: The source and content type of the Response frame that carried a pulled message. Twino
    #: addresses its acknowledgement to that source instead of the channel.
    pull_target: tuple[bytes, int] | None = None
    _nack_error: ErrorInfo | None = None
    #: Whether the message was released after a consumer may have read it.
    was_seen: bool = False
    #: Members that can still settle the message, in delivery order.
    holders: dict[Member, None] = field(default_factory=dict)
    is_settled: bool = False

    def send(self, copies: Sequence[tuple[Member, Frame]]) -> None:
        """Send each member its copy."""
        self.holders = {member: None for member, _ in copies}
        if self.needs_ack:
            for member, _ in copies:
                member.pending_acks.add(self)
        encoded: dict[tuple[int, Dialect], bytes] = {}
        for member, frame in copies:
            key = (id(frame), member.dialect)
            data = encoded.get(key)
            if data is None:
                data = encoded[key] = member.encode(frame)
            if self.needs_ack:
                member.write(data, None)
            else:
                self.queue.begin_transit(member)
                member.write(data, partial(self._on_arrived, member))

    def _on_arrived(self, member: Member, has_arrived: bool) -> None:  # noqa: FBT001
        self.queue.end_transit(member)
        if not has_arrived:
            self.remove_holder(member)
        elif not self.is_settled:
            self._settle(ACK)
            self.on_settled(self)

    def remove_holder(self, member: Member) -> None:
        """Remove a holder. After the last one, the message is nacked if any did, else released."""
        self.holders.pop(member, None)
        if not self.holders and not self.is_settled:
            self.was_seen = True
            self._settle(RELEASED if self._nack_error is None else Nack(self._nack_error))
            self.on_settled(self)

    def ack(self, callback: Callable[[EmbedqError | None], object]) -> None:
        """Acknowledge the message, and call `callback` once that is durable."""
        self._settle(ACK, callback)
        self.on_settled(self)

    def nack(self, member: Member, reason: str) -> None:
        """Record a negative acknowledgement. Other holders can still acknowledge the message."""
        text = f"{_describe(member)}: negative acknowledgement {reason}"
        self._nack_error = ErrorInfo.capped(self.delivery.holder.protocol, text)
        self._untrack(member)
        self.remove_holder(member)

    def expire(self, redeliveries: int) -> None:
        """Handle an ack timeout: retry up to `redeliveries` times, then dead-letter."""
        protocol = self.delivery.holder.protocol
        holders = ", ".join(map(_describe, self.holders))
        reason = f"{holders}: no Delivery within {self.ack_timeout_s:g} seconds"
        if self._nack_error is not None:
            self._settle(Nack(self._nack_error))
        elif self.delivery.attempt <= redeliveries:
            self._settle(Nack(ErrorInfo.capped(protocol, reason)))
        else:
            self._settle(Rejected(detail=f"{protocol} {reason}", by=protocol))
        self.on_settled(self)

    def _settle(
        self,
        disposition: Disposition,
        callback: Callable[[EmbedqError | None], object] | None = None,
    ) -> None:
        if self.is_settled:
            return
        self.is_settled = True
        self.delivery.settle(disposition, callback)
        if self.needs_ack:
            for member in self.holders:
                self._untrack(member)
        self.holders.clear()  # Break the reference cycle with the sessions.

    def _untrack(self, member: Member) -> None:
        was_at_limit = member.pending_acks.at_limit
        member.pending_acks.drop(self)
        if was_at_limit:
            for channel in member.joined:
                channel.update_window()


def _describe(member: Member) -> str:
    return f"{member.peer} ({member.client_id.decode('utf-8', 'replace')})"


class PendingAcks:
    """The messages that one client has yet to acknowledge, up to `limit`.

    Producers choose message ids, so ids can repeat. An acknowledgement matches the oldest.
    """

    __slots__ = ("_by_key", "_keys", "_limit")

    def __init__(self, limit: int = sys.maxsize) -> None:
        self._limit = limit
        self._by_key: dict[_AckKey, dict[InFlightMessage, None]] = {}
        self._keys: dict[InFlightMessage, list[_AckKey]] = {}

    @property
    def at_limit(self) -> bool:
        """Whether the client must acknowledge a message before it gets another."""
        return len(self._keys) >= self._limit

    def add(self, in_flight: InFlightMessage) -> None:
        """Track a message that was sent to the client."""
        keys: list[_AckKey] = [(in_flight.queue.name, in_flight.message_id)]
        if in_flight.pull_target is not None:
            keys.append((in_flight.pull_target, in_flight.message_id))
        self._keys[in_flight] = keys
        for key in keys:
            self._by_key.setdefault(key, {})[in_flight] = None

    def find(self, target: object, message_id: bytes) -> InFlightMessage | None:
        """Return the oldest message with this id. `target` is its queue name or `pull_target`."""
        bucket = self._by_key.get((target, message_id))
        return None if bucket is None else next(iter(bucket))

    def drop(self, in_flight: InFlightMessage) -> None:
        """Stop tracking a message."""
        for key in self._keys.pop(in_flight, ()):
            bucket = self._by_key[key]
            del bucket[in_flight]
            if not bucket:
                del self._by_key[key]

    def messages(self) -> Sequence[InFlightMessage]:
        """Return a snapshot of the unacknowledged messages."""
        return list(self._keys)


class Queue:
    """Delivers one broker queue, `name`, to the members of a channel.

    Separate subscriptions would compete for the messages. If several listeners of a process copy
    a queue's messages with the same options, the first of these `peers` therefore subscribes and
    delivers to the members of all.
    """

    def __init__(
        self,
        site: Site,
        channel: Channel,
        content_type: int,
        config: ListenerConfig,
        name: str = "",
        *,
        find_client: Callable[[bytes], Member | None] = lambda _: None,
    ) -> None:
        self._site = site
        #: Returns a client of this queue's listener by its id.
        self.find_client = find_client
        self._listener = config
        self.channel = channel
        self.content_type = content_type
        self.name = name or queue_name(channel.name, content_type)
        self._subscription: Subscription | None = None
        self._fanouts: Fanouts = site.share(dict)
        self._fanout_key: tuple[str, str, int, QueueConfig] | None = None
        self.peers: list[Queue] = [self]
        #: This listener's members that may consume, in join order.
        self.own_members: list[Member] = []
        self._members: list[Member] = []  # The members that this object delivers to.
        self._last: Member | None = None  # The previous round-robin recipient.
        self._in_transit: dict[Member, int] = {}  # Copies without acks that have yet to arrive.
        self._window = 0
        self._update_scheduled = False
        self._deadlines: deque[tuple[float, InFlightMessage]] = deque()  # Earliest first.
        self._timer: tuple[float, Timer] | None = None  # Fires at the earliest deadline.
        # Seqs released after a consumer may have read them. They are redelivered without FA.
        self._seen: OrderedDict[int, None] = OrderedDict()
        self.options = QueueOptions()
        self.config: QueueConfig = self._resolve_config()

    def _resolve_config(self) -> QueueConfig:
        layers = (self.options, self.channel.options, self._listener.options)
        return resolve_queue_config(layers, self._listener.deliveries)

    def set_options(self, options: QueueOptions) -> None:
        """Apply new options. Also called when the channel's options change."""
        self.options = options
        self.config = self._resolve_config()
        self.update_subscription()

    @property
    def has_consumers(self) -> bool:
        """Whether any member may consume from this queue."""
        return bool(self.own_members)

    def update_subscription(self) -> None:
        """Subscribe or unsubscribe to match the channel's members and the queue's status."""
        members = self.channel.members
        self.own_members = [each for each in members if each.may("consume", self.name)]
        self._update_peers()

    def close(self) -> None:
        """Stop delivering to this listener's members."""
        self.own_members = []
        self._update_peers()

    def _update_peers(self) -> None:
        """Join or leave the peers, and update the subscriptions of all that are affected."""
        listener, key = self._listener, None
        makes_copies = self.config.status in {QueueStatus.PUSH, QueueStatus.ROUTE}
        if makes_copies and self.own_members and not self._site.is_draining:
            key = (listener.group, self.name, listener.redeliveries, self.config)
        former: list[Queue] = []
        if key != self._fanout_key:
            former = self.peers
            former.remove(self)
            if not former and self._fanout_key is not None:
                del self._fanouts[self._fanout_key]
            self._fanout_key = key
            self.peers = [] if key is None else self._fanouts.setdefault(key, [])
            self.peers.append(self)
        for each in [*self.peers, *former]:
            each._update_own_subscription()  # noqa: SLF001

    def _update_own_subscription(self) -> None:
        served = self.peers if self.peers[0] is self else ()
        self._members = [member for each in served for member in each.own_members]
        wanted = bool(self._members) and self.config.status in PUSH_STATUSES
        if self._subscription is not None and not (wanted and self._subscription.is_open):
            subscription, self._subscription = self._subscription, None
            subscription.close()
        if wanted and self._subscription is None and not self._site.is_draining:
            self._window = self._full_window()
            self._subscription = self._site.broker.subscribe(
                self.name,
                self._deliver,
                group=self._listener.group,
                window=self._window,
                failed=self._on_subscribe_error,
            )
        self.update_window()

    def _on_subscribe_error(self, error: EmbedqError) -> None:
        # The next membership change or periodic refresh subscribes again.
        self._site.count("not_subscribed", error.code)
        if self._subscription is not None and not self._subscription.is_open:
            self._subscription = None

    def update_window(self) -> None:
        """Pause deliveries if no member can accept a message; otherwise resume them."""
        self._update_scheduled = False
        if self._subscription is not None:
            blocked = all(
                each.is_backpressured or each.pending_acks.at_limit or self._lags(each)
                for each in self._members
            )
            self._set_window(0 if blocked else self._full_window())

    def begin_transit(self, member: Member) -> None:
        """Count a copy that is sent to a member and needs no acknowledgement."""
        self._in_transit[member] = self._in_transit.get(member, 0) + 1

    def end_transit(self, member: Member) -> None:
        """Stop counting a copy that has arrived or failed."""
        if remaining := self._in_transit.pop(member) - 1:
            self._in_transit[member] = remaining
        if remaining == _MAX_IN_TRANSIT - 1:
            self.update_window()

    def _lags(self, member: Member) -> bool:
        return self._in_transit.get(member, 0) >= _MAX_IN_TRANSIT

    def _is_full(self, member: Member) -> bool:
        return member.is_full or self._lags(member)

    def _full_window(self) -> int:
        return _SERIAL_WINDOW if self.config.wait_for_ack else self._listener.window

    def _set_window(self, window: int) -> None:
        if self._subscription is not None and window != self._window:
            self._window = window
            self._subscription.window = window

    def _deliver(self, delivery: Delivery) -> None:
        members = self._recipients()
        if not members or self._subscription is None:
            # The last available member left or reached its limit after the claim.
            self._set_window(0)
            delivery.release()
            return
        self.deliver_to(members, delivery)
        if all(self._is_full(each) or each.pending_acks.at_limit for each in self._members):
            self._set_window(0)
        if not self._update_scheduled:
            self._update_scheduled = True
            self._site.soon(self.update_window)

    def deliver_to(self, members: Sequence[Member], delivery: Delivery) -> None:
        """Send a message to each member as a Channel frame."""
        frame, in_flight = self.prepare(delivery)
        is_first_delivery = self.is_first_delivery(delivery)
        first, rest = (
            delivered(
                frame,
                first_acquirer=is_first,
                acknowledge=in_flight.needs_ack,
                hide_source=self.config.hide_names,
            )
            for is_first in (is_first_delivery, False)
        )
        copies = [(member, rest if number else first) for number, member in enumerate(members)]
        self.send(in_flight, copies)

    def is_first_delivery(self, delivery: Delivery) -> bool:
        """Return whether this is the message's first delivery, as far as the listener knows."""
        return self._seen.pop(delivery.seq, _NEW) is _NEW and delivery.attempt == 1

    def prepare(self, delivery: Delivery, pull_id: bytes = b"") -> tuple[Frame, InFlightMessage]:
        """Build a delivery's frame and its in-flight record.

        `pull_id` is the id that the consumer acknowledges, if it is not the message's own.
        """
        config = self.config
        frame = to_frame(
            delivery, self.channel.target, self.content_type, generate_ids=config.generate_ids
        )
        # A message without an id cannot be acknowledged.
        wire_id = pull_id or frame.message_id
        needs_ack = config.needs_ack and bool(wire_id)
        in_flight = InFlightMessage(
            self,
            delivery,
            message_id=wire_id,
            producer_message_id=frame.message_id,
            source=frame.source,
            needs_ack=needs_ack,
            ack_timeout_s=config.ack_timeout_s,
            on_settled=self._on_settled,
        )
        return frame, in_flight

    def send(self, in_flight: InFlightMessage, copies: Sequence[tuple[Member, Frame]]) -> None:
        """Send the copies, and start the ack timeout if one applies."""
        in_flight.send(copies)
        config = self.config
        has_one_recipient = config.first_only and config.status is not QueueStatus.ROUND_ROBIN
        if not (in_flight.needs_ack or config.wait_for_ack or has_one_recipient):
            # `_MAX_IN_TRANSIT` bounds these messages. If they counted against the window, a member
            # that stops reading would block the others.
            in_flight.delivery.detach()
        if in_flight.needs_ack and in_flight.ack_timeout_s:
            self._add_deadline(self._site.now() + in_flight.ack_timeout_s, in_flight)
            self._schedule_timer()

    def _on_settled(self, in_flight: InFlightMessage) -> None:
        if in_flight.was_seen:
            self._seen[in_flight.delivery.seq] = None
            if len(self._seen) > self._listener.window:
                self._seen.popitem(last=False)  # The oldest was probably consumed elsewhere.
        if not self._window:
            self.update_window()
        while self._deadlines and self._deadlines[0][1].is_settled:
            self._deadlines.popleft()

    def _recipients(self) -> Sequence[Member]:
        members = self._members
        if self.config.status is not QueueStatus.ROUND_ROBIN:
            available = [each for each in members if not each.pending_acks.at_limit]
            return available[:1] if self.config.first_only else available
        begin = 0
        if self._last in members:
            begin = members.index(self._last) + 1
        rotation = members[begin:] + members[:begin]
        rotation = [each for each in rotation if not each.pending_acks.at_limit]
        if not rotation:
            return ()
        self._last = next((each for each in rotation if not self._is_full(each)), rotation[0])
        return (self._last,)

    def _add_deadline(self, at: float, in_flight: InFlightMessage) -> None:
        skip = 0  # Stays 0 unless the ack timeout was shortened.
        while skip < len(self._deadlines) and self._deadlines[-1 - skip][0] > at:
            skip += 1
        self._deadlines.insert(len(self._deadlines) - skip, (at, in_flight))

    def _schedule_timer(self) -> None:
        if not self._deadlines:
            return
        at = self._deadlines[0][0]
        if self._timer is not None:
            if self._timer[0] <= at:
                return
            self._timer[1].cancel()
        self._timer = (at, self._site.later(at - self._site.now(), self._expire_overdue))

    def _expire_overdue(self) -> None:
        self._timer = None
        now = self._site.now()
        while self._deadlines and (
            self._deadlines[0][1].is_settled or self._deadlines[0][0] <= now
        ):
            _, in_flight = self._deadlines.popleft()
            if not in_flight.is_settled:
                in_flight.expire(self._listener.redeliveries)
        self._schedule_timer()


class Channel:
    """A channel's queues by content type, and its members in join order.

    `target` is the name as sent in frames. A declared channel exists even when it is empty.
    """

    def __init__(self, name: str, target: bytes) -> None:
        self.name = name
        self.target = target
        self.options = QueueOptions()
        self.is_declared = False
        self.queues: dict[int, Queue] = {}
        self.members: dict[Member, None] = {}

    @property
    def in_use(self) -> bool:
        """Whether the channel is declared or has queues or members."""
        return self.is_declared or bool(self.queues) or bool(self.members)

    def join(self, member: Member) -> bool:
        """Add a member (idempotent). Return False if the channel's client limit is reached."""
        limit = self.options.client_limit
        if member in self.members:
            return True
        if limit and len(self.members) >= limit:
            return False
        self.members[member] = None
        member.joined[self] = None
        self._members_changed()
        return True

    def leave(self, member: Member) -> bool:
        """Remove a member. Return False if the client was not a member."""
        if member not in self.members:
            return False
        del self.members[member]
        member.joined.pop(self, None)
        self._members_changed()
        return True

    def update_window(self) -> None:
        """Recompute each queue's window after a member regains capacity."""
        for queue in self.queues.values():
            queue.peers[0].update_window()

    def _members_changed(self) -> None:
        for queue in list(self.queues.values()):
            queue.update_subscription()
