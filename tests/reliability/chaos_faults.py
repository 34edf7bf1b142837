"""Host faults that the chaos test must detect."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from embedq.ipc import protocol, runtime_dir
from embedq.ipc.host.requests import RequestHandler
from embedq.ipc.host.session import Session


def forgetful() -> None:
    """Ignore the sessions of the previous host."""
    runtime_dir.previous_sessions = lambda *_: set()


def blind() -> None:
    """Ignore the progress tables of the previous host's clients."""
    snapshot = Session.snapshot_progress

    def empty_snapshot(session: Session) -> None:
        if session.recovering:
            session._words = []
        snapshot(session)

    Session.snapshot_progress = empty_snapshot


def early() -> None:
    """Confirm an ack before it is committed."""
    settle = RequestHandler._settle

    def settle_later(handler, session, request):
        handler.respond(session, protocol.SettleAndClaimResult(request.n, []))
        handler._loop.call_later(0.1, settle, handler, session, request)

    RequestHandler._settle = settle_later


FAULTS: Final[dict[str, Callable[[], None]]] = {
    "forgetful": forgetful,
    "blind": blind,
    "early": early,
}


def plant(fault: str) -> None:
    """Apply a fault to this process. An empty name does nothing."""
    if fault:
        FAULTS[fault]()
