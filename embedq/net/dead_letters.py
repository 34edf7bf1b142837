"""Delivers dead letters to network clients that confirm them one at a time.

Which client holds a dead letter is tracked only in memory. The letter stays stored until it is
confirmed, so it is available again after a restart. All of this runs on the listener thread,
except for store queries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.errors import EmbedqError, QueueNotFound, UnknownMessage
from embedq.net.network import Network
from embedq.storage.rows import DeadRow

#: Fallback for a missed `dead` event while requests are waiting.
_POLL_INTERVAL_S: Final = 1.0


class HeldDeadLetter:
    """A dead letter reserved for one client until it is removed or released."""

    def __init__(self, dispatcher: DeadLetterDispatcher, row: DeadRow, message_id: str) -> None:
        self._dispatcher = dispatcher
        self._is_held = True
        self.body = row.body
        self.seq = row.seq
        self.id = message_id

    def remove(self, then: Callable[[EmbedqError | None], object] | None = None) -> None:
        """Delete the dead letter. `then` is called once that is durable."""
        if self._is_held:
            self._is_held = False
            self._dispatcher.remove(self, then)

    def release(self) -> None:
        """Make the dead letter available again, after all existing ones."""
        if self._is_held:
            self._is_held = False
            self._dispatcher.release(self.seq)


class DeadLetterRequest:
    """A client's pending request for a dead letter."""

    def __init__(
        self, dispatcher: DeadLetterDispatcher, then: Callable[[HeldDeadLetter], object]
    ) -> None:
        self._dispatcher = dispatcher
        self.then = then
        self.is_open = True
        self.on_empty: Callable[[], object] | None = None

    def cancel_if_empty(self, on_empty: Callable[[], object]) -> None:
        """Stop waiting for new letters: if none is available, cancel and call `on_empty`."""
        self.on_empty = on_empty
        self._dispatcher.refresh()

    def cancel(self) -> None:
        """Withdraw the request."""
        self.is_open = False
        self._dispatcher.unwatch_if_idle()


class _Candidates(NamedTuple):
    """A query result: the oldest undelivered letter and the first released one."""

    fresh: DeadRow | None = None
    released_seq: int | None = None
    released: DeadRow | None = None


class DeadLetterDispatcher:
    """Delivers the dead letters of one group, oldest first.

    A released letter is ordered by its release time. Get instances from `dead_letter_dispatcher`.
    """

    def __init__(self, network: Network, queue: str, group: str) -> None:
        self._network = network
        self._queue = queue
        self._group = group
        self._requests: deque[DeadLetterRequest] = deque()
        self._released: deque[tuple[int, int]] = deque()  # (release time, seq)
        self._cursor = 0  # id of the last row delivered
        self._ids = network.backend.ids  # identifies the database of those two
        self._is_polling = False
        self._notified = False  # woken since the current query started
        self._cancel_watch: Callable[[], None] | None = None

    def request(self, then: Callable[[HeldDeadLetter], object]) -> DeadLetterRequest:
        """Call `then` with the next dead letter. Requests are served in order."""
        request = DeadLetterRequest(self, then)
        self._requests.append(request)
        self._poll()
        return request

    def remove(
        self, letter: HeldDeadLetter, then: Callable[[EmbedqError | None], object] | None
    ) -> None:
        """Delete a dead letter. It is not an error if it no longer exists."""
        admin = self._network.backend.admin
        selection = DeadLetterFilter((letter.id,), group=self._group)

        def done(result: int | EmbedqError) -> None:
            error = result if isinstance(result, EmbedqError) else None
            if isinstance(error, UnknownMessage):
                error = None
            if error is not None:
                self.release(letter.seq)
            if then is not None:
                then(error)

        self._network.call(lambda: admin.purge_dead(self._queue, selection), done)

    def release(self, seq: int) -> None:
        """Queue a dead letter for redelivery."""
        self._released.append((self._network.backend.now_ms(), seq))
        self.refresh()

    def refresh(self) -> None:
        """Query the store again, after the current query if one is running."""
        self._notified = True
        self._poll()

    def _poll(self) -> None:
        if self._is_polling:
            return
        if self._next_request() is None:
            self._unwatch()
            return
        self._watch()  # before the query, so that a letter added during it is not missed
        self._is_polling, self._notified = True, False
        cursor, released_seq = self._cursor, self._released[0][1] if self._released else None
        self._network.call(lambda: self._query(cursor, released_seq), self._query_done)

    def _query(self, cursor: int, released_seq: int | None) -> _Candidates:
        """Read the candidates from the store. Runs in a worker thread."""
        admin = self._network.backend.admin
        try:
            info = admin.info(self._queue)
        except QueueNotFound:
            return _Candidates()
        group = next((known.id for known in info.groups if known.name == self._group), None)
        if group is None:
            return _Candidates()
        released = None if released_seq is None else admin.dead_letter(released_seq, group)
        while rows := admin.dead_rows(info.id, cursor, 1):
            if rows[0].group == group:
                return _Candidates(rows[0], released_seq, released)
            cursor = rows[0].id
        return _Candidates(None, released_seq, released)

    def _query_done(self, found: _Candidates | EmbedqError) -> None:
        self._is_polling = False
        if self._ids.is_replaced:
            self._ids, self._cursor, self._released = self._network.backend.ids, 0, deque()
            self._poll()
            return
        if isinstance(found, EmbedqError):
            self._poll_if_notified()
            return
        request = self._next_request()
        if request is None:
            return
        # `_released` only grew during the query, so its first entry is the one that was read.
        row = found.fresh
        if found.released_seq is not None and (row is None or self._released[0][0] < row.died):
            self._released.popleft()
            row = found.released  # None if it was purged or redriven in the meantime
            if row is None:
                self._poll()
                return
        elif row is None:
            self._poll_if_notified()
            return
        else:
            self._cursor = row.id
        self._requests.popleft()
        request.is_open = False
        request.then(HeldDeadLetter(self, row, self._network.backend.ids.encode(row.seq)))
        self._poll()

    def _next_request(self) -> DeadLetterRequest | None:
        """Return the oldest request that has not been cancelled."""
        while self._requests and not self._requests[0].is_open:
            self._requests.popleft()
        return self._requests[0] if self._requests else None

    def _poll_if_notified(self) -> None:
        """After an empty result, query again if a letter may have been added since."""
        if self._notified:
            self._poll()
            return
        for request in list(self._requests):
            if request.is_open and request.on_empty is not None:
                request.cancel()
                request.on_empty()

    def _watch(self) -> None:
        """Schedule a query for the next `dead` event or the end of the poll interval."""
        network = self._network
        if self._cancel_watch is None:
            timer = network.timers.add(_POLL_INTERVAL_S, self._wake)
            unsubscribe = network.backend.events.on(
                "dead", lambda _: network.post(self._wake), queue=self._queue
            )

            def stop() -> None:
                timer.cancel()
                unsubscribe()

            self._cancel_watch = stop

    def _wake(self) -> None:
        if self._cancel_watch is not None:
            self._notified = True
            self._unwatch()
            self._poll()

    def unwatch_if_idle(self) -> None:
        """Unsubscribe if no request is waiting, since the loop may stop before the next event."""
        if self._next_request() is None:
            self._unwatch()

    def _unwatch(self) -> None:
        stop, self._cancel_watch = self._cancel_watch, None
        if stop is not None:
            stop()


def dead_letter_dispatcher(
    network: Network, queue: str, group: str = "default"
) -> DeadLetterDispatcher:
    """Return the dispatcher for a group, which all listeners of a broker share."""
    dispatchers = network.shared.setdefault("dead letters", {})
    assert isinstance(dispatchers, dict)  # noqa: S101  # the key is not a valid protocol name
    found = dispatchers.get((queue, group))
    if found is None:
        found = dispatchers[queue, group] = DeadLetterDispatcher(network, queue, group)
    return found
