"""The clients, channels and queues that the connections of a TMQ listener share."""

from __future__ import annotations

from collections.abc import Sequence

from embedq.net import Site
from embedq_transports.metadata_log import Callback, Interest, MetadataLog
from embedq_transports.tmq.correlation import PendingRequests
from embedq_transports.tmq.mapping import (
    METADATA_QUEUE,
    channel_key,
    channel_name,
    channel_target,
    generate_id,
    split_queue_name,
)
from embedq_transports.tmq.metadata import Entry
from embedq_transports.tmq.options import ListenerConfig
from embedq_transports.tmq.subscriptions import Channel, Member, Queue

_BY_NAME, _BY_TYPE = b"@name:", b"@type:"


class Registry:
    """A listener's clients and channels. Use it only on the event loop thread."""

    def __init__(self, site: Site, config: ListenerConfig) -> None:
        self.site = site
        self.config = config
        self.metadata = MetadataLog(METADATA_QUEUE, Entry, self._restore, self._interests)
        self.pending_requests = PendingRequests(site.now, config.response_timeout_s)
        self.channels: dict[str, Channel] = {}
        self._clients: dict[bytes, Member] = {}
        self._groups: dict[bytes, dict[Member, None]] = {}  # by "@name:…" and "@type:…"
        self._groups_of: dict[Member, Sequence[bytes]] = {}
        self._removed: set[tuple[str, int | None]] = set()
        #: The keys of the channels whose members have disconnected while the listener stops.
        self._left_during_stop: set[str] = set()
        self.metadata.load(site)
        site.when_draining(self._update_subscriptions)  # Other listeners continue the deliveries.

    def persist(self, entry: Entry, callback: Callback) -> None:
        """Write a metadata entry with the listener's permissions."""
        self.metadata.write(self.site.broker, entry, callback)

    def _interests(self) -> list[Interest]:
        return [interest(each.name) for each in self.channels.values() if each.members]

    def has_other_members(self, channel: Channel) -> bool:
        """Return whether the stop has disconnected a member, or another listener may have one."""
        remote = self.metadata.remote
        if remote is None or channel_key(channel.name) in self._left_during_stop:
            return True
        return interest(channel.name) in remote

    def _restore(self, queues: list[str], changed: list[Entry], _deleted: list[Entry]) -> None:
        self._removed -= {entry.key for entry in changed}
        self._removed |= {entry.key for entry in changed if entry.removed}
        self._add_queues(queues)
        for entry in changed:
            self._declare(entry)
        self._update_subscriptions()  # Retries after an error.

    def _update_subscriptions(self) -> None:
        for channel in self.channels.values():
            if channel.members:
                for queue in channel.queues.values():
                    queue.update_subscription()

    def _declare(self, entry: Entry) -> None:
        channel = self.ensure_channel(entry.channel)
        if channel is None:
            return
        if entry.queue is None:
            channel.is_declared = not entry.removed
            channel.options = entry.parse_options()
            for queue in channel.queues.values():
                queue.set_options(queue.options)
        elif not entry.removed:
            self.ensure_queue(channel, entry.queue).set_options(entry.parse_options())
        elif entry.queue in channel.queues:
            self.remove_queue(channel.queues[entry.queue])
        self.prune(channel)

    def channel(self, target: bytes) -> Channel | None:
        """Return an existing channel, or None."""
        name = channel_name(target)
        return None if name is None else self.channels.get(channel_key(name))

    def queue(self, target: bytes, content_type: int) -> Queue | None:
        """Return an existing queue, or None."""
        channel = self.channel(target)
        return None if channel is None else channel.queues.get(content_type)

    def ensure_channel(self, name: str) -> Channel | None:
        """Get or create a channel. Return None if the name is not valid in TMQ."""
        channel = self.channels.get(channel_key(name))
        if channel is None:
            target = channel_target(name)
            if target is None or channel_name(target) is None:
                return None
            channel = self.channels[channel_key(name)] = Channel(name, target)
        return channel

    def ensure_queue(self, channel: Channel, content_type: int, name: str = "") -> Queue:
        """Get or create a queue. `name` is the spelling of an existing broker queue."""
        queue = channel.queues.get(content_type)
        if queue is None:
            self._removed.discard((channel_key(channel.name), content_type))
            queue = Queue(
                self.site, channel, content_type, self.config, name, find_client=self.client
            )
            channel.queues[content_type] = queue
            queue.update_subscription()
        return queue

    def was_removed(self, channel: Channel, content_type: int) -> bool:
        """Return whether a client removed the queue. The broker still has its name."""
        return (channel_key(channel.name), content_type) in self._removed

    def remove_queue(self, queue: Queue) -> None:
        """Hide a queue from TMQ clients until it is created again."""
        queue.close()
        queue.channel.queues.pop(queue.content_type, None)
        self._removed.add((channel_key(queue.channel.name), queue.content_type))

    def prune(self, channel: Channel) -> None:
        """Drop a channel that is undeclared and has no queues or members."""
        if not channel.in_use:
            self.channels.pop(channel_key(channel.name), None)

    def refresh(self, callback: Callback, joining: Interest | None = None) -> None:
        """Discover the queues, options and members that this listener has not added itself."""
        self.metadata.refresh(self.site, callback, joining)

    def _add_queues(self, names: Sequence[str]) -> None:
        for name in names:
            parts = split_queue_name(name)
            if parts is None or (channel_key(parts[0]), parts[1]) in self._removed:
                continue
            channel = self.ensure_channel(parts[0])
            if channel is not None:
                self.ensure_queue(channel, parts[1], name)

    def client(self, client_id: bytes) -> Member | None:
        """Return a connected client, or None."""
        return self._clients.get(client_id)

    def clients(self, target: bytes) -> Sequence[Member]:
        """Return the clients that a target addresses: one id, or `@name:` or `@type:`."""
        if is_group(target):
            return list(self._groups.get(target, ()))
        client = self._clients.get(target)
        return () if client is None else (client,)

    def is_online(self, client: Member) -> bool:
        """Return whether the client is registered."""
        return client in self._groups_of

    def register(self, client: Member, name: bytes, kind: bytes) -> None:
        """Register a client under its id, name and type."""
        self._clients[client.client_id] = client
        groups = [prefix + text for prefix, text in ((_BY_NAME, name), (_BY_TYPE, kind)) if text]
        self._groups_of[client] = groups
        for group in groups:
            self._groups.setdefault(group, {})[client] = None

    def unregister(self, client: Member) -> None:
        """Unregister a client and remove it from all channels."""
        if self._clients.get(client.client_id) is client:
            del self._clients[client.client_id]
        for group in self._groups_of.pop(client, ()):
            members = self._groups[group]
            del members[client]
            if not members:
                del self._groups[group]
        self.pending_requests.forget_consumer(client)
        for channel in list(client.joined):
            if self.site.is_draining:
                self._left_during_stop.add(channel_key(channel.name))
            channel.leave(client)
            self.prune(channel)

    def new_id(self) -> bytes:
        """Generate a message id, or return b"" if id generation is disabled."""
        return generate_id() if self.config.generate_ids else b""


def interest(channel: str) -> Interest:
    """Return what other processes learn about the members of a channel."""
    return channel_key(channel), "", ""


def is_group(target: bytes) -> bool:
    """Return whether a target addresses clients by name or type."""
    return target.startswith((_BY_NAME, _BY_TYPE))
