"""Failover: a client becomes the host when the current host exits.

All clients compete for the database's lock, which decides the winner. The winner keeps using
its client connection and reconnects to its own host like any other client, so its leases and
pending requests need no special handling.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Final, Protocol

from embedq.errors import StoreInUse
from embedq.support.fork import finish_before_fork
from embedq.support.locks import new_lock

_log = logging.getLogger("embedq")

#: The delay after a failed attempt. It also applies after a successful one, so that the client has
#: time to find the new host. Losing the race to another process causes no delay.
_RETRY_S: Final = 1.0
#: How long clients get to receive the `store_failed` event before their host is closed.
_NOTIFY_S: Final = 0.2


class HostHandle(Protocol):
    """A host that this process started, either in-process or as a sidecar."""

    def close(self) -> None:
        """Shut the host down."""


class Failover:
    """Starts a host in the background whenever the client connection finds none.

    Args:
        start_host: Returns once clients can connect, or raises StoreInUse if a host exists.
        monotonic: The time source for the retry delay.
        on_error: Called with the error of each failed attempt.
        host: A host that this process has already started.
    """

    def __init__(
        self,
        start_host: Callable[[], HostHandle],
        monotonic: Callable[[], float],
        on_error: Callable[[Exception], object],
        host: HostHandle | None = None,
    ) -> None:
        self._start_host = start_host
        self._monotonic = monotonic
        self._on_error = on_error
        self._lock = new_lock()
        self._thread: threading.Thread | None = None
        self._not_before = 0.0
        self._closed = False
        self.host = host

    def trigger(self) -> None:
        """Begin a takeover attempt unless one is running or was made recently. Does not block."""
        with self._lock:
            busy = self._thread is not None and self._thread.is_alive()
            if self._closed or busy or self._monotonic() < self._not_before:
                return
            self._start_thread(self._take_over)

    def host_failed(self, host: HostHandle) -> None:
        """Close a host of this process whose store has failed, so that a new one can start."""
        self.close_host(host, _NOTIFY_S)

    def close_host(self, host: HostHandle, delay_s: float = 0.0) -> None:
        """Close a host of this process in the background."""

        def close() -> None:
            if previous is not None:
                previous.join()
            if self.host is host:
                time.sleep(delay_s)
                self._close_previous_host()

        with self._lock:
            previous = self._thread
            if not self._closed:
                self._start_thread(close)

    def _start_thread(self, target: Callable[[], None]) -> None:
        thread = threading.Thread(target=target, name="embedq-takeover", daemon=True)
        try:
            thread.start()
        except (RuntimeError, MemoryError) as error:
            self._failed(error)
        else:
            self._thread = thread
            finish_before_fork(thread)

    def _failed(self, error: Exception) -> None:
        self._not_before = self._monotonic() + _RETRY_S
        self._on_error(error)

    def _close_previous_host(self) -> None:
        previous, self.host = self.host, None
        try:
            if previous is not None:
                previous.close()
        except Exception:  # noqa: BLE001 - must not prevent the takeover
            _log.debug("error while closing the previous host", exc_info=True)

    def _take_over(self) -> None:
        self._close_previous_host()  # the client would have found a host that works
        try:
            host = self._start_host()
        except StoreInUse:
            return  # another process became the host
        except Exception as error:  # noqa: BLE001 - reported, then retried
            self._failed(error)
            return
        with self._lock:
            self._not_before = self._monotonic() + _RETRY_S
            if not self._closed:
                self.host = host
                return
        host.close()

    def close(self) -> None:
        """Disable failover, and shut down the host if this process started one."""
        with self._lock:
            self._closed = True
            thread = self._thread
        if thread is not None:
            thread.join()
        if self.host is not None:
            self.host.close()
