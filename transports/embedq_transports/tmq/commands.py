"""TMQ commands: join and leave channels, and create, update and remove channels and queues."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from embedq.errors import (
    EmbedqError,
    LimitExceeded,
    NotAllowed,
    QueueFull,
    QueueNotFound,
    StoreFull,
    UsageError,
)
from embedq_transports.tmq.frames import Content, Frame
from embedq_transports.tmq.mapping import channel_name, queue_name
from embedq_transports.tmq.metadata import make_entry
from embedq_transports.tmq.options import QueueConfig, merge_options, resolve_queue_config
from embedq_transports.tmq.payloads import Command, QueueOptions, QueueStatus
from embedq_transports.tmq.registry import Registry, interest
from embedq_transports.tmq.subscriptions import Channel, Member, Queue

Respond = Callable[[int], object]
_MANAGE: Final = "manage"


def error_status(error: EmbedqError) -> int:
    """Return the TMQ status code for an error."""
    if isinstance(error, QueueNotFound):
        return Content.NOT_FOUND
    if isinstance(error, NotAllowed):
        return Content.UNAUTHORIZED
    if isinstance(error, QueueFull | StoreFull | LimitExceeded):
        return Content.LIMIT_EXCEEDED
    return Content.BAD_REQUEST if isinstance(error, UsageError) else Content.FAILED


class CommandRunner:
    """Executes one command and calls `respond` exactly once with its status."""

    def __init__(
        self, registry: Registry, client: Member, command: Command, respond: Respond
    ) -> None:
        self._registry = registry
        self._client = client
        self._command = command
        self._respond = respond

    def run(self) -> None:
        """Refresh the registry, then execute the command."""
        name = channel_name(self._command.channel)
        is_join = self._command.content is Content.JOIN and self._client.may("consume", None)

        if self._command.content is Content.LEAVE:
            self._execute()
        else:
            joining = interest(name) if name and is_join else None
            self._registry.refresh(self._on_success(self._execute), joining)

    def _on_success(self, then: Callable[[], object]) -> Callable[[EmbedqError | None], object]:
        """Return a callback that calls `then`, or responds with the status of an error."""
        return lambda error: then() if error is None else self._respond(error_status(error))

    def _execute(self) -> None:
        match self._command.content:
            case Content.JOIN:
                self._respond(self._join())
            case Content.LEAVE:
                self._respond(self._leave())
            case Content.CREATE_CHANNEL:
                self._create_channel()
            case Content.REMOVE_CHANNEL:
                self._remove_channel()
            case Content.CREATE_QUEUE:
                self._create_queue()
            case _:
                self._update_or_remove_queue()

    def _join(self) -> int:
        if not self._registry.is_online(self._client):
            return Content.FAILED  # A disconnected client would never leave the channel.
        if not self._client.may("consume", None):
            return Content.UNAUTHORIZED
        registry = self._registry
        channel = registry.channel(self._command.channel)
        if channel is None and registry.config.create:
            name = channel_name(self._command.channel)
            channel = None if name is None else registry.ensure_channel(name)
        if channel is None:
            return Content.NOT_FOUND
        if self._client not in channel.members and not self._client.may_join(channel):
            registry.prune(channel)
            return Content.LIMIT_EXCEEDED
        if not channel.join(self._client):
            return Content.LIMIT_EXCEEDED
        return Content.OK

    def _leave(self) -> int:
        channel = self._registry.channel(self._command.channel)
        if channel is None or not channel.leave(self._client):
            return Content.NOT_FOUND
        self._registry.prune(channel)
        return Content.OK

    def _may_manage(self, queue: str | None = None) -> bool:
        return self._client.may(_MANAGE, queue)

    def _create_channel(self) -> None:
        name = channel_name(self._command.channel)
        if not self._may_manage():
            self._respond(Content.UNAUTHORIZED)
        elif name is None:
            self._respond(Content.BAD_REQUEST)
        elif (existing := self._registry.channel(self._command.channel)) is not None and (
            existing.is_declared or existing.queues
        ):
            self._respond(Content.DUPLICATE)
        else:
            entry = make_entry(name, None, self._command.options)
            self._registry.persist(entry, self._on_success(partial(self._channel_written, name)))

    def _channel_written(self, name: str) -> None:
        channel = self._registry.ensure_channel(name)
        if channel is not None:
            channel.is_declared = True
            channel.options = self._command.options
            for queue in channel.queues.values():
                queue.set_options(queue.options)
        self._respond(Content.OK)

    def _remove_channel(self) -> None:
        channel = self._registry.channel(self._command.channel)
        if not self._may_manage():
            self._respond(Content.UNAUTHORIZED)
        elif channel is None:
            self._respond(Content.NOT_FOUND)
        else:
            self._remove(list(channel.queues.values()), channel)

    def _create_queue(self) -> None:
        name = channel_name(self._command.channel)
        content_type = self._command.queue or 0
        if name is None:
            self._respond(Content.BAD_REQUEST)
            return
        channel = self._registry.channel(self._command.channel)
        name = name if channel is None else channel.name
        if not self._may_manage(queue_name(name, content_type)):
            self._respond(Content.UNAUTHORIZED)
        elif channel is not None and content_type in channel.queues:
            self._respond(Content.DUPLICATE)
        elif (
            channel is not None and (status := _check_new_queue(channel, content_type)) is not None
        ):
            self._respond(status)
        else:
            self._configure_queue(name, content_type, self._command.options, None)

    def _update_or_remove_queue(self) -> None:
        queue = self._registry.queue(self._command.channel, self._command.queue or 0)
        if queue is None:
            self._respond(Content.NOT_FOUND)
        elif not self._may_manage(queue.name):
            self._respond(Content.UNAUTHORIZED)
        elif self._command.content is Content.UPDATE_QUEUE:
            options = merge_options((self._command.options, queue.options))
            self._configure_queue(queue.channel.name, queue.content_type, options, queue)
        else:
            self._remove([queue], None)

    def _configure_queue(
        self, channel: str, content_type: int, options: QueueOptions, queue: Queue | None
    ) -> None:
        """Apply the options to the broker queue, persist them, then respond."""
        registry = self._registry
        existing = registry.channel(self._command.channel)
        layers = (
            options,
            *([] if existing is None else [existing.options]),
            registry.config.options,
        )
        config = resolve_queue_config(layers, registry.config.deliveries)
        previous = None if queue is None else queue.config
        name = queue_name(channel, content_type) if queue is None else queue.name
        admin = registry.site.broker.admin

        def configure() -> None:
            admin.declare(name, _broker_settings(config, previous))
            is_paused = config.status is QueueStatus.PAUSED
            if is_paused or (previous is not None and previous.status is QueueStatus.PAUSED):
                admin.pause(name, paused=is_paused)
            if config.status is QueueStatus.STOPPED:
                admin.purge(name)

        def on_written() -> None:
            parent = registry.ensure_channel(channel)
            if parent is not None:
                registry.ensure_queue(parent, content_type).set_options(options)
            self._respond(Content.OK)

        def on_configured() -> None:
            entry = make_entry(channel, content_type, options)
            registry.persist(entry, self._on_success(on_written))

        registry.site.broker.call(configure, self._on_success(on_configured))

    def _remove(self, queues: Sequence[Queue], channel: Channel | None) -> None:
        """Remove the queues in turn, then `channel` if one is given."""
        if queues:
            queue, *rest = queues
            self._remove_one(queue, lambda: self._remove(rest, channel))
        elif channel is None:
            self._respond(Content.OK)
        else:
            self._channel_removed(channel)

    def _remove_one(self, queue: Queue, callback: Callable[[], object]) -> None:
        registry, admin = self._registry, self._registry.site.broker.admin

        def on_written() -> None:
            registry.remove_queue(queue)
            callback()

        def on_purged() -> None:
            entry = make_entry(
                queue.channel.name, queue.content_type, QueueOptions(), removed=True
            )
            registry.persist(entry, self._on_success(on_written))

        def purge() -> None:
            admin.purge(queue.name)

        registry.site.broker.call(purge, self._on_success(on_purged))

    def _channel_removed(self, channel: Channel) -> None:
        def on_written() -> None:
            channel.is_declared = False
            channel.options = QueueOptions()
            for member in list(channel.members):
                channel.leave(member)
            self._registry.prune(channel)
            self._respond(Content.OK)

        tombstone = make_entry(channel.name, None, QueueOptions(), removed=True)
        self._registry.persist(tombstone, self._on_success(on_written))


def _broker_settings(config: QueueConfig, previous: QueueConfig | None) -> dict[str, object]:
    """Return the broker queue settings that implement the options."""
    if config.max_messages:
        return {"max_length": config.max_messages, "when_full": "reject"}
    return {"max_length": None} if previous is not None and previous.max_messages else {}


def _check_new_queue(channel: Channel, content_type: int) -> int | None:
    """Return an error status if the channel's options forbid this new queue."""
    options = channel.options
    if options.allowed_queues and content_type not in options.allowed_queues:
        return Content.UNAUTHORIZED
    limit = options.queue_limit or 0
    if options.allow_multiple_queues is False:
        limit = 1
    return Content.LIMIT_EXCEEDED if limit and len(channel.queues) >= limit else None


def create_queue(
    registry: Registry, client: Member, push: Frame, callback: Callable[[Queue | int], object]
) -> None:
    """Create the queue that a push names, and pass it or an error status to `callback`."""
    name = channel_name(push.target)
    if name is None:
        callback(Content.NOT_FOUND)
        return
    existing = registry.channel(push.target)
    name = name if existing is None else existing.name
    content_type = push.content_type
    if not client.may("put", queue_name(name, content_type)):
        callback(Content.UNAUTHORIZED)
    elif existing is not None and (status := _check_new_queue(existing, content_type)) is not None:
        callback(status)
    elif (channel := registry.ensure_channel(name)) is None:
        callback(Content.NOT_FOUND)
    elif not registry.was_removed(channel, content_type):
        callback(registry.ensure_queue(channel, content_type))
    else:

        def on_written(error: EmbedqError | None) -> None:
            if error is None:
                callback(registry.ensure_queue(channel, content_type))
            else:
                callback(error_status(error))

        registry.persist(make_entry(name, content_type, QueueOptions()), on_written)
