"""What an action on one job has done, for the dashboard, the HTTP API and the command line.

The texts are fixed, so that a link to the dashboard cannot choose the text of a notice.
"""

from __future__ import annotations

from enum import Enum


class ActionOutcome(Enum):
    """The value is a sentence for the user. The HTTP API sends the name in lower case."""

    RECEIVED = "Signal sent. The job's wait has received it."
    KEPT = (
        "Signal stored, but not received: the job is not waiting for this name. Only a later wait "
        "with exactly this name receives it."
    )
    LATE = (
        "Signal stored, but too late: the first() that waited for it had already ended. Only a "
        "later wait with this name receives it."
    )
    KEPT_FOR_REDRIVE = "Signal stored. The job has failed, and can read it only after a redrive."
    REPLACED = "Signal replaced. The job has failed, and reads the new value after a redrive."
    DUPLICATE = "Not changed: the job has already been sent this signal."

    CANCELLED = "Cancelled."
    CANCELLED_WHILE_RUNNING = (
        "Cancelled while it was running. Its result is discarded, but its function can continue "
        "until it returns or reaches its next step."
    )
    ALREADY_CANCELLED = "Not changed: the job was already cancelled."
    CLEANUP_STARTED = (
        "Cancellation with cleanup requested. The job is cancelled when it has compensated."
    )
    CLEANUP_PENDING = (
        "Cancellation with cleanup requested. The job is not cancelled yet: it stops at its next "
        "wait, and can still succeed if it has none."
    )
    WAS_RUNNING = "Not cancelled: the job had started running. Cancel it again to confirm that."
    HAS_SUCCEEDED = "Not cancelled: the job has already succeeded."
    HAS_FAILED = "Not cancelled: the job has already failed."

    DUE = "The job is due now."
    ALREADY_DUE = "Not changed: the job is already queued or running."
    IS_SUSPENDED = "Not changed: the job waits for a signal, a child or the end of a sleep."
    HAS_FINISHED = "Not changed: the job has already finished."

    @property
    def is_as_requested(self) -> bool:
        """Whether the action has had its full effect, so that the notice is not a warning."""
        return self in {
            ActionOutcome.RECEIVED,
            ActionOutcome.KEPT_FOR_REDRIVE,
            ActionOutcome.REPLACED,
            ActionOutcome.CANCELLED,
            ActionOutcome.CLEANUP_STARTED,
            ActionOutcome.DUE,
        }

    @property
    def is_refused_cancel(self) -> bool:
        """Whether the job is neither cancelled nor asked to stop."""
        return self in {
            ActionOutcome.WAS_RUNNING,
            ActionOutcome.HAS_SUCCEEDED,
            ActionOutcome.HAS_FAILED,
        }
