"""Dispositions: the ways in which a consumer can settle a delivery."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final, Literal

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import InvalidOption, StorageError, short_repr
from embedq.message import ErrorInfo

#: The default `moved_by` value of a message that was rejected by id.
BY_ID: Final = "settle_by_id"
#: The start of a dead letter's detail, if the job would otherwise have run again.
NOT_REPEATED: Final = "not repeated because of at_most_once=True"
#: The delay after a failure of the store has ended a handler call.
STORE_RETRY_S: Final = 5.0
#: The details of an error about a backup, or about opening a broker. A handler's store is open.
_OTHER_FILES: Final = frozenset({"backup", "opening"})


@dataclass(frozen=True, slots=True)
class Ack:
    """The message was processed successfully."""


#: The job name, its JSON return value, its start time in ms, and the result's lifetime in ms.
JobResult = tuple[str, bytes, int, int]
#: JSON never contains this byte. It separates the value from a `LogChunk`, so that the job's last
#: log records take the same path as its result and are stored in the same commit.
LOG_SEPARATOR: Final = 0


@dataclass(frozen=True, slots=True, init=False)
class AckWithResult(Ack):
    """A job succeeded. Its result is stored in the same commit as the acknowledgement.

    Crash recovery must not replace it with a plain `Ack`, which would lose the result. `run_us`
    is the job's duration in microseconds, which the time of a prefetched commit would overstate.
    """

    result: JobResult
    run_us: int | None = None

    def __init__(self, result: JobResult, run_us: int | None = None) -> None:
        # The generated method of a frozen dataclass calls `object.__setattr__`, which is slower.
        _set_result(self, result)
        _set_run_us(self, run_us)


_set_result: Final = vars(AckWithResult)["result"].__set__
_set_run_us: Final = vars(AckWithResult)["run_us"].__set__


@dataclass(frozen=True, slots=True)
class Nack:
    """The attempt failed. The message is retried, or dead-lettered if no attempts remain.

    Attributes:
        error: The error to record for the attempt.
        delay_s: Seconds until the next attempt.
        outcome: The outcome to record for the attempt. `CRASHED` has the effects of a kill.
        tail: Ignore the delay and requeue behind all waiting messages of the same priority. A
            message with an ordering key keeps its position.
    """

    error: ErrorInfo | None = None
    delay_s: float = 0.0
    outcome: Outcome = Outcome.FAILED
    tail: bool = False


@dataclass(frozen=True, slots=True)
class Rejected:
    """The message is dead-lettered regardless of its remaining attempts.

    Attributes:
        reason: The dead letter's reason.
        detail: A free-text explanation.
        error: The error to record for the attempt.
        by: Who rejected the message.
        outcome: The outcome to record for the attempt.
        logged: The worker logs the failure, so the host does not.
        deliberate: The handler chose to reject the message. Only the worker's log uses this.
    """

    reason: Reason = Reason.REJECTED
    detail: str = ""
    error: ErrorInfo | None = None
    by: str = ""
    outcome: Outcome = Outcome.FAILED
    logged: bool = field(default=False, compare=False)
    deliberate: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Released:
    """The message is requeued without counting an attempt.

    Attributes:
        tail: Requeue behind all waiting messages of the same priority instead of at the original
            position. A message with an ordering key keeps its position.
        unstarted: No handler received the message. If it was prefetched, statistics and events
            omit the delivery.
        delay_s: Seconds until the next delivery. It excludes `tail` and `unstarted`.
        error: The failure of the store that caused the release. It is logged, but not stored.
    """

    tail: bool = False
    unstarted: bool = False
    delay_s: float = 0.0
    error: ErrorInfo | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class Suspended(Released):
    """A run of a job has ended its own lease, as with `Admin.job_open_waits`."""

    outcome: Literal["suspended", "continued", "cancelled"] = "suspended"


@dataclass(frozen=True, slots=True)
class Snoozed(Released):
    """A delayed release that the handler has requested. The status of a job counts it."""


Disposition = Ack | Nack | Rejected | Released
ACK: Final = Ack()
RELEASED: Final = Released()
RELEASED_TO_TAIL: Final = Released(tail=True)
UNSTARTED: Final = Released(unstarted=True)


def timeout_rejection(error: ErrorInfo, by: str) -> Rejected:
    """Return the disposition of an attempt that has timed out, if its policy does not retry it."""
    detail = "the attempt has timed out, and give_up_on matches TimeoutError"
    return Rejected(Reason.REJECTED, detail, error, by, Outcome.TIMED_OUT)


def release_for(error: BaseException | None, seen: tuple[int, ...] = ()) -> Released | None:
    """Return a release if a temporary failure of the store has caused a handler's exception.

    It must be the exception itself, one of its explicit causes, or each member of its group.
    """
    while error is not None and id(error) not in seen:
        seen += (id(error),)
        if isinstance(error, StorageError):
            if not error.retryable or error.details.keys() & _OTHER_FILES:
                return None
            info = ErrorInfo.capped(type(error).__name__, error.message)
            return Released(delay_s=STORE_RETRY_S, error=info)
        if isinstance(error, BaseExceptionGroup):
            releases = [release_for(each, seen) for each in error.exceptions]
            return None if None in releases else releases[0]
        error = error.__cause__
    return None


def without_repeat(disposition: Disposition, by: str) -> Disposition:
    """Replace a retry or a release with a dead letter, for a lease with a start marker."""
    failed = f"{NOT_REPEATED}; the run failed"
    match disposition:
        case Snoozed():
            error = ErrorInfo(
                "Snooze",
                "a job with at_most_once=True cannot start again; raise Snooze inside a step, "
                "which repeats only that step",
            )
            return Rejected(Reason.MAX_ATTEMPTS, f"{NOT_REPEATED}; the run snoozed", error, by)
        case Released(error=ErrorInfo() as error):
            return Rejected(Reason.MAX_ATTEMPTS, failed, error, by)
        case Released():
            error = ErrorInfo("Interrupted", "the worker stopped before the job had finished")
            return Rejected(Reason.MAX_ATTEMPTS, f"{NOT_REPEATED}; the run was stopped", error, by)
        case Nack() if disposition.outcome is not Outcome.CRASHED:  # see `CrashTask`
            return Rejected(
                Reason.MAX_ATTEMPTS, failed, disposition.error, by, disposition.outcome
            )
        case Rejected(Reason.MAX_ATTEMPTS) if not disposition.detail.startswith(NOT_REPEATED):
            return replace(disposition, detail=failed)
        case _:
            return disposition


def parse_disposition(how: object, reason: str = "", by: str = BY_ID) -> Disposition:
    """Convert "ack", "nack", "reject" or "release" to a disposition, or raise InvalidOption."""
    dispositions: dict[object, Disposition] = {
        "ack": ACK,
        "nack": Nack(),
        "reject": Rejected(detail=reason, by=by),
        "release": RELEASED,
    }
    disposition = dispositions.get(how) if isinstance(how, str) else None
    if disposition is None:
        raise InvalidOption(
            f"how={short_repr(how)} is not a valid way to settle a message",
            hint=f"use one of: {', '.join(map(str, dispositions))}",
            argument="how",
        )
    return disposition
