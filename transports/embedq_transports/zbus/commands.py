"""zbus command dispatch, and the `pub`, `create`, `remove` and `query` commands."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

import msgspec

from embedq.errors import EmbedqError, GroupNotFound, QueueNotFound
from embedq.limits import LIMITS
from embedq.message import Receipt
from embedq.names import from_wire
from embedq.net import Access
from embedq_transports.metadata_log import Callback
from embedq_transports.zbus.codec.message import LONG_MAX
from embedq_transports.zbus.codec.responses import json_response, text_response
from embedq_transports.zbus.context import (
    Client,
    RequestContext,
    channel_not_found,
    queue_not_found,
)
from embedq_transports.zbus.filters import Filter
from embedq_transports.zbus.mapping import WIRE_ID, client_name, to_draft
from embedq_transports.zbus.metadata import METADATA_QUEUE
from embedq_transports.zbus.offsets import END, Seek, stored_position
from embedq_transports.zbus.registry import (
    DELETE_ON_EXIT,
    ChannelState,
    QueueState,
    Registry,
    Subscriber,
)
from embedq_transports.zbus.rpc import RpcHandler
from embedq_transports.zbus.subscriptions import Subscriptions, TakeCommand, notify_removed

if TYPE_CHECKING:
    from embedq.net import Admin, QueueStats

#: The original server's error texts for a missing `mq` header.
_MISSING_MQ: Final = {
    "bind": "bind command, missing mq field",
    "create": "create command, missing mq field",
    "pub": "pub command, missing mq field",
    "remove": "remove command, missing mq field",
}

#: Commands that read or change the settings, which another process may have changed.
_NEEDS_SETTINGS: Final = frozenset({"bind", "create", "query", "remove"})
_EXIT_RECHECK_S: Final = 1.0

MEMORY, DISK, DB = "memory", "disk", "db"


class CommandHandler:
    """Executes one connection's commands."""

    def __init__(self, session: Client, registry: Registry) -> None:
        self._session = session
        self._registry = registry
        self.subscriptions = Subscriptions(session, registry)
        self.rpc = RpcHandler(session, registry)
        registry.reply_targets[session.source] = self.rpc.deliver_reply

    def close(self) -> None:
        """Unregister the connection and end its subscriptions."""
        self._registry.reply_targets.pop(self._session.source, None)
        for queue, groups in self.subscriptions.close().items():
            self._auto_delete(queue, groups)

    def _auto_delete(self, queue: str, groups: list[str]) -> None:
        """Remove a delete-on-exit queue or its channels, unless any process has a subscriber."""
        site, registry = self._session.connection.site, self._registry

        def on_refreshed(error: EmbedqError | None) -> None:
            state = registry.find_queue(queue)
            if state is None or site.is_draining:
                return
            whole = state.mask & DELETE_ON_EXIT and not registry.has_subscribers(queue)
            if whole and error is None and not registry.remote_filters(queue, None):
                self._remove_queue(site.broker, queue)
                return
            for group in groups:
                channel = state.channels.get(group)
                if channel is None or channel.subscribers:
                    continue
                is_temporary = channel.mask & DELETE_ON_EXIT
                if is_temporary and error is None and not registry.remote_filters(queue, group):
                    self._remove_channel(site.broker, queue, group)
                elif whole or is_temporary:  # The other process may exit without removing it.
                    if channel.exit_timer is not None:
                        channel.exit_timer.cancel()
                    again = partial(self._auto_delete, queue, [group])
                    channel.exit_timer = site.later(_EXIT_RECHECK_S, again)

        if not site.is_draining:
            registry.metadata.refresh(site, on_refreshed)

    def _refresh(self, request: RequestContext, removed: str | None = None) -> None:
        """Read the current settings, then execute the request again.

        The queue `removed` is restored if the application has given it a consumer group since.
        """
        session = self._session
        request.block()
        request.is_refreshed = True

        resume = request.on_success(lambda _: session.run(request))

        def on_refreshed(error: EmbedqError | None) -> None:
            if error is None and removed is not None:
                self._registry.restore_if_consumed(connection, removed, resume)
            else:
                resume(error)

        connection = session.connection
        self._registry.metadata.refresh(
            connection.site, partial(connection.pass_result, on_refreshed)
        )

    @property
    def _broker(self) -> Access:
        return self._session.connection.broker

    def run(self, request: RequestContext) -> None:
        """Dispatch on `cmd`. Raises BadInteger, BadFilter or EmbedqError."""
        command = request.message.text("cmd")
        if command is None:
            if self._session.config.monitor and not self._session.is_websocket:
                self._monitor(request)
            else:
                self.rpc.call(request)
            return
        self.rpc.forget_queues()
        handler = self._HANDLERS.get(command.lower())
        if handler is None:
            request.reply(404, f"Command({command}) Not Found")
        elif command.lower() in _NEEDS_SETTINGS and not request.is_refreshed:
            self._refresh(request)
        else:
            handler(self, request)

    def _mq(self, request: RequestContext, command: str = "") -> str | None:
        """Return the `mq` header, or send an error and return None if it cannot be used."""
        mq = request.message.text("mq")
        if mq is None:
            request.reply(400, _MISSING_MQ.get(command, "Missing mq field"))
        elif command in ("create", "remove") and _queue(mq) == METADATA_QUEUE:
            request.reply(403, f"MQ({mq}) is reserved by the server; use another name")
            return None
        elif command not in ("create", "remove") and _queue(mq) in self._registry.removed:
            if request.is_refreshed:
                request.fail(QueueNotFound(mq))
            else:
                self._refresh(request, _queue(mq))  # It may have been created again.
            return None
        return mq

    def _bind(self, request: RequestContext) -> None:
        mq = self._mq(request, "bind")
        if mq is not None:
            self.rpc.bind(request, mq)

    def _route(self, request: RequestContext) -> None:
        self.rpc.route(request)

    def _settle(self, request: RequestContext) -> None:
        self.subscriptions.settle(request)

    def _ping(self, request: RequestContext) -> None:
        """Respond over HTTP, or if the ping has an id. The original server never responds."""
        silent = self._session.is_websocket and request.message.text("id") is None
        request.complete(None if silent else json_response(None, request.wire_id))

    def _pub(self, request: RequestContext) -> None:
        mq = self._mq(request, "pub")
        if mq is None:
            return
        session, queue = self._session, _queue(mq)
        ack = request.message.flag("ack", default=True)
        hold = None if ack else self._registry.hold_credentials  # RPC clients send `ack: false`.
        draft = to_draft(request.message, request.wire_id, session.source, session.peer, hold)
        # `sub` waits for pending puts, so only an existing subscription can receive the message
        # before the response.
        may_echo = ack and bool(self.subscriptions)
        if may_echo:
            self.subscriptions.unconfirmed_ids[request.wire_id] += 1
        put = _PutCallback(
            session, self._registry, self.subscriptions, request, queue, mq, ack, may_echo
        )
        request.track_put(queue)
        # An HTTP client sends nothing more while it waits for the response.
        session.answers = ack and not session.is_websocket
        self._broker.put(queue, draft, put, create=False)

    def _create(self, request: RequestContext) -> None:
        mq = self._mq(request, "create")
        if mq is not None:
            CreateCommand(self._session, self._registry, request, mq).start()

    def _remove(self, request: RequestContext) -> None:
        mq = self._mq(request, "remove")
        if mq is None:
            return
        channel = request.message.text("channel")
        queue = _queue(mq)
        request.block()
        where = f"mq={mq}" if channel is None else f"mq={mq},channel={channel}"

        def on_removed(error: EmbedqError | None) -> None:
            if error is None or isinstance(error, QueueNotFound | GroupNotFound):
                request.reply(200, f"OK, REMOVE ({where})")  # Removal is idempotent.
            else:
                request.fail(error)

        if channel is None:
            self._remove_queue(self._broker, queue, on_removed)
        else:
            self._remove_channel(self._broker, queue, _queue(channel), on_removed)

    def _remove_channel(
        self, broker: Access, queue: str, group: str, callback: Callback = lambda _error: None
    ) -> None:
        """Remove a channel. Once started, the removal completes even if the client leaves."""
        session = self._session
        if not broker.may("manage", queue):
            broker.remove_group(queue, group, callback)  # Reports NotAllowed.
            return
        subscribers = self._registry.forget(queue, group)

        def removed(error: EmbedqError | None) -> None:
            if error is None or isinstance(error, QueueNotFound | GroupNotFound):
                notify_removed(subscribers)
                self._registry.persist(session.connection, queue, group, callback)
            else:
                session.connection.run_callback(lambda: callback(error))

        session.connection.site.broker.remove_group(queue, group, removed)

    def _remove_queue(
        self, broker: Access, queue: str, callback: Callback = lambda _error: None
    ) -> None:
        """Remove a queue's channels and messages, and hide it. The broker keeps the name.

        Permissions are checked on `broker`. Once started, the removal completes even if the client
        leaves.
        """
        session, admin = self._session, broker.admin
        registry, listener = self._registry, session.connection.site.broker
        subscribers: list[Subscriber] = []

        def on_result(groups: list[str] | EmbedqError) -> None:
            if isinstance(groups, EmbedqError):
                callback(groups)
                return
            subscribers.extend(registry.forget(queue))
            remove_next(groups)

        def remove_next(groups: list[str], _error: EmbedqError | None = None) -> None:
            if groups:
                listener.remove_group(queue, groups[0], partial(remove_next, groups[1:]))
            else:
                notify_removed(subscribers)
                listener.call(lambda: admin.purge(queue), purged)

        def purged(count: int | EmbedqError) -> None:
            if isinstance(count, EmbedqError):
                session.connection.run_callback(lambda: callback(count))
            else:
                registry.persist(session.connection, queue, None, callback)

        def names() -> list[str]:
            return [each.name for each in admin.queue_stats(queue).groups]

        broker.call(names, on_result, right="manage", queue=queue)

    def _channel(self, request: RequestContext) -> tuple[str, str] | None:
        """Return the `mq` and `channel` headers, or send an error and return None."""
        mq = self._mq(request)
        if mq is None:
            return None
        channel = request.message.text("channel")
        if channel is None:
            request.reply(400, "Missing channel field")
            return None
        return mq, channel

    def _sub(self, request: RequestContext) -> None:
        names = self._channel(request)
        if names is not None:
            self.subscriptions.subscribe(request, *names)

    def _take(self, request: RequestContext) -> None:
        names = self._channel(request)
        if names is None:
            return
        window = request.message.number("window")
        if window is not None and window <= 0:
            request.reply(400, f"window must be positive, got {window}")
            return
        TakeCommand(
            self._session,
            self._registry,
            self.subscriptions,
            request,
            *names,
            limit=1 if window is None else window,
        ).start()

    def _monitor(self, request: RequestContext) -> None:
        """Serve the paths of the original server's monitor port."""
        path, _, query = (request.message.url or "").partition("?")
        mq = dict(each.partition("=")[::2] for each in query.split("&")).get("mq")
        if path == "/":
            self._describe(request, None)
        elif path == "/info" and mq is not None:
            self._describe(request, mq)
        else:
            request.reply(400, "cmd key required")

    def _query(self, request: RequestContext) -> None:
        mq = request.message.text("mq")
        if mq is None or self._mq(request, "query") is not None:
            self._describe(request, mq, request.message.text("channel"))

    def _describe(
        self, request: RequestContext, mq: str | None, channel: str | None = None
    ) -> None:
        """Respond with a description of all queues, one queue, or one channel."""
        registry, broker, admin = self._registry, self._broker, self._broker.admin
        request.block()
        positions: dict[tuple[str, str], int] = {}

        def on_result(stats: list[QueueStats] | EmbedqError) -> None:
            if isinstance(stats, QueueNotFound) and mq is not None:
                stats = []
            if isinstance(stats, EmbedqError):
                request.fail(stats)
                return
            visible = [
                _describe_queue(each, registry, positions)
                for each in stats
                if each.name not in registry.removed and _may_query(broker, each.name)
            ]
            if mq is None:
                request.complete(json_response(visible, request.wire_id))
            elif not visible:
                request.reply(404, queue_not_found(mq))
            elif channel is None:
                request.complete(json_response(visible[0], request.wire_id))
            else:
                channels = [each for each in visible[0]["channels"] if each["name"] == channel]
                response = text_response(404, channel_not_found(channel), request.wire_id)
                request.complete(
                    json_response(channels[0], request.wire_id) if channels else response
                )

        def read_stats() -> list[QueueStats]:
            names = admin.queues() if mq is None else [_queue(mq)]
            stats = [admin.queue_stats(name) for name in names]
            keys = [(queue.name, group.name) for queue in stats for group in queue.groups]
            positions.update({key: stored_position(admin, *key) for key in keys})
            return stats

        broker.call(read_stats, on_result)

    #: Unbound methods, because bound methods would create a reference cycle.
    _HANDLERS: ClassVar[dict[str, Callable[[CommandHandler, RequestContext], None]]] = {
        "create": _create,
        "pub": _pub,
        "sub": _sub,
        "take": _take,
        "query": _query,
        "remove": _remove,
        "bind": _bind,
        "route": _route,
        "ping": _ping,
        "ack": _settle,
        "nack": _settle,
        "reject": _settle,
    }


@dataclass(eq=False, repr=False, slots=True)
class _PutCallback:
    """The completion callback of a `pub`. Cheaper than a closure when thousands are pending."""

    _session: Client
    _registry: Registry
    _subscriptions: Subscriptions
    _request: RequestContext
    _queue: str
    _mq: str
    _ack: bool
    _may_echo: bool

    def __call__(self, result: Receipt | EmbedqError) -> None:
        session, request = self._session, self._request
        if isinstance(result, EmbedqError):
            request.fail(result)
        else:
            self._registry.queue(self._queue).last_pub_ms = session.connection.broker.now_ms()
            request.reply(200, f"OK, PUB (mq={self._mq})", ack=self._ack, receipt=result)
        if self._may_echo:
            self._subscriptions.put_confirmed(request.wire_id)


def _may_query(broker: Access, queue: str) -> bool:
    return any(broker.may(right, queue) for right in ("put", "consume", "manage"))


def _queue(name: str) -> str:
    """Convert a client's queue or channel name to a broker name."""
    return _cached_name(name) if len(name) <= LIMITS.name_bytes else _convert_name(name)


def _convert_name(name: str) -> str:
    return from_wire(name.encode("utf-8", "surrogatepass"))


_cached_name: Final = lru_cache(512)(_convert_name)


class CreateCommand:
    """Executes one `create`. Every queue type is durable."""

    def __init__(
        self, session: Client, registry: Registry, request: RequestContext, mq: str
    ) -> None:
        message = request.message
        self._session = session
        self._registry = registry
        self._request = request
        self._creator = session.connection.queue_creator
        self._mq = mq
        self._channel = message.text("channel")
        self._type = message.text("mqtype")
        self._queue = from_wire(mq.encode())
        existing = registry.find_queue(self._queue)
        self._existing_type = None if existing is None else existing.type
        self._group = None if self._channel is None else from_wire(self._channel.encode())
        self._mask = message.number("mqmask")
        self._channel_mask = message.number("channelmask")
        self._offset = message.number("offset", LONG_MAX)
        filter_text = message.text("filter")
        self._filter = None if filter_text is None else Filter(filter_text)
        self._is_new_channel = False
        self._checksum = message.text("checksum")

    def start(self) -> None:
        """Create the queue and channel if they are missing, and apply their settings."""
        request, broker = self._request, self._session.connection.broker
        if self._type not in (None, MEMORY, DISK, DB):
            request.reply(500, f"mqType({self._type}) Not Support")
            return
        request.block()
        admin = broker.admin
        was_removed = self._queue in self._registry.removed
        broker.call(
            lambda: self._declare(admin, was_removed=was_removed),
            request.on_success(self._on_declared),
            right="manage",
            queue=self._queue,
        )

    def _declare(self, admin: Admin, *, was_removed: bool) -> tuple[bool, bool]:
        """Run on a worker thread. Return (the queue is new, the checksum matches)."""
        is_new = was_removed or self._queue not in admin.queues()
        if is_new:
            policy = self._creator.declare_defaults(self._queue, self._settings()).policy
            if self._type in (DISK, DB) and policy.when_full == "drop_oldest":
                # Stored data: a removed `memory` queue of an earlier release has kept its bound.
                admin.declare(self._queue, {"max_length": None})
        if self._offset is not None and self._offset >= 0 and self._checksum is not None:
            found = admin.peek(self._queue, 1, self._offset - 1)
            if found and (found[0].seq != self._offset or not _has_id(found[0], self._checksum)):
                return is_new, False
        if self._group is not None:
            groups = admin.info(self._queue).groups
            self._is_new_channel = all(each.name != self._group for each in groups)
            is_first = not any(each.is_declared for each in groups)
            admin.group(self._queue, self._group, self._start(is_first=is_first))
        return is_new, True

    def _settings(self) -> dict[str, Any]:
        """Return the settings of a new queue."""
        limit = self._session.config.memory
        if self._type in (None, MEMORY) and limit is not None:
            return {"max_length": limit, "when_full": "drop_oldest"}
        return {}

    def _start(self, *, is_first: bool) -> str:
        """Return the start position of a new channel."""
        if self._offset is not None:
            return "end" if self._offset == END else "beginning"
        is_durable = {self._type, self._existing_type} & {DISK, DB}
        return "beginning" if is_durable or is_first else "end"

    def _on_declared(self, result: tuple[bool, bool]) -> None:
        request, registry = self._request, self._registry
        is_new, checksum_matches = result
        registry.removed.discard(self._queue)
        state = registry.queue(self._queue)
        if is_new:
            state.type = self._type or MEMORY
            state.consumed = 0
            state.creator = self._session.peer
            state.created_ms = self._session.connection.broker.now_ms()
        if self._mask is not None:
            state.mask = self._mask

        @request.on_success
        def on_persisted(_: None) -> None:
            if not checksum_matches:
                text = (
                    f"no message with id {self._checksum} is stored at offset {self._offset}; "
                    "check both, and set retain on the queue to keep consumed messages"
                )
                request.reply(400, text)
            elif self._group is None:
                request.reply(200, f"OK, CREATE (mq={self._mq})")
            else:
                self._set_channel(self._group)

        registry.persist(self._session.connection, self._queue, None, on_persisted)

    def _set_channel(self, group: str) -> None:
        registry, connection = self._registry, self._session.connection
        channel = registry.channel(self._queue, group)
        if self._channel_mask is not None:
            channel.mask = self._channel_mask
        if self._filter is not None:
            channel.filter = self._filter

        def on_persisted(error: EmbedqError | None) -> None:
            if error is not None or self._offset is None:
                self._finish(error)
                return
            connection.site.network.names.forget(self._queue, group)  # It may be a new group.
            Seek(
                connection.site.broker,
                registry,
                self._queue,
                group,
                offset=self._offset,
                is_new=self._is_new_channel,
                callback=lambda result: connection.run_callback(lambda: self._finish(result)),
            ).start()

        registry.persist(connection, self._queue, group, on_persisted)

    def _finish(self, error: EmbedqError | None) -> None:
        if error is None:
            self._request.reply(200, f"OK, CREATE (mq={self._mq},channel={self._channel})")
        else:
            self._request.fail(error)


def _has_id(row: Any, checksum: str) -> bool:  # noqa: ANN401  # storage types are private
    """Return whether a stored message has the given publisher id."""
    headers = msgspec.msgpack.decode(row.headers) if row.headers else {}
    return bool(headers.get(WIRE_ID) == checksum)


def _describe_queue(
    stats: QueueStats, registry: Registry, positions: dict[tuple[str, str], int]
) -> dict[str, Any]:
    """Describe a queue with the fields of both the 2018 and the 2020 server."""
    state = registry.find_queue(stats.name) or QueueState()
    channels = [
        _describe_channel(
            each.name,
            state.channels.get(each.name) or ChannelState(),
            positions[stats.name, each.name],
        )
        for each in stats.groups
    ]
    subscribed = [each.last_sub_ms for each in state.channels.values() if each.last_sub_ms]
    return {
        "name": client_name(stats.name),
        "type": state.type or (DISK if stats.max_length is None else MEMORY),
        "mask": state.mask,
        "size": stats.stored,
        "messageDepth": stats.stored,
        "channels": channels,
        "channelList": channels,
        "consumerCount": sum(1 for _ in state.subscribers()),
        "creator": state.creator,
        "createdAt": state.created_ms,
        "lastPubTime": state.last_pub_ms,
        "lastSubTime": max(subscribed, default=None),
    }


def _describe_channel(name: str, state: ChannelState, position: int) -> dict[str, Any]:
    return {
        "name": client_name(name),
        "mask": state.mask,
        "filter": state.filter.text or None,
        "offset": max(position, state.position),
        "lastSubTime": state.last_sub_ms,
        "subscriptions": [_describe_subscriber(each) for each in state.subscribers],
    }


def _describe_subscriber(subscriber: Subscriber) -> dict[str, Any]:
    subscription = subscriber.subscription
    return {
        "mq": subscriber.mq,
        "channel": subscriber.channel,
        "clientId": subscriber.session.source,
        "clientAddress": subscriber.session.peer,
        "filters": [subscriber.filter.text] if subscriber.filter.text else [],
        "window": None if subscription is None else subscription.credit,
    }
