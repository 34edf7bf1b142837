"""The waits of one run of a job, and the suspension that ends the run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from embedq.broker.delivery import Delivery
from embedq.broker.dispositions import RELEASED, SUSPENDED
from embedq.broker.jobs.suspension import Children, WaitRequest
from embedq.errors import QueueNotFound, StaleLease, UsageError
from embedq.jobs.attempt import check_running, check_timeout, write_fenced
from embedq.jobs.call_digest import calls_differ
from embedq.names import check_key
from embedq.storage.read.workflows import WaitRecord
from embedq.workers.outcomes import PermanentFailure

E = TypeVar("E", bound=Exception)


class JobSuspended(BaseException):
    """Ends a run of a job at a wait. `except Exception` does not catch it."""


class Waits:
    """The calls of `gather`, `wait_for` and `sleep` in one run of a job.

    A wait that has not ended raises `JobSuspended`. The host learns of it only after the function
    has exited, so the next run cannot overlap with this run's `finally` blocks.
    """

    def __init__(self, delivery: Delivery[Any], reserve_name: Callable[[str], None]) -> None:
        self.delivery = delivery
        self._reserve_name = reserve_name
        self._suspension: tuple[WaitRequest, Children] | None = None
        self._permanent: list[Exception] = []
        self._signals: set[str] = set()

    @property
    def is_suspending(self) -> bool:
        """Whether the run has reached a wait that has not ended."""
        return self._suspension is not None

    def check_active(self) -> None:
        """Raise `JobSuspended` again if the job has caught it."""
        if self._suspension is not None:
            raise JobSuspended(self._suspension[0].name)

    def enter(
        self, request: WaitRequest, children: Callable[[], Children] = Children
    ) -> WaitRecord:
        """Return a wait that has ended, or raise `JobSuspended`."""
        delivery = self.delivery
        check_key(request.name, "step name")
        if request.kind == "signal" and request.name in self._signals:
            self.check_active()
            raise UsageError(
                f"this job has already waited for the signal {request.name!r}",
                hint="a job receives one value per signal name; wait once with the whole timeout, "
                f'or wait for f"{request.name}-{{index}}" and send the signal with that name',
            )
        self._reserve_name(request.name)
        if request.kind == "signal":
            self._signals.add(request.name)
        check_running(delivery)
        wait = write_fenced(delivery, delivery.backend.admin.job_enter_wait, request)
        if wait is not None and (error := _mismatch(request, wait)):
            raise self.permanent(error)
        if wait is not None and wait.state in {"done", "timeout"}:
            return wait
        suspension = (request, children())
        self._suspension = self._suspension or suspension  # a concurrent task may have been first
        raise JobSuspended(request.name)

    def permanent(self, error: E) -> E:
        """Record that every attempt would raise `error`, and return it."""
        self._permanent.append(error)
        return error

    def handle(self, error: BaseException) -> bool:
        """Return whether the exception that ended the run is its suspension.

        Raises:
            Reject: A retry would raise the same exception.
        """
        if any(error is each for each in self._permanent):
            raise PermanentFailure(f"every attempt would raise {type(error).__name__}") from error
        if isinstance(error, BaseExceptionGroup):
            return self.is_suspending and error.split(JobSuspended)[1] is None
        return self.is_suspending and isinstance(error, JobSuspended)

    def suspend(self) -> None:
        """Store the wait and its children, which ends the delivery."""
        assert self._suspension is not None  # noqa: S101  # see `is_suspending`
        delivery, backend = self.delivery, self.delivery.backend
        check_timeout(delivery)
        try:
            # A stale lease means that the job was cancelled, or that the previous host stored the
            # suspension and exited before it could respond. After the deletion of a child's queue,
            # the release below starts another run, which declares the queue again.
            with suppress(StaleLease, QueueNotFound):
                write_fenced(delivery, backend.admin.job_suspend, *self._suspension)
        except UsageError as error:
            if type(error) is not UsageError:
                raise
            raise PermanentFailure("the children of a gather could never run") from error
        if backend.local_engine is None or delivery.lease.is_held:
            backend.settle([(delivery.lease, RELEASED)])  # a client's session forgets the lease
        delivery.disposition = SUSPENDED


def _mismatch(request: WaitRequest, wait: WaitRecord) -> UsageError | None:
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
    if calls_differ(wait.digest, request.digest):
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
