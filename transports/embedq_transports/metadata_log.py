"""A compacted log of protocol metadata, stored as JSON messages in a reserved queue.

TMQ and zbus have queue and channel settings that the broker does not model. Each change is
durable before its command is confirmed, and the latest entry for each key wins.

Listeners in other processes write to the same log and have their own subscribers. A listener must
therefore call `refresh` before it changes a setting or deletes anything that nobody seems to need.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Generic, Protocol, TypeVar

import msgspec

from embedq.errors import EmbedqError
from embedq.message import Draft, Receipt
from embedq.net import Access, Site
from embedq.net.errors import as_error

_PAGE_SIZE: Final = 1_000
_RETRY_DELAY_S: Final = 0.5
#: The host forgets the subscribers of a listener that has not refreshed for 7 seconds.
_REFRESH_INTERVAL_S: Final = 5.0

#: The queue, group and filter of a subscriber.
Interest = tuple[str, str, str]
#: Called with None on success, or with the error.
Callback = Callable[[EmbedqError | None], object]


class Keyed(Protocol):
    """An entry of a metadata log."""

    @property
    def key(self) -> tuple[str, object]:
        """The (parent, child) that the entry describes. A child of None means the parent."""


E = TypeVar("E", bound=Keyed)


class MetadataLog(Generic[E]):
    """The current entries of the log in `queue`. Use it only on the event loop thread.

    Each refresh reports the result of `interests` to the host. It then calls `restore` with the
    names of all broker queues, the entries that others have written, and those they have deleted.
    """

    def __init__(
        self,
        queue: str,
        entry_type: type[E],
        restore: Callable[[list[str], list[E], list[E]], object],
        interests: Callable[[], Iterable[Interest]],
    ) -> None:
        self.is_loaded = False
        #: The subscribers of other processes at the last refresh. None if there may be any.
        self.remote: list[Interest] | None = None
        self._id = uuid.uuid4().hex
        self._queue = queue
        self._decode = msgspec.json.Decoder(entry_type).decode
        self._restore = restore
        self._interests = interests
        #: parent -> child -> (seq, entry)
        self._current: dict[str, dict[object, tuple[int, E]]] = {}
        #: The messages that were read, by seq. None stands for an invalid one.
        self._rows: dict[int, E | None] = {}
        self._waiters: list[Callable[[], object]] = []
        #: Requests for the next refresh. The running one may have missed a change.
        self._requests: list[tuple[Callback, Interest | None]] = []
        self._is_refreshing = False
        #: Unconfirmed writes by parent, and the parents with writes since the refresh started.
        self._pending: Counter[str] = Counter()
        self._written: set[str] = set()

    def when_loaded(self, callback: Callable[[], object]) -> None:
        """Call `callback` once the log is loaded, which may be immediately."""
        if self.is_loaded:
            callback()
        else:
            self._waiters.append(callback)

    def load(self, site: Site) -> None:
        """Refresh now, and then periodically until the listener stops."""

        def on_refreshed(error: EmbedqError | None) -> None:
            if error is not None:
                site.count("not_read", error.code)
            site.later(_RETRY_DELAY_S if error else _REFRESH_INTERVAL_S, lambda: self.load(site))

        if not site.is_draining:
            self.refresh(site, on_refreshed)

    def refresh(self, site: Site, callback: Callback, joining: Interest | None = None) -> None:
        """Read the log and exchange subscribers with the host. Concurrent calls share the work.

        `joining` is reported as well. It describes a subscriber that `callback` will add.
        """
        self._requests.append((callback, joining))
        if not self._is_refreshing:
            self._is_refreshing = True
            site.network.start(self._serve_requests(site))

    async def _serve_requests(self, site: Site) -> None:
        while self._requests:
            requests, self._requests, self._written = self._requests, [], set(self._pending)
            error = None
            try:
                interests = list({*self._interests(), *(each for _, each in requests if each)})
                queues, records = await asyncio.to_thread(self._read, site.broker)
                self.remote = await asyncio.to_thread(self._exchange, site, interests)
                self._apply(site.broker, queues, records)
            except Exception as failure:  # noqa: BLE001  # passed to the callbacks
                error = as_error(failure)
            for callback, _ in requests:
                site.pass_result(callback, error)
        self._is_refreshing = False

    def _exchange(self, site: Site, interests: list[Interest]) -> list[Interest] | None:
        """Report the subscribers, and return those of other processes. This call blocks."""
        admin, session = site.broker.admin, getattr(site.network.backend, "session", 0)
        return admin.exchange_subscribers(site.protocol, session, self._id, interests)

    def _apply(self, broker: Access, queues: list[str], records: list[tuple[int, E]]) -> None:
        """Replace the entries, except those whose writes may be newer than `records`."""
        known = {seq for each in self._current.values() for seq, _ in each.values()}
        if self.is_loaded and known == {seq for seq, _ in records}:
            self._restore(queues, [], [])
            return
        before, written = self._entries(), self._written
        self._current = {name: each for name, each in self._current.items() if name in written}
        records = [each for each in records if each[1].key[0] not in written]
        self._delete(broker, [old for seq, entry in records for old in self._index(seq, entry)])
        after = self._entries()
        changed = [entry for key, entry in after.items() if entry != before.get(key)]
        self._restore(queues, changed, [before[key] for key in before.keys() - after.keys()])
        self.is_loaded = True
        waiters, self._waiters = self._waiters, []
        for callback in waiters:
            callback()

    def _entries(self) -> dict[tuple[str, object], E]:
        return {entry.key: entry for each in self._current.values() for _, entry in each.values()}

    def write(self, broker: Access, entry: E, callback: Callback) -> None:
        """Append an entry, and call `callback` once it is durable or has failed."""
        parent = entry.key[0]
        self._pending[parent] += 1
        self._written.add(parent)

        def on_stored(result: Receipt | EmbedqError) -> None:
            self._pending -= Counter([parent])
            if isinstance(result, EmbedqError):
                callback(result)
            else:
                self._delete(broker, self._index(result.seq, entry))
                callback(None)

        broker.put(self._queue, Draft(msgspec.json.encode(entry)), on_stored)

    def _read(self, broker: Access) -> tuple[list[str], list[tuple[int, E]]]:
        """Return the queue names and all valid entries in order. This call blocks."""
        admin, rows = broker.admin, self._rows
        queues = admin.queues()
        stored = admin.queue_stats(self._queue).stored if self._queue in queues else 0
        for _ in range(2):
            while stored and (page := admin.peek(self._queue, _PAGE_SIZE, max(rows, default=0))):
                for row in page:
                    rows[row.seq] = None
                    with suppress(msgspec.MsgspecError, UnicodeDecodeError):
                        rows[row.seq] = self._decode(row.body)
            records = [(seq, entry) for seq, entry in rows.items() if entry is not None]
            if len(rows) == stored:
                break
            rows.clear()  # Some were deleted, so read all of them again.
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
        # A failure is harmless: the latest entry still wins, and the next refresh tries again.
        if seqs:
            admin = broker.admin
            broker.call(lambda: admin.cancel(self._queue, seqs))
