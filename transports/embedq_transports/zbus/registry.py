"""The sessions, queues and channels that all zbus listeners of a broker share."""

from __future__ import annotations

import secrets
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

import msgspec

from embedq.limits import MIB
from embedq.names import from_wire
from embedq.net import Connection, Delivery, Subscription, Timer
from embedq_transports.metadata_log import Callback, Interest
from embedq_transports.zbus.codec.responses import Response
from embedq_transports.zbus.context import Client
from embedq_transports.zbus.filters import Filter
from embedq_transports.zbus.metadata import METADATA_QUEUE, Entry, ZbusMetadata

DELETE_ON_EXIT: Final = 1
EXCLUSIVE: Final = 2
#: The memory for the credentials of calls, and what each entry needs besides its headers.
_CREDENTIALS_BYTES, _ENTRY_BYTES = 32 * MIB, 256


class SubscriberOwner(Protocol):
    """The subscriptions of one connection, as other connections use them."""

    @property
    def is_full(self) -> bool:
        """Whether the connection has reached its limit of unacknowledged messages."""

    def push(self, subscriber: Subscriber, delivery: Delivery) -> None:
        """Send a message to one of the connection's subscribers."""

    def removed(self, subscriber: Subscriber) -> None:
        """End a subscription whose channel or queue was removed."""


class Subscriber:
    """A session's subscription to a channel."""

    def __init__(
        self, session: Client, owner: SubscriberOwner, mq: str, channel: str, tag_filter: Filter
    ) -> None:
        self.session = session
        self.owner = owner
        #: Names as sent by the client.
        self.mq = mq
        self.channel = channel
        self.filter = tag_filter
        #: Whether the client acknowledges messages explicitly.
        self.acknowledges = False
        self.subscription: Subscription | None = None

    @property
    def key(self) -> tuple[str, str]:
        """The broker's queue and group names."""
        return from_wire(self.mq.encode()), from_wire(self.channel.encode())

    def has_capacity(self) -> bool:
        """Return whether the subscriber can accept another message."""
        subscription = self.subscription
        if (
            subscription is None
            or not subscription.is_open
            or (self.acknowledges and self.owner.is_full)
        ):
            return False
        return subscription.credit is None or subscription.credit > 0


class ChannelState:
    """A channel's settings and subscribers."""

    def __init__(self) -> None:
        self.mask = 0
        self.filter = Filter("")
        #: The offset after the last delivery, whose ack may not be stored yet; 0 if unknown.
        self.position = 0
        self.last_sub_ms: int | None = None
        self.subscribers: list[Subscriber] = []
        #: Claimed messages that no subscriber in this process can accept now.
        self.parked: deque[Delivery] = deque()
        #: Whether a refresh that decides on the unmatched messages is running or scheduled.
        self.is_checking = False
        #: Repeats a delete-on-exit check that other processes have prevented.
        self.exit_timer: Timer | None = None


class QueueState:
    """The zbus settings of a broker queue. `type` is None unless zbus created the queue."""

    def __init__(self) -> None:
        self.type: str | None = None
        self.mask = 0
        self.creator = ""
        self.created_ms: int | None = None
        self.last_pub_ms: int | None = None
        self.channels: dict[str, ChannelState] = {}
        #: The offset after the newest message that any channel has consumed. None if unknown.
        self.consumed: int | None = None

    def advance(self, channel: ChannelState, position: int) -> None:
        """Record that a channel has consumed the messages before `position`."""
        if position > channel.position:
            channel.position = position
            if position > (self.consumed or 0):
                self.consumed = position

    def subscribers(self) -> Iterator[Subscriber]:
        """Iterate over the subscribers of all channels."""
        for channel in self.channels.values():
            yield from channel.subscribers


class Registry:
    """Sessions, queues and channels, by broker name. Use it only on the event loop thread."""

    def __init__(self) -> None:
        #: Delivers an RPC reply to a connected session, by the session's `source`.
        self.reply_targets: dict[str, Callable[[Response], bool]] = {}
        #: Broker queues that clients cannot see: removed queues and the metadata log.
        self.removed: set[str] = {METADATA_QUEUE}
        self._queues: dict[str, QueueState] = {}
        #: Queue names by URL prefix, without outer slashes. Services bind on every connect.
        self.bindings: dict[str, str] = {}
        self.metadata = ZbusMetadata(METADATA_QUEUE, Entry, self._restore, self._interests)
        #: The credential headers of the newest RPC calls as JSON, by their messages' keys.
        self.credentials: OrderedDict[str, bytes] = OrderedDict()
        self._credentials_bytes = 0

    def hold_credentials(self, headers: dict[str, Any]) -> str:
        """Keep a call's credentials in memory, evicting the oldest, and return their key."""
        key, data = secrets.token_hex(16), msgspec.json.encode(headers)
        self.credentials[key] = data
        self._credentials_bytes += len(data) + _ENTRY_BYTES
        while self._credentials_bytes > _CREDENTIALS_BYTES:
            self._credentials_bytes -= len(self.credentials.popitem(last=False)[1]) + _ENTRY_BYTES
        return key

    def _interests(self) -> Iterator[Interest]:
        for state in self._queues.values():
            yield from ((*each.key, each.filter.text) for each in state.subscribers())

    def _restore(self, _queues: list[str], changed: list[Entry], deleted: list[Entry]) -> None:
        for entry in [Entry(*each.key) for each in deleted if each.channel] + changed:
            if entry.removed:
                for subscriber in self.forget(entry.queue):
                    subscriber.owner.removed(subscriber)
            elif entry.channel is None:
                self.removed.discard(entry.queue)
                state = self.queue(entry.queue)
                state.type, state.mask = entry.type, entry.mask
                state.creator, state.created_ms = entry.creator, entry.created_ms
            else:
                channel = self.channel(entry.queue, entry.channel)
                channel.mask, channel.filter = entry.mask, Filter(entry.filter)

    def remote_filters(self, queue: str, group: str | None) -> list[Filter]:
        """Return the filters that other processes may have on a channel, or on any if None."""
        if self.metadata.remote is None:
            return [Filter("")]
        return [Filter(f) for q, g, f in self.metadata.remote if q == queue and group in (g, None)]

    def persist(
        self, connection: Connection, queue: str, group: str | None, callback: Callback
    ) -> None:
        """Persist the current state of a queue or channel, then call `callback`.

        The write uses the listener's permissions, because clients may not write to the log.
        """
        state = self._queues.get(queue)
        channel = None if state is None or group is None else state.channels.get(group)
        # An operation that overlapped a removal may have recreated the queue's state.
        if state is None or queue in self.removed or (group is not None and channel is None):
            entry = Entry(queue, group, removed=True)
        elif channel is not None:
            entry = Entry(queue, group, mask=channel.mask, filter=channel.filter.text)
        else:
            entry = Entry(
                queue,
                type=state.type,
                mask=state.mask,
                creator=state.creator,
                created_ms=state.created_ms,
            )
        self.metadata.write(
            connection.site.broker,
            entry,
            lambda error: connection.run_callback(lambda: callback(error)),
        )

    def restore_if_consumed(self, connection: Connection, queue: str, callback: Callback) -> None:
        """Let clients see a removed queue again if it has a group, of which removal left none."""

        def on_read(has_groups: object) -> None:
            if has_groups is True and self.metadata.is_removed(queue):
                self.removed.discard(queue)
                self.queue(queue)
                self.persist(connection, queue, None, callback)
            else:
                connection.run_callback(lambda: callback(None))

        broker = connection.site.broker
        broker.call(lambda: bool(broker.admin.info(queue).groups), on_read)

    def queue(self, queue: str) -> QueueState:
        """Get or create a queue's state."""
        state = self._queues.get(queue)
        if state is None:  # Avoid setdefault(): this runs for every put.
            state = self._queues[queue] = QueueState()
        return state

    def channel(self, queue: str, group: str) -> ChannelState:
        """Get or create a channel's state."""
        return self.queue(queue).channels.setdefault(group, ChannelState())

    def find_queue(self, queue: str) -> QueueState | None:
        """Return a queue's state, or None."""
        return self._queues.get(queue)

    def forget(self, queue: str, group: str | None = None) -> list[Subscriber]:
        """Remove a queue or one of its channels, and return the subscribers to notify."""
        if group is None:
            self.removed.add(queue)
            self.bindings = {url: name for url, name in self.bindings.items() if name != queue}
            state = self._queues.pop(queue, None)
            return [] if state is None else list(state.subscribers())
        state = self._queues.get(queue)
        channel = None if state is None else state.channels.pop(group, None)
        return [] if channel is None else list(channel.subscribers)

    def leave(self, subscriber: Subscriber) -> ChannelState | None:
        """Remove a subscriber. Return its channel, or None if the channel was removed."""
        queue, group = subscriber.key
        state = self._queues.get(queue)
        channel = None if state is None else state.channels.get(group)
        if channel is None or subscriber not in channel.subscribers:
            return None
        channel.subscribers.remove(subscriber)
        return channel

    def has_subscribers(self, queue: str) -> bool:
        """Return whether any channel of the queue has a subscriber."""
        state = self._queues.get(queue)
        return state is not None and any(True for _ in state.subscribers())
