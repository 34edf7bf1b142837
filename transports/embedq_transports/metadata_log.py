"""A compacted log of protocol metadata, stored as JSON messages in a reserved queue.

TMQ and zbus have queue and channel settings that the broker does not model. Each change is
durable before its command is confirmed, and the latest entry for each key wins.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, Protocol, TypeVar

import msgspec

from embedq.errors import EmbedqError
from embedq.message import Draft, Receipt
from embedq.net import Access, Site

_PAGE_SIZE: Final = 1_000
_RETRY_DELAY_S: Final = 0.5

#: Called with None on success, or with the error.
Callback = Callable[[EmbedqError | None], object]


class Keyed(Protocol):
    """An entry of a metadata log."""

    @property
    def key(self) -> tuple[str, object]:
        """The (parent, child) that the entry describes. A child of None means the parent."""
        ...


E = TypeVar("E", bound=Keyed)


class MetadataLog(Generic[E]):
    """The current entries of the log in `queue`. Use it only on the event loop thread."""

    def __init__(self, queue: str, entry_type: type[E]) -> None:
        self.is_loaded = False
        self._queue = queue
        self._decode = msgspec.json.Decoder(entry_type).decode
        #: parent -> child -> (seq, entry)
        self._current: dict[str, dict[object, tuple[int, E]]] = {}
        self._waiters: list[Callable[[], object]] = []

    def when_loaded(self, callback: Callable[[], object]) -> None:
        """Call `callback` once the log is loaded, which may be immediately."""
        if self.is_loaded:
            callback()
        else:
            self._waiters.append(callback)

    def load(self, site: Site, restore: Callable[[list[str], list[E]], object]) -> None:
        """Read the log in the background, retrying until that succeeds.

        `restore` is called once, with the names of all broker queues and the current entries.
        """
        if self.is_loaded:
            return
        broker = site.broker

        def on_read(result: tuple[list[str], list[tuple[int, E]]] | EmbedqError) -> None:
            if self.is_loaded:
                return  # Another listener that shares this log finished first.
            if isinstance(result, EmbedqError):
                site.count("not_read", result.code)
                site.later(_RETRY_DELAY_S, lambda: self.load(site, restore))
                return
            queues, records = result
            self._delete(
                broker, [old for seq, entry in records for old in self._index(seq, entry)]
            )
            current = self._current.values()
            restore(queues, [entry for children in current for _, entry in children.values()])
            self.is_loaded = True
            waiters, self._waiters = self._waiters, []
            for callback in waiters:
                callback()

        broker.call(lambda: self._read(broker), on_read)

    def write(self, broker: Access, entry: E, callback: Callback) -> None:
        """Append an entry, and call `callback` once it is durable or has failed."""

        def on_stored(result: Receipt | EmbedqError) -> None:
            if isinstance(result, EmbedqError):
                callback(result)
            else:
                self._delete(broker, self._index(result.seq, entry))
                callback(None)

        broker.put(self._queue, Draft(msgspec.json.encode(entry)), on_stored)

    def _read(self, broker: Access) -> tuple[list[str], list[tuple[int, E]]]:
        """Return the queue names and all valid entries in order. This call blocks."""
        queues = broker.admin.queues()
        records: list[tuple[int, E]] = []
        after = 0
        while self._queue in queues and (
            rows := broker.admin.peek(self._queue, _PAGE_SIZE, after)
        ):
            for row in rows:
                with suppress(msgspec.MsgspecError, UnicodeDecodeError):
                    records.append((row.seq, self._decode(row.body)))
            after = rows[-1].seq
        return queues, records

    def _index(self, seq: int, entry: E) -> list[int]:
        """Record a stored entry, and return the seqs that are now obsolete."""
        parent, child = entry.key
        children = self._current.setdefault(parent, {})
        previous = children.get(child)
        if previous is not None and previous[0] > seq:
            return [seq]
        children[child] = (seq, entry)
        return [] if previous is None else [previous[0]]

    def _delete(self, broker: Access, seqs: list[int]) -> None:
        # A failure is harmless: the latest entry still wins, and the next load tries again.
        if seqs:
            admin = broker.admin
            broker.call(lambda: admin.cancel(self._queue, seqs))
