"""The permits that a consumer on another machine requests ahead of its handler."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, cast

from embedq.errors import EmbedqError

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.state import Lease
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.ipc.client.handles import RemoteLease

#: One request covers about this many seconds of work, and at most this many messages for each
#: concurrent call. A crash can cost twice as many messages an attempt.
WINDOW_S: Final = 0.001
WINDOW_MAX: Final = 8


class PermitWindow:
    """Keeps up to two windows of one buffer's messages permitted, with one request in flight.

    `on_answer` is called on the connection thread, and must not block.
    """

    def __init__(
        self, backend: Backend, concurrency: int, on_answer: Callable[[], object]
    ) -> None:
        self.size = self._concurrency = concurrency
        self._backend = cast("RemoteEngine", backend)
        self._on_answer = on_answer
        self._is_asking = False

    def resize(self, duration_s: float) -> None:
        """Adapt the size to the duration of a handler call."""
        per_call = int(WINDOW_S / max(duration_s, 1e-6))
        self.size = min(max(per_call, 1), WINDOW_MAX) * self._concurrency

    def ask(self, upcoming: Sequence[Lease]) -> None:
        """Request the permits of the messages that start next, unless a window of them has one."""
        leases = cast("Sequence[RemoteLease]", upcoming)
        if self._is_asking or all(lease.permit is not None for lease in leases[: self.size]):
            return
        wanted = [lease for lease in leases if lease.permit is None]
        self._is_asking = True
        try:
            self._backend.reporter.ask(wanted, self._answered)
        except BaseException as error:
            for lease in wanted:
                lease.permit = False
            self._answered()
            if not isinstance(error, EmbedqError):  # The next claim reports a lasting error.
                raise

    def _answered(self) -> None:
        self._is_asking = False
        self._on_answer()
