"""Queries of the application's database for callers that have a deadline.

A driver cannot be interrupted reliably while it connects or waits for a silent server. The query
therefore runs on a daemon thread, which the caller abandons at its deadline.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, TypeVar

from embedq.clock import SystemClock
from embedq.platform.processes import register_at_fork
from embedq.support.wakeup import Wakeup

T = TypeVar("T")
_monotonic = SystemClock.monotonic

#: The database has at least this long to respond, so that `timeout=0` still gets an answer.
MIN_WAIT_S: Final = 1.0
#: For each broker. It bounds the connections of abandoned lookups while a table is locked.
#: Together with the relay, they must not exhaust psycopg's default pool of four.
MAX_RUNNING: Final = 2
_POLL_S: Final = 0.01
_FORK_TIMEOUT_S: Final = 1.0

#: In the order of their start. Atomic list operations replace a lock.
_running: list[Lookup[Any]] = []


class Lookup(Generic[T]):
    """One call of `query`. The wait for it ends with None once `is_needed` returns false."""

    def __init__(
        self,
        owner: object,
        query: Callable[[], T],
        deadline: float,
        is_needed: Callable[[], bool] | None,
    ) -> None:
        self.owner = owner
        self._query = query
        self._deadline = max(deadline, _monotonic() + MIN_WAIT_S)
        self._is_needed = is_needed
        self._is_started = False
        self._outcome: tuple[T | None, BaseException | None] | None = None
        self._finished = Wakeup()
        context = contextvars.copy_context()
        self.thread = threading.Thread(
            target=context.run, args=(self._run,), name="embedq-outbox-lookup", daemon=True
        )

    def wait(self) -> T | None:
        """Return the result of the query, or raise its error or TimeoutError."""
        while self._is_pending():
            if not (self._finished.wait(_POLL_S) or self._is_needed is None or self._is_needed()):
                return None
        return self._result()

    async def await_result(self) -> T | None:
        """Async variant of `wait`. It occupies no thread of the event loop's executor."""
        import asyncio  # noqa: PLC0415  # lazy import

        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        while self._is_pending():
            await asyncio.sleep(_POLL_S)
            may_end = self._outcome is None and self._is_needed
            if may_end and not await to_thread_or_here(may_end):
                return None
        return self._result()

    def _is_pending(self) -> bool:
        if self._outcome is not None:
            return False
        if _monotonic() >= self._deadline:
            raise TimeoutError(
                "the database of the outbox did not respond within the timeout; check that its "
                "server is reachable and that no transaction has locked the table embedq_outbox"
            )
        if not self._is_started:
            self._start_if_allowed()
        return True

    def _start_if_allowed(self) -> None:
        try:
            _running.append(self)
            of_owner = [each for each in _running.copy() if each.owner is self.owner]
            if self in of_owner[:MAX_RUNNING]:
                self._is_started = True
                self.thread.start()
        except RuntimeError:  # no thread can start, for example while the interpreter exits
            self._run()
        finally:
            if self.thread.ident is None:
                self._unregister()

    def _run(self) -> None:
        try:
            self._outcome = self._query(), None
        except BaseException as error:  # noqa: BLE001 - raised on the caller's thread
            self._outcome = None, error
        finally:
            self._unregister()
            self._finished.set()

    def _unregister(self) -> None:
        with suppress(ValueError):
            _running.remove(self)

    def _result(self) -> T | None:
        result, error = self._outcome or (None, None)
        if error is not None:
            raise error
        return result


def _before_fork() -> None:
    """Let the lookups close their connections. See `relay._before_fork`."""
    deadline = _monotonic() + _FORK_TIMEOUT_S
    for lookup in _running.copy():
        if lookup.thread.is_alive() and lookup.thread is not threading.current_thread():
            lookup.thread.join(max(0.0, deadline - _monotonic()))


register_at_fork(before=_before_fork, after_in_child=_running.clear)
