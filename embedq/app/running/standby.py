"""The wait of a started broker whose database has a host of another release."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Final

from embedq.errors import EmbedqError, StoreInUse, WrongVersion
from embedq.ipc.runtime_dir import find_host
from embedq.node.backend import BackendHolder
from embedq.workers.services import ServiceThread

#: The time between two checks of a file, and of a host or a server on the network.
_FILE_POLL_S: Final = 0.1
_NETWORK_POLL_S: Final = 1.0


class Standby:
    """Waits until the broker can use its database, and then calls `resume` on its own thread.

    It also calls `resume` after an error that waiting cannot end, which the start then reports.
    """

    def __init__(self, holder: BackendHolder, resume: Callable[[Standby], object]) -> None:
        self._holder = holder
        self._resume = resume
        #: Whether the wait is over.
        self.is_due = False
        context = copy_context()
        self._thread = ServiceThread(
            "embedq-standby", lambda thread: context.run(self._run, thread), stop_timeout_s=0
        )

    def start(self) -> None:
        """Start to wait."""
        self._thread.start()

    def stop(self) -> None:
        """End the wait. A call of `resume` can still follow."""
        self._thread.stop()

    def _run(self, thread: ServiceThread) -> None:
        location = self._holder.location
        refusing_epoch = None
        while thread.sleep(_FILE_POLL_S if location.is_file else _NETWORK_POLL_S):
            epoch = None
            if self._holder.current is None and not location.is_remote:
                epoch = self._host_epoch()
            if epoch is not None and epoch == refusing_epoch:
                continue
            error = self._try_to_open()
            if error is None:
                self.is_due = True
                self._resume(self)
                return
            refusing_epoch = epoch if isinstance(error, WrongVersion) else None

    def _host_epoch(self) -> int | None:
        with suppress(EmbedqError, OSError):  # opening the database raises it again
            if (host := find_host(self._holder.path)) is not None:
                return host.epoch
        return None

    def _try_to_open(self) -> EmbedqError | None:
        """Open the database. Return the error if a later attempt may succeed."""
        try:
            self._holder.open()
        except EmbedqError as error:
            return error if error.retryable or isinstance(error, StoreInUse) else None
        return self._holder.wrong_version
