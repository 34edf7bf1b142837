"""Let the running steps of a failing attempt finish, so that its retry does not repeat them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, Protocol

from embedq.broker.jobs.calls import call_timeout
from embedq.clock import SystemClock
from embedq.decisions import Reject, snooze_in
from embedq.jobs.workflows import concurrency
from embedq.jobs.workflows.concurrency import RunningStep, pauses_until
from embedq.jobs.workflows.waits import Waits
from embedq.workers.reporting.running_job import CURRENT_JOB

#: The part of a job's timeout that waiting for its tasks or steps does not use.
TIMEOUT_MARGIN: Final = 0.2


class Attempt(Protocol):
    """The part of `JobContext` that determines the remaining timeout."""

    started: float

    @property
    def job_timeout(self) -> float | None:
        """The job's `timeout` in seconds."""


def pauses_for_steps(
    waits: Waits, error: Exception, running: Iterable[RunningStep]
) -> Iterator[float]:
    """Refuse new steps, and yield the seconds that the caller sleeps until `running` have ended.

    Only the first call in a run waits, and only if a retry can follow. The host also accepts the
    result of a step after the attempt, until another attempt starts.
    """
    is_first, waits.has_failed = not waits.has_failed, True
    delivery, steps = waits.delivery, list(running)
    if not (is_first and steps) or isinstance(error, Reject) or waits.is_permanent(error):
        return
    if delivery.attempt == delivery.lease.max_attempts and snooze_in(error) is None:
        return

    def is_done() -> bool:
        has_ended = delivery.cancelled.requested == "timeout" or not delivery.lease.is_held
        return has_ended or waits.running.isdisjoint(steps)

    seconds = within_timeout(waits, CURRENT_JOB.get(), concurrency.CONCURRENT_STEPS_S)
    yield from pauses_until(is_done, seconds)


def within_timeout(waits: Waits, job: Attempt, seconds: float) -> float:
    """Return `seconds`, or a shorter time that leaves the job some of its timeout."""
    if timeout := call_timeout(waits.delivery.raw, job.job_timeout):
        used = SystemClock.monotonic() - job.started
        return min(seconds, timeout * (1 - TIMEOUT_MARGIN) - used)
    return seconds
