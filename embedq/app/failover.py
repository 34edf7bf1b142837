"""Failover: a client becomes the host when the current host exits.

All clients compete for the database's file lock, which decides the winner. The winner keeps using
its client connection and reconnects to its own host like any other client, so its leases and
pending requests need no special handling.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final, Protocol

from embedq.errors import StoreInUse
from embedq.support.fork import finish_before_fork
from embedq.support.locks import new_lock

_log = logging.getLogger("embedq")

#: The delay after a failed attempt. It also applies after a successful one, so that the client has
#: time to find the new host. Losing the race to another process causes no delay.
_RETRY_S: Final = 1.0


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
            thread = threading.Thread(target=self._take_over, name="embedq-takeover", daemon=True)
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

    def _take_over(self) -> None:
        previous, self.host = self.host, None
        try:
            if previous is not None:  # it has failed, or the client would have found it
                previous.close()
        except Exception:  # noqa: BLE001 - must not prevent the takeover
            _log.debug("error while closing the failed host", exc_info=True)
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
