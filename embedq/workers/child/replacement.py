"""Decides whether a worker process may run further calls after a timeout or an abort.

An interruption can leave an object that calls share, such as a connection, in the middle of a
request. The next call could then read the previous reply, so a timeout always replaces the
process. If an abort has only cancelled a task, or has found the call ended, the process is kept
until a call fails.
"""

from __future__ import annotations

from contextlib import suppress

from embedq.broker.backend import Backend
from embedq.broker.dispositions import Ack, Disposition, Nack, Rejected
from embedq.decisions import Retry
from embedq.errors import EmbedqError
from embedq.workers.calling.invocation import Invocation, Settlements


class ReplacementPolicy:
    """The interruptions of one worker process."""

    def __init__(self) -> None:
        #: Why the process must start no further call, or "" if it can continue.
        self.reason = ""
        #: The jobs, or None for a consumer, that have not succeeded since their abort.
        self.interrupted: set[str | None] = set()

    def require_after_abort(self) -> None:
        """Replace the process when the current call has ended. Signal-safe."""
        self.reason = "an aborted call"

    def record(self, invocation: Invocation, settlements: Settlements) -> None:
        """Record a call that was interrupted, or that has ended while `interrupted` has items."""
        if invocation.cancel_reason == "timeout":
            self.reason = "a timeout"
            return
        if invocation.cancel_reason is not None:
            self.interrupted.add(invocation.route.job)
            return
        # `settlements` omits the deliveries that the handler has settled itself.
        outcomes = [each.disposition for each in invocation.deliveries if each.settled]
        outcomes += [outcome for _, outcome in settlements]
        if _has_failed(invocation.error, outcomes):
            self.reason = "a failure that followed an interrupted call"
        elif all(isinstance(each, Ack) for each in outcomes):
            self.interrupted.discard(invocation.route.job)


def _has_failed(error: BaseException | None, outcomes: list[Disposition | None]) -> bool:
    """A retry without an error is no failure: a job that polls must keep its caches."""
    if any(isinstance(each, Rejected) for each in outcomes):
        return True
    if isinstance(error, Retry):
        has_context = error.__context__ is not None and not error.__suppress_context__
        return has_context or error.__cause__ is not None
    return error is not None or any(isinstance(each, Nack) and each.error for each in outcomes)


def has_ended_before_abort(backend: Backend, invocation: Invocation) -> bool:
    """Return whether an interruptible call was cancelled, and has ended before the pool's signal.

    Only the job's stored state counts, because a purge or an outage can also end a lease.
    """
    lease = invocation.leases[0]
    if invocation.cancel_reason is not None:
        return False
    if invocation.has_stale_write or (not lease.is_held and invocation.is_interruptible):
        with suppress(EmbedqError):  # The host is unavailable.
            record = backend.admin.job_get(lease.seq)
            return record is not None and record.state == "cancelled"
    return False
