"""The waits of one run of a job, and the ways in which they end the run."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from itertools import islice
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple, NoReturn, TypeVar

from msgspec.structs import replace

from embedq.broker.delivery import Delivery
from embedq.broker.dispositions import RELEASED, Suspended
from embedq.broker.jobs.suspension import Children, WaitRequest
from embedq.clock import SystemClock
from embedq.decisions import Reject
from embedq.errors import EmbedqError, JobCancelled, QueueNotFound, StaleLease, UsageError
from embedq.jobs.attempt import check_running, check_timeout, write_fenced
from embedq.jobs.concurrency import Overlaps, RunningStep, can_finish, error_identity, pauses_until
from embedq.jobs.journal import Journal, related_errors
from embedq.names import check_key
from embedq.storage.read.workflows import StoredWaitKind, WaitRecord
from embedq.support.locks import new_lock
from embedq.workers.outcomes import PermanentFailure

E = TypeVar("E", bound=Exception)

#: A job fails at this many names in a row for one gather with the same calls, and with any calls.
#: The latter allows a job that reads the next batch of work in each run.
_NAMES_FOR_SAME_CALLS: Final = 3
_NAMES_FOR_ANY_CALLS: Final = 100


class JobSuspended(BaseException):
    """Ends a run of a job at a wait. `except Exception` does not catch it."""


class Suspension(NamedTuple):
    """A wait that has not ended."""

    request: WaitRequest
    children: Children


class Continuation(NamedTuple):
    """The message body and the new headers of `continue_as`."""

    body: bytes
    headers: dict[str, str]


def reserve_name(used: set[str], name: str) -> None:
    """Add the name of a step or wait to those of a run, or raise UsageError."""
    check_key(name, "step name")
    if name in used:
        raise UsageError(
            f"step name {name!r} is used twice in this job",
            hint=f'in a loop, include the item in the name: f"{name}-{{index}}"; a renamed step '
            "runs again if you redrive the job, so keep the old name for the first item",
        )
    used.add(name)


class Waits:
    """The calls of `gather`, `wait_for`, `sleep` and `continue_as` in one run of a job.

    A wait that has not ended raises `JobSuspended`. The host learns of it only after the function
    has exited, so the next run cannot overlap with this run's `finally` blocks.
    """

    def __init__(self, delivery: Delivery[Any], used: set[str]) -> None:
        self.delivery = delivery
        self.used = used
        self.running: set[RunningStep] = set()
        #: The running steps that wait for their next attempt, and when it is due.
        self.backoffs: dict[RunningStep, int] = {}
        #: None until a step or wait needs it.
        self.loaded: Journal | None = None
        #: What ends the run when the function exits. An error is a refusal that fails the job.
        self.ending: Suspension | Continuation | UsageError | None = None
        self.cancellation: JobCancelled | None = None
        self.has_failed = False
        #: Whether the queue records the runs of steps. It is unknown until the first one.
        self.has_history: bool | None = None
        self._permanent: list[BaseException] = []
        self._signals: set[str] = set()
        self._started = SystemClock.monotonic()
        #: The sleeps and waits for signals that tasks have begun and that have not ended.
        self.begun: dict[str, WaitRequest] = {}
        self.overlaps = Overlaps()
        self._entering = new_lock()

    @property
    def journal(self) -> Journal:
        """The journal, which the first access loads."""
        if self.loaded is None:
            check_running(self.delivery)
            journal = Journal(self.delivery, self._started)
            self.loaded = self.loaded or journal  # type: ignore[redundant-expr]  # another thread
        return self.loaded

    def check_active(self) -> None:
        """Raise `JobSuspended` again if the job has caught it."""
        if self.ending is not None:
            raise JobSuspended

    def end_run(self, ending: Suspension | Continuation) -> NoReturn:
        """Raise `JobSuspended`, and remember why."""
        self.ending = self.ending or ending  # a concurrent task may have been first
        raise JobSuspended

    def back_off(self, step: RunningStep, due: int) -> None:
        """Suspend the job for the backoff of a step, as soon as that abandons no other step.

        It returns if the time `due` comes first.
        """
        with closing(self._backoff_pauses(step, due, is_blocking=True)) as pauses:
            for seconds in pauses:
                time.sleep(seconds)

    async def aback_off(self, step: RunningStep, due: int) -> None:
        """Async variant of `back_off`."""
        import asyncio  # noqa: PLC0415  # lazy import

        await asyncio.sleep(0)  # lets the steps of other tasks begin
        with closing(self._backoff_pauses(step, due, is_blocking=False)) as pauses:
            for seconds in pauses:
                await asyncio.sleep(seconds)

    def _backoff_pauses(
        self, step: RunningStep, due: int, *, is_blocking: bool
    ) -> Generator[float]:
        def should_suspend() -> bool:
            if self.ending is not None or delivery.cancelled or not delivery.lease.is_held:
                return True
            idle = {each for last in list(self.backoffs) for each in (last, *last.outer)}
            others = self.running - idle
            return not any(can_finish(each, is_blocking=is_blocking) for each in others)

        delivery, self.backoffs[step] = self.delivery, due
        try:
            yield from pauses_until(should_suspend, (due - self.journal.now_ms()) / 1000)
            if should_suspend():
                self.suspend_until(*min(self.backoffs.copy().items(), key=itemgetter(1)))
        finally:
            del self.backoffs[step]

    def suspend_until(self, step: RunningStep, due: int) -> NoReturn:
        """End the run for the backoff of a step."""
        self.end_run(Suspension(WaitRequest(step.name, "backoff", until=due), Children()))

    def refuse(self, error: UsageError) -> NoReturn:
        """Fail the job with `error` when the function exits, whatever it catches."""
        self.ending = error
        raise JobSuspended

    def replay_sleep(self, name: str) -> bool:
        """Pass a sleep that has ended, if that needs no request. This is a fast path."""
        journal = self.loaded
        if journal is None or self.ending is not None or journal.unsaved or self.running:
            return False
        if type(name) is not str or name not in journal.sleeps or name in self.used:
            return False
        self.used.add(name)
        journal.wait_count += 1
        return True

    def enter(
        self,
        request: WaitRequest,
        children: Callable[[], Children] = Children,
        differs: Callable[[str], bool] = bool,
    ) -> WaitRecord:
        """Return a wait that has ended, or raise `JobSuspended` or the job's cancellation.

        `differs` returns whether a stored digest belongs to other calls.
        """
        with self._entering:  # each of several concurrent waits must see what the others did
            return self._enter(request, children, differs)

    def _enter(
        self,
        request: WaitRequest,
        children: Callable[[], Children],
        differs: Callable[[str], bool],
    ) -> WaitRecord:
        delivery, name = self.delivery, check_key(request.name, "step name")
        self.check_active()
        if request.kind == "signal" and name in self._signals:
            raise UsageError(
                f"this job has already waited for the signal {name!r}",
                hint="a job receives one value per signal name; wait once with the whole timeout, "
                f'or wait for f"{name}-{{index}}" and send the signal with that name',
            )
        request = replace(request, position=len(self.used))
        reserve_name(self.used, name)
        if request.kind == "signal":
            self._signals.add(name)
        check_running(delivery)
        journal = self.journal
        journal.wait_count += 1
        journal.action_count += request.kind != "sleep"
        wait = self._stored_wait(request)
        error = _mismatch(request, wait, differs) if wait else self._changing_name(request)
        if error is not None:
            raise self.permanent(error)
        if is_new := name not in journal.sleeps and name not in journal.waits:
            journal.note_entries()
        # The run can recognize only its last unsaved error as a cause, but all replayed ones.
        needs_replay = is_new and len(journal.unsaved) > 1
        if wait is None or wait.state not in {"done", "timeout"} or needs_replay:
            self.end_run(Suspension(request, children()))
        journal.save_caught_errors()
        return wait

    def _stored_wait(self, request: WaitRequest) -> WaitRecord | None:
        """Return a wait from the journal or the host, or raise the job's cancellation."""
        journal, name = self.journal, request.name
        if name in journal.sleeps:
            return WaitRecord(0, name, "sleep", "done", 0, None, None, 0, 0, 0)
        wait = journal.waits.get(name)
        # The journal omits a large value.
        if wait is not None and (wait.kind, wait.state, wait.value) != ("signal", "done", None):
            return wait
        # The waits that are awaited together with the interrupted one raise too.
        if wait is not None or journal.interrupted.isdisjoint(self.overlaps.of(name)):
            wait = write_fenced(self.delivery, self.delivery.backend.admin.job_enter_wait, request)
            if wait is None or wait.state != "interrupted":
                return wait
            journal.interrupted.add(name)
        journal.save_caught_errors()
        raise self.cancelled()

    def _changing_name(self, request: WaitRequest) -> UsageError | None:
        """Return an error if the latest runs have each begun another gather at this point."""
        if request.kind != "gather" or self.delivery.attempt > 1:
            return None
        earlier: list[WaitRecord] = []
        for wait in islice(reversed(self.journal.waits.values()), _NAMES_FOR_ANY_CALLS - 1):
            is_reached = wait.name in self.used or wait.name in self.overlaps.of(request.name)
            if is_reached or (wait.kind, wait.position) != ("gather", request.position):
                break
            earlier.append(wait)
        same = sum(wait.digest == request.digest for wait in earlier)
        if same + 1 < _NAMES_FOR_SAME_CALLS and len(earlier) + 1 < _NAMES_FOR_ANY_CALLS:
            return None
        return UsageError(
            f"gather {request.name!r} was named {earlier[0].name!r} and {earlier[1].name!r} in "
            "the previous runs of this job, so each resumption enqueues its children again",
            hint="use the same name in every run, or compute the name in embedq.step; then "
            "redrive the job",
        )

    def cancelled(self) -> JobCancelled:
        """Return the error that a wait raises after `cancel(cleanup=True)`."""
        if self.cancellation is None:
            self.journal.note_cancellation()
        self.cancellation = self.cancellation or JobCancelled(
            f"job {self.delivery.id} was cancelled with cleanup",
            hint="undo the job's work in steps, then raise this error again",
            id=self.delivery.id,
        )
        return self.cancellation

    def permanent(self, error: E) -> E:
        """Record that every attempt would raise `error`, and return it."""
        self._permanent.append(error)
        return error

    def is_permanent(self, error: BaseException) -> bool:
        """Return whether every attempt would raise `error`, or a member of that group."""
        if isinstance(error, BaseExceptionGroup) and any(map(self.is_permanent, error.exceptions)):
            return True
        return error_identity(error) in map(error_identity, self._permanent)

    def is_cancellation(self, error: BaseException) -> bool:
        """Return whether `error` is the job's own cancellation, or was raised from it."""
        return any(each is self.cancellation for each in related_errors(error))

    # The end of the run

    def is_ending(self, error: BaseException) -> bool:
        """Return whether an exception of the job function ends the run without a failure."""
        if isinstance(error, BaseExceptionGroup):
            return all(map(self.is_ending, error.exceptions))
        if isinstance(self.ending, UsageError) and isinstance(error, Exception):
            return True
        if isinstance(error, JobSuspended):
            return self.ending is not None
        return self.is_cancellation(error)

    def fail(self, error: Exception) -> None:
        """Store why the attempt fails.

        Raises:
            Reject: A retry would raise the same exception.
        """
        self.has_failed, journal = True, self.loaded
        causes = [] if journal is None else journal.causes(error)
        diverged = next(
            (each for each in causes if journal and journal.has_diverged(each, self.used)), None
        )
        if journal is not None and journal.is_supported and journal.failures:
            with suppress(EmbedqError):  # the attempt must fail with its own exception
                journal.save_cause([] if diverged else causes, error)
        if diverged is not None:
            raise PermanentFailure(
                f"the job did not handle the stored error of step {diverged.name!r} as it had in "
                "an earlier run; see the traceback, correct the except block, and redrive the job"
            ) from error
        is_replayed = journal is not None and any(
            error_identity(each.error) == error_identity(error)
            and not journal.is_retried(each, error)
            for each in causes
        )
        if (is_replayed or self.is_permanent(error)) and not isinstance(error, Reject):
            raise PermanentFailure(f"every attempt would raise {type(error).__name__}") from error

    @property
    def ends_delivery(self) -> bool:
        """Whether the job is suspended, continued or cancelled instead of having a result."""
        return self.ending is not None or self._has_compensated()

    def _has_compensated(self) -> bool:
        if self.cancellation is not None:
            return True
        return self.loaded is not None and self.loaded.state.cleanup not in {None, "requested"}

    def _concurrent(self, request: WaitRequest) -> list[tuple[str, StoredWaitKind, int]]:
        """Return the other waits whose time starts now, although they are not open yet."""
        return [
            (name, each.kind, each.timeout_ms)
            for name, each in list(self.begun.items())
            if name != request.name and each.timeout_ms is not None and each.until is None
        ]

    def end_delivery(self) -> None:
        """Tell the host how the run has ended. Call it if `ends_delivery` is true."""
        delivery, backend, ending = self.delivery, self.delivery.backend, self.ending
        if isinstance(ending, UsageError):
            raise PermanentFailure(
                f"every attempt would raise {type(ending).__name__}"
            ) from ending
        check_timeout(delivery)
        outcome: Literal["suspended", "continued", "cancelled"] = "suspended"
        try:
            # A stale lease means that the job was cancelled, or that the previous host stored the
            # suspension and exited before it could respond. After the deletion of a child's queue,
            # the release below starts another run, which declares the queue again.
            with suppress(StaleLease, QueueNotFound):
                self.journal.save_caught_errors()
                if isinstance(ending, Suspension):
                    request = replace(ending.request, concurrent=self._concurrent(ending.request))
                    write_fenced(delivery, backend.admin.job_suspend, request, ending.children)
                elif ending is None or self._has_compensated():
                    outcome = "cancelled"
                    write_fenced(delivery, backend.admin.job_finish_cleanup)
                else:
                    outcome = "continued"
                    write_fenced(delivery, backend.admin.job_continue, *ending)
        except UsageError as error:
            if type(error) is not UsageError:
                raise
            raise PermanentFailure("the children of a gather could never run") from error
        if backend.local_engine is None or delivery.lease.is_held:
            backend.settle([(delivery.lease, RELEASED)])  # a client's session forgets the lease
        delivery.disposition = Suspended(outcome=outcome)


def _mismatch(
    request: WaitRequest, wait: WaitRecord, differs: Callable[[str], bool]
) -> UsageError | None:
    """Return an error if the stored wait is not the one that the job has reached."""
    hint = (
        "compute the arguments in embedq.step, and build the calls from its result; to repair "
        "this job, restore its calls or rename the gather, which runs all of them, and redrive it"
    )
    if (wait.kind, wait.total) != (request.kind, request.total):
        return UsageError(
            f"step {request.name!r} is {_describe(request)}, but it was {_describe(wait)} "
            "in an earlier run of this job",
            hint=hint if wait.kind == request.kind else "rename the step, then redrive the job",
        )
    if wait.digest != request.digest and differs(wait.digest):
        return UsageError(
            f"gather {request.name!r} has calls with other arguments or in another order than in "
            "an earlier run of this job, so the stored results do not belong to them",
            hint=hint,
        )
    return None


def _describe(wait: WaitRequest | WaitRecord) -> str:
    if wait.kind == "gather":
        return f"a gather of {wait.total} call{'' if wait.total == 1 else 's'}"
    return "a sleep" if wait.kind == "sleep" else "a wait for a signal"
