"""Orders a connection's later requests after its pending puts, without deadlocking.

A request waits for puts that are being committed, but not for puts blocked on a full queue: the
client's next requests may be the ones that free capacity.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from embedq.errors import EmbedqError, QueueNotFound
from embedq.net import Connection

if TYPE_CHECKING:
    from embedq.net import Admin

#: A put that takes longer than this is checked for being blocked.
_CHECK_DELAY_S: Final = 0.05


class PendingPuts:
    """Counts a connection's pending puts by queue."""

    __slots__ = ("_checking", "_connection", "_full", "_puts", "_unchanged", "_was_blocked")

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._puts: Counter[str] = Counter()
        # Queues found full. Valid for one request only, since that may free capacity.
        self._full: set[str] = set()
        # Queues being checked in which no put has completed since the check started.
        self._unchanged: set[str] = set()
        self._checking = False
        # A queue was full and no put has completed since, so check again without a delay.
        self._was_blocked = False

    def __bool__(self) -> bool:
        return bool(self._puts)

    def add(self, queue: str) -> None:
        """Record the start of a put."""
        self._puts[queue] += 1

    def done(self, queue: str) -> None:
        """Record that a put was stored or failed."""
        self._puts[queue] -= 1
        if not self._puts[queue]:
            del self._puts[queue]
        self._full.discard(queue)
        self._unchanged.discard(queue)
        self._was_blocked = False

    def must_wait(self, resume: Callable[[], object]) -> bool:
        """Return whether the next request must wait for a put that is not known to be blocked.

        If so, call this again after the next put completes or when `resume` is called.
        """
        if self._puts.keys() <= self._full:
            self._full.clear()
            return False
        if not self._checking:
            self._checking = True
            if self._was_blocked:
                self._check(resume)
            else:
                self._connection.later(_CHECK_DELAY_S, lambda: self._check(resume))
        return True

    def _check(self, resume: Callable[[], object]) -> None:
        names = self._unchanged = set(self._puts) - self._full
        queues, admin = sorted(names), self._connection.broker.admin

        def checked(full: set[str] | EmbedqError) -> None:
            self._checking = self._was_blocked = False
            if not isinstance(full, EmbedqError):
                self._full |= full & self._unchanged
                self._was_blocked = bool(self._full)
            resume()

        if queues:
            self._connection.broker.call(lambda: _full_queues(admin, queues), checked)
        else:
            self._checking = False


def _full_queues(admin: Admin, queues: list[str]) -> set[str]:
    """Return the queues that are full and make puts wait. Runs in a worker thread."""
    found = set()
    for queue in queues:
        try:
            if admin.info(queue).policy.when_full != "drop_oldest":
                stats = admin.queue_stats(queue)
                if stats.max_length is not None and stats.length >= stats.max_length:
                    found.add(queue)
        except QueueNotFound:
            continue  # the put is still creating it
    return found
