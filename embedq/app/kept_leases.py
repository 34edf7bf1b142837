"""Keeps a stopped client connected until its timed-out threads have returned.

A disconnect would end their leases, and the host would give their keys to another worker.
"""

from __future__ import annotations

import atexit
import os
import threading
from typing import TYPE_CHECKING, Final

from embedq.support.fork import is_multiprocessing_child

if TYPE_CHECKING:
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.workers.timed_out_calls import TimedOutCall

#: Seconds between the checks for leases that have ended before their thread.
_POLL_S: Final = 0.5


def _is_exiting() -> bool:
    from embedq.workers.exit_refusals import is_exiting  # noqa: PLC0415  # only workers load it

    return is_exiting()


class KeptLeases:
    """The calls that a drain has left leased. Each thread commits its outcome when it returns."""

    def __init__(self, backend: RemoteEngine) -> None:
        self._backend = backend
        self._calls: dict[threading.Thread, TimedOutCall] = {}
        self._pid = os.getpid()
        self._is_waiting = False

    def add(self, thread: threading.Thread, call: TimedOutCall) -> bool:
        """Keep the leases of a call until its thread has ended. Return whether that is possible.

        The leases must end before the process does, or the host would record a crash.
        """
        if is_multiprocessing_child():
            if _is_exiting():  # The finalizers may have run already.
                return False
            if not self._calls:
                from multiprocessing.util import Finalize  # noqa: PLC0415

                # It follows the finalizer that closes the broker, which has priority -1.
                Finalize(None, self._on_child_end, exitpriority=-2)
        self._calls[thread] = call
        return True

    def _on_child_end(self) -> None:
        """Free the keys after the child's threads, which Python may not have waited for yet."""
        if not any(call.kept for call in self._calls.values()):
            return
        getattr(threading, "_shutdown")()  # noqa: B009
        if self._is_waiting:
            self.close()
        else:  # The broker is open, and exit handlers may still use it.
            self._settle()

    def close_later(self) -> None:
        """Close the connection for all other uses now, and disconnect after the last thread."""
        if self._is_waiting and not _is_exiting():
            return
        leases = {lease for call in self._calls.values() for lease, _ in call.pending}
        if not any(lease.is_held for lease in leases) or _is_exiting():
            self.close()
            return
        self._backend.close_except(leases)
        atexit.register(self.close)  # Otherwise the host would record the exit as a crash.
        try:
            threading.Thread(target=self._wait, name="embedq-kept-leases", daemon=True).start()
        except RuntimeError:  # The system's thread limit is reached.
            self.close()
        else:
            self._is_waiting = True

    def _wait(self) -> None:
        for thread, call in self._calls.items():
            while thread.is_alive() and call.kept:
                thread.join(_POLL_S)
        self.close()
        atexit.unregister(self.close)

    def close(self) -> None:
        """Commit the remaining outcomes, which frees their keys, and disconnect."""
        if os.getpid() != self._pid:  # A forked child inherits the exit handler.
            return
        try:
            self._settle()
        finally:
            self._backend.close()

    def _settle(self) -> None:
        for call in self._calls.values():
            call.settle(keep_keys=False)
