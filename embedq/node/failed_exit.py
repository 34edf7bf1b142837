"""Counts an attempt for the messages that a program has pulled, if it ends with an exception.

Otherwise, a message that causes the exception would be released and delivered again forever.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from embedq.broker.dispositions import Disposition, Nack
from embedq.envelope.lifecycle import Outcome
from embedq.errors import Empty
from embedq.limits import Limits
from embedq.message import ErrorInfo
from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from embedq.broker.state import Lease


def current_failure(earlier: BaseException | None) -> Exception | None:
    """Return the exception that is propagating or has ended the program, unless it is `earlier`.

    Ctrl-C, a cancellation and an empty queue are not failures. A request to exit is one only if
    it reports an exception with an exit code.
    """
    error = sys.exception() or _unhandled_exception()
    if isinstance(error, _exit_requests()):
        code = error.code if isinstance(error, SystemExit) else getattr(error, "exit_code", 1)
        error = error.__context__ if code else None
    is_failure = error is not earlier and not isinstance(error, Empty)
    return error if is_failure and isinstance(error, Exception) else None


def _exit_requests() -> tuple[type[BaseException], ...]:
    """Return SystemExit and the exceptions that replace it, and Ctrl-C, in Click and Typer."""
    modules = map(imported_module, ("click.exceptions", "typer"))
    kinds = [getattr(each, name, SystemExit) for each in modules for name in ("Exit", "Abort")]
    return (SystemExit, *kinds)


def _unhandled_exception() -> BaseException | None:
    # A prompt, a test runner or a GUI toolkit also sets `last_value`, and then continues.
    traceback = getattr(sys, "last_traceback", None)
    if traceback is None or traceback.tb_frame.f_back is not None or hasattr(sys, "ps1"):
        return None
    return getattr(sys, "last_value", None)


def crash_settlements(
    leases: Iterable[Lease], error: Exception, limits: Limits
) -> list[tuple[Lease, Disposition]]:
    """Return a failed attempt for the pulled messages among the open leases of one group.

    The program may not have reached the messages after the first. Those that a crash would
    dead-letter are omitted, so that closing releases them, and so is each message without any
    limit. A crashed message is retried alone, which the others need only if they have failed
    before, or have just one attempt left.
    """
    pulled = [lease for lease in leases if lease.is_pulled]
    if not pulled:
        return []
    info = ErrorInfo.from_exception(error, limit=limits.error_bytes)
    crash = Nack(info, outcome=Outcome.CRASHED)
    settlements: list[tuple[Lease, Disposition]] = [(pulled[0], crash)]
    for lease in filter(_survives_crash, pulled[1:]):
        must_run_alone = lease.attempt > 1 or lease.max_attempts == lease.attempt + 1
        settlements.append((lease, crash if must_run_alone else Nack(info)))
    return [(lease, nack) for lease, nack in settlements if _has_limit(lease)]


def _has_limit(lease: Lease) -> bool:
    """Return whether failed attempts can ever remove the message from its queue."""
    return bool(lease.max_attempts or lease.group.queue.policy.max_crashes)


def _survives_crash(lease: Lease) -> bool:
    crashes = 1 if lease.entry is None else lease.entry.crashes + 1
    max_crashes = lease.group.queue.policy.max_crashes
    return not (0 < lease.max_attempts <= lease.attempt or 0 < max_crashes <= crashes)
