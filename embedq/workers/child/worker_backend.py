"""The connection from a worker process to the host, and the group that the worker consumes."""

from __future__ import annotations

from typing import cast

from embedq.broker.producer_admin.queues import GroupInfo, QueueInfo
from embedq.errors import GroupNotFound, QueueNotFound
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.handles import RemoteGroup, RemoteQueue
from embedq.ipc.client.rebinding import lost_names
from embedq.ipc.keys import client_keys
from embedq.limits import raised_only
from embedq.workers.child.worker_config import WorkerConfig
from embedq.workers.consumer.groups import KnownGroup, is_lost, restore_group
from embedq.workers.consumer.registry import Consumers
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.pools.worker_status import (
    NotificationSender,
    WorkerEvents,
)


class WorkerBackend(RemoteEngine):
    """A worker's connection to the host. It sends its events to the application."""

    def __init__(
        self, config: WorkerConfig, consumers: Consumers, sender: NotificationSender
    ) -> None:
        super().__init__(
            config.path,
            keys=None if config.key_file is None else client_keys(config.key_file),
            name=config.session_name or config.name,
            session=config.session,
            supervisor=config.parent_session,
            known=config.known_ids,
            host_timeout=None,
            limits=raised_only(consumers.limits),  # the host enforces lowered limits
        )
        self.declarations = config.declarations or self.declarations
        self.redact = consumers.redact()
        self.events = WorkerEvents(sender)
        self.events.hide = self.redact

    def announce(self) -> None:
        """Do nothing: the application emits the startup events."""


def open_group(backend: RemoteEngine, spec: ConsumerSpec, known: KnownGroup | None) -> RemoteGroup:
    """Return the consumer's group, and restore it if it was lost before this worker began."""
    if known is None:
        return backend.group(backend.declare(spec.queue, {}), spec.group)
    inherited = RemoteQueue(QueueInfo(known.queue_id, spec.queue, known.policy, False, ()))
    try:
        queue = backend.existing_queue(spec.queue)
    except QueueNotFound:
        queue = inherited
    group = next((each for each in queue.groups if each.id == known.id), None)
    if backend.replaced_after is not None:  # the id can belong to another group
        inherited.add_group(GroupInfo(known.id, spec.group))
        lost = lost_names(backend.admin, {spec.queue: inherited}, backend.replaced_after)
        backend.declarations.repeat(backend.admin, lost)
        return backend.group(backend.declare(spec.queue, {}), spec.group, "beginning")
    if group is None:
        group = RemoteGroup(GroupInfo(known.id, spec.group), queue)
        if any(each.name == spec.group for each in queue.groups):
            known = known._replace(queue_id=queue.id)  # already restored, so keep its settings
        try:  # only the error tells a lost group from a deleted one
            backend.wait_claim(group, 1, 0.0)
        except GroupNotFound as error:
            if is_lost(error):
                return cast("RemoteGroup", restore_group(backend, spec, known))
    return group  # if it was deleted, the first claim stops the consumer
