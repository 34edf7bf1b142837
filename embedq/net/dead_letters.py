"""X."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from embedq.broker.office import Which
from embedq.errors import EmbedqError, QueueNotFound, UnknownMessage
from embedq.net.network import Network
from embedq.storage.rows import DeadRow

#: Seconds after which an empty backend looks again, should it have heard of nothing.
_POLL_INTERVAL_S: Final = 1.0


class HeldDeadLetter:
    """A dead letter that one client holds, until it is removed or given back."""

    def __init__(self, dispatcher: DeadLetterDispatcher, row: DeadRow) -> None:
        self._dispatcher = dispatcher
        self._is_held = True
        self.body = row.body
        self.seq = row.seq

    @property
    def id(self) -> str:
        """The message id."""
        return self._dispatcher.id_of(self.seq)

    def remove(self, then: Callable[[EmbedqError | None], object] | None = None) -> None:
        """The client is done with it: it is a dead letter no more. `then`: it is durable."""
        if self._is_held:
            self._is_held = False
            self._dispatcher.remove(self, then)

    def release(self) -> None:
        """Let others have it, behind all letters that are there now."""
        if self._is_held:
            self._is_held = False
            self._dispatcher.release(self.seq)


class DeadLetterRequest:
    """A client that waits for a letter."""

    def __init__(
        self, dispatcher: DeadLetterDispatcher, then: Callable[[HeldDeadLetter], object]
    ) -> None:
        self._dispatcher = dispatcher
        self.then = then
        self.is_open = True

    def cancel(self) -> None:
        """It waits no more; no letter is spent on it."""
        self.is_open = False
        self._dispatcher.unwatch_if_idle()


class _Candidates(NamedTuple):
    """What the store has: the next letter that nobody has had, and the first one given back."""

    fresh: DeadRow | None = None
    released_seq: int | None = None
    released: DeadRow | None = None


class DeadLetterDispatcher:
    """Hands out the dead letters of one group, the oldest first. Use `dead_letter_dispatcher` to get it.

    A letter that was given back comes after those that had died by then.
    """

    def __init__(self, network: Network, queue: str, group: str) -> None:
        self._network = network
        self._queue = queue
        self._group = group
        self._requests: deque[DeadLetterRequest] = deque()
        self._released: deque[tuple[int, int]] = deque()  # (given back at, seq)
        self._cursor = 0  # letters up to this number have been handed out
        self._is_polling = False
        self._notified = False  # of a letter, since the last look began
        self._cancel_watch: Callable[[], None] | None = None

    def id_of(self, seq: int) -> str:
        """Return a message id."""
        return self._network.backend.ids.encode(seq)

    def request(self, then: Callable[[HeldDeadLetter], object]) -> DeadLetterRequest:
        """Wait for a letter: first come, first served. `then` gets it, held."""
        request = DeadLetterRequest(self, then)
        self._requests.append(request)
        self._poll()
        return request

    def remove(
        self, letter: HeldDeadLetter, then: Callable[[EmbedqError | None], object] | None
    ) -> None:
        """Remove a letter; one that is gone already does not matter."""
        admin = self._network.backend.office
        selection = Which((letter.id,), group=self._group)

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
        """Put a letter behind the others."""
        self._released.append((self._network.backend.now_ms(), seq))
        self._poll()

    def _poll(self) -> None:
        if self._is_polling:
            return
        if self._next_request() is None:
            self._unwatch()
            return
        self._watch()  # first, or what dies behind the look's back is heard by nobody
        self._is_polling, self._notified = True, False
        cursor, released_seq = self._cursor, self._released[0][1] if self._released else None
        self._network.call(lambda: self._query(cursor, released_seq), self._query_done)

    def _query(self, cursor: int, released_seq: int | None) -> _Candidates:
        """Ask the store; on another thread."""
        admin = self._network.backend.office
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
        if isinstance(found, EmbedqError):
            self._poll_if_notified()
            return
        request = self._next_request()
        if request is None:
            return
        # What was given back before somebody looked is first in `_released`; more may have come since.
        row = found.fresh
        if found.released_seq is not None and (row is None or self._released[0][0] < row.died):
            self._released.popleft()
            row = found.released  # None: somebody else has removed it, or put it again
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
        request.then(HeldDeadLetter(self, row))
        self._poll()

    def _next_request(self) -> DeadLetterRequest | None:
        """Return who is to have the next letter."""
        while self._requests and not self._requests[0].is_open:
            self._requests.popleft()
        return self._requests[0] if self._requests else None

    def _poll_if_notified(self) -> None:
        """There was nothing: look again if a message has died meanwhile, or else when one does."""
        if self._notified:
            self._poll()

    def _watch(self) -> None:
        """Look when a message dies, or after a while."""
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
        """Hear of no letters while nobody waits for one: the loop may end before the next."""
        if self._next_request() is None:
            self._unwatch()

    def _unwatch(self) -> None:
        stop, self._cancel_watch = self._cancel_watch, None
        if stop is not None:
            stop()


def dead_letter_dispatcher(
    network: Network, queue: str, group: str = "default"
) -> DeadLetterDispatcher:
    """Return who hands out the dead letters of a group: one for all listeners of a broker."""
    dispatchers = network.shared.setdefault("dead letters", {})
    assert isinstance(dispatchers, dict)  # noqa: S101  # the name is ours: no protocol can be called so
    found = dispatchers.get((queue, group))
    if found is None:
        found = dispatchers[queue, group] = DeadLetterDispatcher(network, queue, group)
    return found
