"""The store's cache of queues and groups."""

from __future__ import annotations

from embedq.errors import QueueNotFound
from embedq.storage.rows import GroupRow, QueueRow


class _Queues(dict[int, QueueRow]):
    def __missing__(self, queue: int) -> QueueRow:
        # An operation can be queued behind the deletion of its queue.
        raise QueueNotFound(f"the queue with id {queue} was deleted")


class Catalogue:
    """A copy of the queue and consumer group tables. An update only visits one queue."""

    def __init__(self, queues: list[QueueRow], groups: list[GroupRow]) -> None:
        self.queues = _Queues({row.id: row for row in queues})
        self.queues_by_name = {row.name: row for row in queues}
        self.groups = {row.id: row for row in groups}
        #: Groups by queue id and name.
        self.members: dict[int, dict[str, GroupRow]] = {row.id: {} for row in queues}
        #: Groups whose queue has retention.
        self.retained: set[int] = set()
        #: Groups that are alone in a queue without retention. Their acks delete the message.
        self.sole: set[int] = set()
        #: By queue id, a group that recently had unsettled messages. Only a hint; see `fanout`.
        self.lagging_group: dict[int, int] = {}
        for group in groups:
            self.members[group.queue][group.name] = group
        for queue in queues:
            self._classify(queue.id)

    def set_queue(self, row: QueueRow) -> None:
        """Add a queue, or apply a change of its policy."""
        self.queues[row.id] = self.queues_by_name[row.name] = row
        self.members.setdefault(row.id, {})
        self._classify(row.id)

    def remove_queue(self, queue: int) -> None:
        """Remove a queue and its groups, if it exists."""
        if queue in self.queues:
            del self.queues_by_name[self.queues.pop(queue).name]
            self.lagging_group.pop(queue, None)
            for group in self.members.pop(queue).values():
                self._forget(group)

    def find_group(self, queue: int, name: str) -> GroupRow | None:
        """Return the named group, or None. Raises QueueNotFound."""
        return self.members[self.queues[queue].id].get(name)

    def retain_ms(self, group: int) -> int:
        """Return the retention period of a group's queue, or 0."""
        row = self.groups.get(group)
        return (row and self.queues[row.queue].policy.retain_ms) or 0

    def add_group(self, row: GroupRow) -> None:
        """Add a group."""
        self.groups[row.id] = self.members[row.queue][row.name] = row
        self._classify(row.queue)

    def remove_group(self, group: int) -> None:
        """Remove a group, if it exists."""
        row = self.groups.get(group)
        if row is not None:
            self._forget(self.members[row.queue].pop(row.name))
            self._classify(row.queue)

    def _forget(self, group: GroupRow) -> None:
        del self.groups[group.id]
        self.retained.discard(group.id)
        self.sole.discard(group.id)

    def _classify(self, queue: int) -> None:
        ids = {group.id for group in self.members[queue].values()}
        self.retained -= ids
        self.sole -= ids
        if self.queues[queue].policy.retain_ms is not None:
            self.retained |= ids
        elif len(ids) == 1:
            self.sole |= ids
