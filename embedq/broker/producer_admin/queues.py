"""RPC methods for queues and their consumer groups."""

from __future__ import annotations

from typing import Any

import msgspec

from embedq.broker.core import Core, Progress
from embedq.broker.producer_admin.base import AdminBase, non_idempotent, recorded
from embedq.broker.queues import group_starts, queue_defaults
from embedq.broker.queues.deletion import delete_queue
from embedq.broker.queues.group_removal import remove_group
from embedq.broker.queues.offsets import group_position, seek_group
from embedq.broker.queues.registry import ensure_group, pause_queue
from embedq.broker.state import GroupUse, QueueState
from embedq.names import is_stream_queue
from embedq.policy import QueuePolicy


class GroupInfo(msgspec.Struct, frozen=True):
    """The id, name and use of a consumer group, or of a reader's offset group."""

    id: int
    name: str
    use: GroupUse = GroupUse.CONSUMED
    is_reader: bool = False

    @property
    def is_declared(self) -> bool:
        """Whether this is a consumer group that an application or client has asked for."""
        return not self.is_reader and self.use <= GroupUse.DECLARED


class QueueInfo(msgspec.Struct, frozen=True):
    """A snapshot of a queue's settings and groups."""

    id: int
    name: str
    policy: QueuePolicy
    paused: bool
    groups: tuple[GroupInfo, ...]
    own_settings: tuple[str, ...] = ()


class QueueAdmin(AdminBase):
    """Declares, inspects, pauses and deletes queues and groups."""

    @recorded
    def declare(self, queue: str, changes: dict[str, Any]) -> QueueInfo:
        """Create a queue if necessary and update the given `QueuePolicy` fields."""
        return _queue_info(self._engine, queue_defaults.declare(self._engine, queue, changes))

    @recorded
    def set_queue_defaults(self, changes: dict[str, int]) -> None:
        """Store defaults for new queues, and for existing ones without their own value."""
        queue_defaults.set_defaults(self._engine, changes)

    def info(self, queue: str) -> QueueInfo:
        """Return the settings and groups of an existing queue."""
        return _queue_info(self._engine, self._queue(queue))

    def queues(self) -> list[str]:
        """Return the names of all queues."""
        return [name for name in list(self._engine.queues) if not is_stream_queue(name)]

    def group(self, queue: str, name: str, start: str = "auto") -> GroupInfo:
        """Return a consumer group, creating it if necessary. See `Engine.group`."""
        found = ensure_group(self._engine, self._queue(queue), name, start)
        return GroupInfo(found.id, found.name)

    def declare_group(
        self, queue: str, name: str, start: str, use: GroupUse = GroupUse.DECLARED
    ) -> None:
        """Like `group`, without consuming."""
        group_starts.declare_group(self._engine, self._queue(queue), name, start, use)

    def imply_group(self, queue: str, name: str) -> None:
        """Create a declared consumer's group before a put, unless it exists or was removed."""
        group_starts.imply_group(self._engine, self._queue(queue), name, GroupUse.IMPLIED)

    @non_idempotent
    def delete_queue(self, queue: str, progress: Progress | None = None) -> int:
        """Delete a queue with its groups, messages and dead letters; return the message count."""
        return delete_queue(self._engine, self._queue(queue), progress)

    @recorded
    def pause(self, queue: str, *, paused: bool) -> None:
        """Pause or resume deliveries from a queue."""
        pause_queue(self._engine, self._queue(queue), paused=paused)

    @recorded
    def remove_group(self, queue: str, group: str) -> None:
        """Remove a group and delete the messages that only this group had not settled."""
        remove_group(self._engine, self._group(queue, group))

    @recorded
    def seek(self, queue: str, group: str, seq: int) -> None:
        """Move a consumer group back, so that it receives the stored messages from `seq` again.

        Their attempts restart at 1. Current leases, pending retries and dead letters are kept.
        Unsettled messages before `seq` are not skipped.
        """
        seek_group(self._engine, self._group(queue, group), seq)

    def position(self, queue: str, group: str) -> int:
        """Return the seq of a group's oldest unsettled message, or else the store's next seq."""
        return group_position(self._engine, self._group(queue, group))


def _queue_info(engine: Core, queue: QueueState) -> QueueInfo:
    groups = tuple(
        GroupInfo(each.id, each.name, each.use, each.hold_ms is not None)
        for each in list(queue.groups)
    )
    own = engine.queue_defaults.own_settings(queue.id, queue.policy)
    return QueueInfo(queue.id, queue.name, queue.policy, queue.paused, groups, own)
