"""Faults that the chaos test must detect."""

from __future__ import annotations

from embedq.ipc import protocol, runtime_dir
from embedq.ipc.host import progress_recovery
from embedq.ipc.host.requests import RequestHandler
from embedq.ipc.host.session import Session
from embedq.ipc.progress.table import Progress, ProgressTable


def ignore_sessions() -> None:
    """Ignore the sessions of the previous host."""
    runtime_dir.previous_sessions = lambda *_: set()


def ignore_progress() -> None:
    """Ignore the progress tables of the previous host's clients."""
    snapshot = Session.snapshot_progress

    def empty_snapshot(session: Session) -> None:
        if session.recovering:
            session._words = []
        snapshot(session)

    Session.snapshot_progress = empty_snapshot
    progress_recovery.read_slots = lambda _: ()


def early_ack() -> None:
    """Confirm an ack before it is committed."""
    settle = RequestHandler._settle

    def settle_later(handler, session, request):
        handler.respond(session, protocol.SettleAndClaimResult(request.n, []))
        handler._loop.call_later(0.1, settle, handler, session, request)

    RequestHandler._settle = settle_later


def skip_outcomes() -> None:
    """Do not record handler outcomes, so that finished deliveries run again."""
    ProgressTable.end = ProgressTable.ack = lambda *_: None


def finish_early() -> None:
    """Record each delivery as finished when it starts."""
    ProgressTable.start = lambda table, slot, counter, **_: table.end(slot, counter, Progress.DONE)


FAULTS = {
    "ignore-sessions": ignore_sessions,
    "ignore-progress": ignore_progress,
    "early-ack": early_ack,
    "skip-outcomes": skip_outcomes,
    "finish-early": finish_early,
}


def plant(fault: str) -> None:
    """Apply a fault to this process. An empty name does nothing."""
    if fault:
        FAULTS[fault]()
