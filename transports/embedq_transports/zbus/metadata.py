"""The stored settings of zbus queues and channels."""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.net import Access
from embedq_transports.metadata_log import Callback, MetadataLog

#: The queue that holds the metadata log. Clients can neither see nor create it.
METADATA_QUEUE: Final = "@zbus"


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored settings of a queue (`channel` is None) or of one of its channels.

    Names are broker names. Removing a queue also removes its channels.
    """

    queue: str
    channel: str | None = None
    type: str | None = None
    mask: int = 0
    filter: str = ""
    creator: str = ""
    created_ms: int | None = None
    removed: bool = False

    @property
    def key(self) -> tuple[str, str | None]:
        """The queue and channel names."""
        return self.queue, self.channel


class ZbusMetadata(MetadataLog[Entry]):
    """A metadata log that skips redundant writes and keeps nothing for removed channels."""

    def write(self, broker: Access, entry: Entry, callback: Callback) -> None:
        """Append an entry unless it changes nothing. Clients repeat `create` on every connect."""
        if not self._pending[entry.queue] and self._is_redundant(entry):
            callback(None)
        else:
            super().write(broker, entry, callback)

    def is_removed(self, queue: str) -> bool:
        """Return whether the removal of a queue is complete, and no change has started since."""
        _, entry = self._current.get(queue, {}).get(None, (0, Entry(queue)))
        return entry.removed and not self._pending[queue]

    def _is_redundant(self, entry: Entry) -> bool:
        current = self._current.get(entry.queue, {}).get(entry.channel)
        if current is not None:
            return entry == current[1]
        return entry.channel is not None and (
            entry.removed or entry == Entry(entry.queue, entry.channel)
        )

    def _index(self, seq: int, entry: Entry) -> list[int]:
        obsolete = super()._index(seq, entry)
        if entry.removed and seq not in obsolete:
            # Only a queue needs a tombstone, because a removed queue stays in the broker.
            channels = self._current[entry.queue]
            names: list[object] = [entry.channel]
            if entry.channel is None:
                names = list(channels)
            for name in names:
                if name is not None and channels[name][0] <= seq:
                    obsolete.append(channels.pop(name)[0])
        return obsolete
