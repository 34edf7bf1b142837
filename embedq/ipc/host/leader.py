"""When the server thread commits, and for which callers it waits.

A caller that blocks in a loop sends its next request soon after each response. While the server
thread expects such a request, it leads the writer: the tasks of the host's other threads then
share its next commit. `Writer.linger_s` limits the wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from embedq.clock import SystemClock
from embedq.storage.writer import Task, Writer

#: A caller is prompt if its request arrives before the linger ends, with at most this many other
#: commits since its response.
_MAX_COMMITS_BETWEEN: Final = 1
#: A caller that was expected in vain must be prompt this often before it is expected again.
_PENALTY: Final = 4


class Caller:
    """A source of requests that waits for each response."""

    __slots__ = ("answered_by", "credit")

    def __init__(self) -> None:
        #: The number of the commit that has answered the latest request, or 0.
        self.answered_by = 0
        #: Positive if the next request is expected.
        self.credit = 0


class CommitLeader:
    """Tracks the expected callers on the server thread, and calls `commit` after a linger."""

    def __init__(self, writer: Writer, commit: Callable[[], object]) -> None:
        self._writer = writer
        self._commit = commit
        self._loop = asyncio.get_running_loop()
        self._commits = 1 + _MAX_COMMITS_BETWEEN
        self._expected: set[Caller] = set()
        #: Whether a `Caller` has a request for the next commit.
        self._has_caller = False
        #: True from a commit on this thread until its `linger`.
        self._is_responding = False
        self._deadline = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def arrived(self, caller: Caller) -> None:
        """Record a request."""
        is_recent = self._commits - caller.answered_by <= _MAX_COMMITS_BETWEEN
        if is_recent and SystemClock.monotonic() <= self._deadline:
            caller.credit = min(caller.credit + 1, 1)
        elif caller in self._expected:
            caller.credit = -_PENALTY
        else:
            caller.credit = min(caller.credit, 0)
        self._expected.discard(caller)
        self._has_caller = True

    def answered(self, caller: Caller) -> None:
        """Record a response."""
        caller.answered_by = self._commits
        if caller.credit > 0 and self._is_responding:
            self._expected.add(caller)

    def should_wait(self, *, has_work: bool) -> bool:
        """Return whether the next commit waits for expected callers, and if so, schedule it."""
        if not self._expected or not self._writer.linger_s(has_work=has_work):
            return False
        remaining = self._deadline - SystemClock.monotonic()
        if remaining <= 0:
            for caller in self._expected:
                caller.credit = -_PENALTY
            return False
        if self._timer is None:  # an earlier timer stays, which is cheaper than replacing it
            self._timer = self._loop.call_later(remaining, self._on_timer)
        return True

    def _on_timer(self) -> None:
        self._timer = None
        self._commit()

    def try_commit(self, tasks: list[Task]) -> bool:
        """Commit on this thread if possible. If so, send the responses and then call `linger`."""
        self._expected.clear()
        if self._has_caller:
            self._has_caller = False
            self._writer.lead()
        self._commits += 1
        self._is_responding = self._writer.try_run(tasks)
        if not self._is_responding:
            self.resign()
        return self._is_responding

    def linger(self) -> None:
        """Begin to wait for the callers that were just answered, if any is expected."""
        self._is_responding = False
        self._deadline = SystemClock.monotonic() + self._writer.linger_s(has_work=False)
        if not self.should_wait(has_work=False):
            self.resign()

    def resign(self) -> None:
        """Stop waiting for callers, and let the host's other threads commit their own tasks."""
        self._expected.clear()
        self._writer.resign()

    def close(self) -> None:
        """Stop leading."""
        if self._timer is not None:
            self._timer.cancel()
        self.resign()
