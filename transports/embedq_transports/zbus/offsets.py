"""Reads and moves the position of a zbus channel. An offset is a broker sequence number."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Final

from embedq.errors import EmbedqError, InvalidOption
from embedq.net import Access, Delivery
from embedq_transports.metadata_log import Callback
from embedq_transports.zbus.registry import Registry

if TYPE_CHECKING:
    from embedq.net import Admin

#: The offset that means the end of the queue.
END: Final = -1
_SKIP_BATCH: Final = 256


def stored_position(admin: Admin, queue: str, group: str) -> int:
    """Return the offset of a group's oldest unsettled message, or 0 if unknown. This blocks."""
    try:
        return admin.position(queue, group)
    except EmbedqError:
        return 0  # The group was just removed.


@dataclass(eq=False, repr=False)
class Seek:
    """Moves a channel to an offset, then calls `callback`.

    `broker` is the listener's access, so the move completes even if the client disconnects.
    `is_new` tells whether the channel was created by the same command.
    """

    _broker: Access
    _registry: Registry
    _queue: str
    _group: str
    _: KW_ONLY
    offset: int
    is_new: bool
    callback: Callback

    def __post_init__(self) -> None:
        self._queue_state = self._registry.queue(self._queue)
        self._channel = self._registry.channel(self._queue, self._group)

    def start(self) -> None:
        """Start the move."""
        if self.is_new and self.offset <= 0:
            self.callback(None)  # The group was created at the beginning or the end.
        elif self.offset == END:
            self._broker.call(self._purge, self._on_purged)
        else:
            self._skip()

    def _purge(self) -> int:
        admin = self._broker.admin
        purged = admin.purge(self._queue, self._group)
        return stored_position(admin, self._queue, self._group) if purged else 0

    def _on_purged(self, position: int | EmbedqError) -> None:
        if isinstance(position, EmbedqError):
            self.callback(position)
        else:
            self._queue_state.advance(self._channel, position)
            self.callback(None)

    def _skip(self) -> None:
        """Acknowledge the ready messages before the offset.

        This also precedes a rewind: a take completes only after earlier acks are committed, and
        an ack that committed after the rewind would consume its message again.
        """
        limit = _SKIP_BATCH if self.offset > 0 else 1
        self._broker.take(self._queue, limit, self._on_claimed, group=self._group)

    def _on_claimed(self, result: list[Delivery] | EmbedqError) -> None:
        if isinstance(result, EmbedqError):
            self.callback(result)
            return
        for delivery in result:
            if delivery.seq < self.offset:
                self._queue_state.advance(self._channel, delivery.seq + 1)
                delivery.ack()
            else:
                delivery.release()
        if any(delivery.seq < self.offset for delivery in result):
            self._skip()
        else:
            self._channel.position = 0  # From here on, the stored position applies.
            self._broker.call(self._rewind, self.callback)

    def _rewind(self) -> None:
        """Replay the stored messages from the offset. Runs on a worker thread."""
        admin, queue, offset = self._broker.admin, self._queue, max(self.offset, 0)
        consumed = self._queue_state.consumed
        if consumed is None:
            # Nothing is known about earlier runs, so a gap may be deleted messages. Retention
            # deletes the oldest first, so an older stored message shows that it is only a gap.
            position = stored_position(admin, queue, self._group)
            has_older = any(row.seq < offset for row in admin.peek(queue, 1, 0))
            consumed = 0 if self.is_new or has_older or not offset else position
        first = admin.peek(queue, 1, max(offset - 1, 0))
        if offset < consumed and not (first and first[0].seq < consumed):
            raise InvalidOption(
                f"cannot replay from offset {offset}: no message from there to {consumed - 1} is "
                f"stored; set retain on queue {queue!r} to keep consumed messages",
                argument="offset",
            )
        if first and not self.is_new:
            admin.seek(queue, self._group, first[0].seq)
