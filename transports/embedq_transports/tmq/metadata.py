"""The stored options of TMQ channels and queues.

Options must survive a restart: a Push queue that reverted to Route would drop messages.
"""

from __future__ import annotations

import msgspec

from embedq_transports.tmq.mapping import channel_key
from embedq_transports.tmq.payloads import QueueOptions, encode_options, read_options


class Entry(msgspec.Struct, frozen=True):
    """The stored options of a channel (`queue` is None) or of one of its queues."""

    channel: str
    queue: int | None = None
    options: str = ""
    removed: bool = False

    @property
    def key(self) -> tuple[str, int | None]:
        """The channel's lookup key and the queue's content type."""
        return channel_key(self.channel), self.queue

    def parse_options(self) -> QueueOptions:
        """Parse the option lines. Invalid lines yield empty options."""
        try:
            return read_options(self.options.encode())
        except ValueError:
            return QueueOptions()


def make_entry(
    channel: str, queue: int | None, options: QueueOptions, *, removed: bool = False
) -> Entry:
    """Build an entry from parsed options."""
    return Entry(channel, queue, encode_options(options).decode(), removed)
