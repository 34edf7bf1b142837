"""The end of a run that has used steps or waits: its failure, suspension or cancellation."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from typing import Literal

from embedq.broker.dispositions import RELEASED, Suspended
from embedq.broker.jobs.suspension import Opening
from embedq.broker.redaction.redaction import safe_redactor
from embedq.decisions import Reject, snooze_in
from embedq.errors import EmbedqError, JobFailed, QueueNotFound, StaleLease, UsageError
from embedq.jobs.running.attempt import (
    call_store,
    check_drain,
    check_timeout,
    store_supervised_progress,
    write_fenced,
)
from embedq.jobs.workflows import concurrency
from embedq.jobs.workflows.concurrency import can_finish, pauses_until
from embedq.jobs.workflows.failing import Attempt, pauses_for_steps, within_timeout
from embedq.jobs.workflows.failures import among, nearest, related_errors, requested
from embedq.jobs.workflows.journal import Journal
from embedq.jobs.workflows.replay import save_suspension
from embedq.jobs.workflows.waits import Continuation, JobSuspended, Waits
from embedq.message import ErrorInfo
from embedq.storage.read.journal import describe_stored
from embedq.storage.read.timeline import STEP_FAILURES_MAX, StepFailure
from embedq.workers.outcomes import PermanentFailure, reported_error

_log = logging.getLogger("embedq.jobs")


def is_ending(waits: Waits, error: BaseException) -> bool:
    """Return whether an exception of the job function ends the run without `fail`."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_ending(waits, each) for each in error.exceptions)
    if isinstance(waits.ending, Exception) and isinstance(error, Exception):
        return True
    if isinstance(error, JobSuspended):
        return waits.ending is not None or waits.continuation is not None
    return waits.is_cancellation(error)


def fail(waits: Waits, error: Exception) -> None:
    """Store why the attempt fails.

    Raises:
        Reject: A retry would raise the same exception, or exceed the attempts of the job.
    """
    for seconds in pauses_for_steps(waits, error, filter(can_finish, list(waits.running))):
        time.sleep(seconds)
    journal = waits.loaded
    try:
        if journal is not None and _fail_with_journal(waits, journal, error):
            return
    finally:
        if snooze_in(error) is None:
            save_step_failures(waits)
    if waits.is_permanent(error) and not isinstance(error, Reject):
        raise _permanent(error)


def has_step_failures(waits: Waits) -> bool:
    """Return whether the run has errors of steps that are not in the stored journal."""
    return waits.loaded is not None and bool(waits.loaded.unsaved)


def save_step_failures(waits: Waits) -> None:
    """Store those errors for the timeline, in one commit at the end of the attempt."""
    if not has_step_failures(waits):
        return
    delivery = waits.delivery
    hide = safe_redactor(delivery.backend.redact)
    failures = []
    for each in waits.journal.unsaved[-STEP_FAILURES_MAX:]:
        if (entry := each.unsaved) and (error := describe_stored(entry.error)):
            shown = ErrorInfo.capped(error.type, hide(waits.redact(error.message)))
            failures.append(StepFailure(entry.name, entry.number, entry.first_failed, shown))
    with suppress(EmbedqError):  # the outcome of the attempt does not depend on them
        save = delivery.backend.admin.job_save_step_failures
        write_fenced(delivery, save, delivery.attempt, failures)


def _fail_with_journal(waits: Waits, journal: Journal, error: Exception) -> bool:
    """Store the cause. Return whether `error` asks to repeat a step."""
    with suppress(EmbedqError):  # the attempt must fail with its own exception
        journal.save_observations()
    delivery, causes = waits.delivery, journal.causes(error)
    asked = requested(journal.failures, error)
    asked += [each for each in journal.receipts.not_handed_over(error) if each not in asked]
    asked = journal.reopenable(asked)
    others = [each for each in causes if each not in asked]
    diverged = next((each for each in others if journal.has_diverged(each, waits.used)), None)
    open_causes = [each for each in causes if each.kind == "caught" and not each.is_handled]
    repeated = [*journal.reopenable(open_causes), *asked]
    retried = [] if diverged else [each for each in repeated if each.unsaved is None]
    with suppress(EmbedqError):
        journal.save_unfinished(asked)
        if journal.has_stored_failures:
            journal.save_cause([] if diverged else causes, retried, error)
    if diverged is not None:
        raise PermanentFailure(
            f"the job did not handle the stored error of step {diverged.name!r} as it had in "
            "an earlier run; correct the except block and redrive the job, or run the step again "
            f"with --reopen {diverged.name!r}"
        ) from error
    if isinstance(error, Reject):
        return False
    for each in nearest(journal.failures, error):
        if each.is_handled and each not in asked:
            raise _final_error(each.name, error)
    if any(each.kind != "caught" for each in among(others, [error])):
        raise _permanent(error)
    # The attempts start again after each new wait, which must not allow an endless loop.
    for each in retried if snooze_in(error) is None else ():
        repetitions = journal.reopened.get(each.name, 0) + 1
        if delivery.attempt < delivery.lease.max_attempts <= repetitions:
            raise PermanentFailure(
                f"step {each.name!r} has failed in {repetitions} attempts, which is max_attempts"
            ) from error
    return bool(asked)


def _final_error(name: str, error: BaseException) -> PermanentFailure:
    failure = PermanentFailure(
        f"the failure of step {name!r} is final, because the job has started another step or wait "
        f"after it; to run it again, redrive the job with --reopen {name!r}, or have the job "
        f"raise Retry while it handles the error, or Retry(reopen=[{name!r}]) later"
    )
    failure.__cause__ = reported_error(error)
    return failure


def _permanent(error: BaseException) -> PermanentFailure:
    error = reported_error(error)
    reason = f"every attempt would raise {type(error).__name__}"
    # The reason names the child, because the stored errors of nested children are truncated.
    children = (x.details.get("id") for x in related_errors(error) if isinstance(x, JobFailed))
    if child := next(children, None):
        reason += (
            f"; read the error of job {child}, and if it asks for an option of redrive, "
            "first redrive that job with it"
        )
    failure = PermanentFailure(reason)
    failure.__cause__ = error
    return failure


def ends_delivery(waits: Waits) -> bool:
    """Return whether the job is suspended, continued or cancelled instead of having a result."""
    waits.check_substitutions()
    waits.ending = waits.ending or waits.continuation
    return waits.ending is not None or waits.is_told_to_stop or _has_compensated(waits)


def _has_compensated(waits: Waits) -> bool:
    if waits.cancellation is not None:
        return True
    return waits.loaded is not None and waits.loaded.state.cleanup not in {None, "requested"}


def finish_overdue_steps(waits: Waits, job: Attempt) -> None:
    """Delay the suspension of a `def` job until its slow steps have stored their results.

    The function has exited, so its `finally` blocks have stopped any step that runs until then.
    """
    delivery, steps = waits.delivery, [each for each in list(waits.running) if each.is_overdue]

    def is_done() -> bool:
        has_ended = delivery.cancelled.requested is not None or not delivery.lease.is_held
        return has_ended or waits.running.isdisjoint(steps)

    if steps and isinstance(waits.ending, Opening):
        _log.warning(
            "job %s delays its suspension until step %r has finished; if that step runs until the "
            "job stops it, stop it in a finally block",
            delivery.id,
            min(each.name for each in steps),
        )
        limit_s = within_timeout(waits, job, concurrency.OVERDUE_STEPS_S)
        for seconds in pauses_until(is_done, limit_s):
            time.sleep(seconds)
    for step in waits.running.intersection(steps):
        waits.running.discard(step)
        _log.warning("%s", step.warning())


def end_delivery(waits: Waits) -> None:
    """Tell the host how the run has ended. Call it if `ends_delivery` is true."""
    delivery, ending = waits.delivery, waits.ending
    if isinstance(ending, Exception):
        waits.has_failed = True
        with suppress(EmbedqError):
            waits.journal.save_observations()
            waits.journal.save_unfinished([])
            waits.journal.save_cause([], [], ending)
        save_step_failures(waits)
        if isinstance(ending, Reject):
            raise ending
        raise _permanent(ending) from ending
    check_timeout(delivery)
    if isinstance(ending, Opening) or _has_compensated(waits):
        check_drain(delivery)  # the steps before the wait, or the compensation, may be incomplete
    store_supervised_progress(delivery)
    delivery.is_settling = True
    try:
        delivery.disposition = _commit_ending(waits, ending)
    finally:
        delivery.is_settling = False


def _commit_ending(waits: Waits, ending: Opening | Continuation | None) -> Suspended:
    delivery, backend = waits.delivery, waits.delivery.backend
    outcome: Literal["suspended", "continued", "cancelled"] = "suspended"
    try:
        # A stale lease means that the job was cancelled, or that the previous host stored the
        # suspension and exited before it could respond. After the deletion of a child's queue,
        # the release below starts another run, which declares the queue again.
        with suppress(StaleLease, QueueNotFound):
            waits.journal.save_caught_errors()
            if isinstance(ending, Opening):
                _suspend(waits, ending)
            elif ending is None or _has_compensated(waits):
                outcome = "cancelled"
                write_fenced(delivery, backend.admin.job_finish_cleanup)
            else:
                outcome = "continued"
                waits.journal.save_observations()  # a signal with a turn has been read
                write_fenced(delivery, backend.admin.job_continue, *ending)
    except UsageError as error:
        if type(error) is not UsageError:
            raise
        raise PermanentFailure("the children of a gather could never run") from error
    if backend.local_engine is None or delivery.lease.is_held:
        # A client's session forgets the lease.
        with suppress(StaleLease):
            call_store(delivery, backend.settle, [(delivery.lease, RELEASED)])
    return Suspended(outcome=outcome)


def _suspend(waits: Waits, first: Opening) -> None:
    journal, delivery = waits.journal, waits.delivery
    others = [each for each in waits.parked if each.request.name != first.request.name]
    # A backoff does not start the attempts again, so the job's retries still see new ones.
    is_wait = any(each.request.kind != "backoff" for each in (first, *others))
    if is_wait and journal.resumed.steps and not (journal.is_concurrent or waits.running):
        journal.adopt_code(())  # the next run could not tell that its steps are new
    journal.save_observations(with_attempts=is_wait)
    has_backoff = any(each.request.kind == "backoff" for each in (first, *others))
    save_suspension(delivery, journal.state, has_backoff=has_backoff)
    if journal.is_concurrent or others:
        open_waits(waits, [first, *others], sorted(waits.abandoned), suspends=True)
    else:
        write_fenced(delivery, delivery.backend.admin.job_open_waits, [first], [], True)


def open_waits(
    waits: Waits, openings: list[Opening], abandoned: list[str], *, suspends: bool
) -> None:
    """Open waits in one commit, unless their children together exceed `batch_bytes`."""
    delivery, backend = waits.delivery, waits.delivery.backend
    remaining, last = backend.limits.batch_bytes, []
    for each in openings:
        size = sum(map(len, each.children.bodies)) if each.children else 0
        if size > remaining:
            write_fenced(delivery, backend.admin.job_open_waits, [each], [], False)
            last.append(Opening(each.request))
        else:
            remaining -= size
            last.append(each)
    write_fenced(delivery, backend.admin.job_open_waits, last, abandoned, suspends)
