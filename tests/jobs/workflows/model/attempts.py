"""The interpreter's steps and waits, and the outcomes that it keeps for a retry or a redrive."""

import copy
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial

from embedq import Reject, Retry
from tests.jobs.workflows.model.world import START

ENDED = ("succeeded", "failed", "cancelled")


class Stopped(BaseException):
    """Unwinds a function that must not run further steps."""


def to_ms(seconds):
    return round(seconds * 1000)


@dataclass(eq=False)
class Outcome:
    """What one call of a step or wait returned or raised."""

    #: "step", "retried step", "sleep", "signal", "gather" or "cancellation".
    kind: str
    name: str
    value: object = None
    error: BaseException | None = None
    #: Whether the job has since started a step, a gather or a `wait_for`, in any attempt.
    is_handled: bool = False
    #: Whether that has followed the error of a step in the same attempt, under another name.
    is_final: bool = False

    @property
    def is_step(self):
        return self.kind in {"step", "retried step"}


@dataclass
class Journal:
    """The outcomes that a later attempt must not repeat. `continue_as` starts a new one."""

    #: In the order in which they occurred.
    outcomes: list[Outcome] = field(default_factory=list)
    #: The times at which each step that is being retried has failed.
    failure_times: dict = field(default_factory=lambda: defaultdict(list))
    #: The children of each gather.
    children: dict = field(default_factory=dict)

    def named(self, name):
        """Return the errors that were stored under a name, followed by its result."""
        found = [each for each in self.outcomes if each.name == name]
        return sorted(found, key=lambda each: each.error is None)

    def discard(self, outcomes):
        self.outcomes = [each for each in self.outcomes if each not in outcomes]

    def last_wait(self):
        """Return the latest wait, unless a step has finished since or has handled its timeout."""
        for each in reversed(self.outcomes):
            if not each.name.startswith("step"):
                return None if each.error and each.is_handled else each
            if each.error is None:
                break
        return None

    def unhandled_wait(self):
        """Return the latest wait, or None if a step has started since."""
        waits = [each for each in self.outcomes if not each.name.startswith("step")]
        return waits[-1] if waits and not waits[-1].is_handled else None

    def mark_handled(self):
        for each in self.outcomes:
            each.is_handled = not each.is_step


class Attempt:
    """One call of a job function. The program calls these methods instead of embedq's."""

    def __init__(self, job):
        self.job, self.journal = job, job.journal
        self.stopped = False
        #: A cleanup that is requested later is raised by a wait, and not by a step.
        self.follows_cleanup_request = job.cleanup == "requested"
        self.next_arguments = None
        self.call_counts = Counter()
        self.errors_since_wait = []
        #: Each exception that the function has received, with its outcome.
        self.raised = []
        #: The outcomes that are never reopened.
        self.before_cancellation = []
        #: The outcome of the step, gather or `wait_for` that the function started last.
        self.latest = None

    def earlier_outcome(self, name):
        """Start a call, and return its outcome in an earlier attempt or None."""
        if self.stopped:
            raise Stopped
        if name.startswith(("step", "gather", "signal")):
            self.make_errors_final(name)
        outcomes = self.journal.named(name)[self.call_counts[name] :]
        return outcomes[0] if outcomes else None

    def make_errors_final(self, started):
        for _, each in self.raised:
            each.is_final |= each.is_step and each.name != started
        self.journal.outcomes += [each for each in self.errors_since_wait if each.is_final]
        self.errors_since_wait = [each for each in self.errors_since_wait if not each.is_final]

    def deliver(self, outcome):
        self.call_counts[outcome.name] += 1
        if outcome.kind == "cancellation":
            self.before_cancellation = [each for _, each in self.raised]
        if outcome.kind != "sleep":
            self.latest = outcome
        if outcome.error is not None:
            raise self.track(outcome.error, outcome)
        if outcome.kind == "gather":
            return [
                self.track(each, outcome) if isinstance(each, Exception) else each
                for each in outcome.value
            ]
        return outcome.value

    def track(self, error, outcome):
        error = copy.copy(error)
        self.raised.append((error, outcome))
        return error

    def store_errors(self):
        self.journal.outcomes += self.errors_since_wait
        self.errors_since_wait = []

    # Steps

    async def astep(self, name, function, *args, policy=None):
        outcome = self.earlier_outcome(name)
        if outcome is None:
            outcome = self.interrupt_step(name)
            outcome = outcome or await self.call_step(name, partial(function, *args), policy)
            if outcome.kind == "step" and outcome.error is not None:
                self.errors_since_wait.append(outcome)
            else:
                self.journal.outcomes.append(outcome)
                self.journal.failure_times.pop(name, None)
        return self.deliver(outcome)

    def interrupt_step(self, name):
        if self.follows_cleanup_request and self.job.cleanup == "requested":
            self.store_errors()
            return self.job.take_cancellation(name)
        return None

    async def call_step(self, name, function, policy):
        kind = "step" if policy is None else "retried step"
        while True:
            self.journal.mark_handled()
            try:
                return Outcome(kind, name, function())
            except Exception as error:  # noqa: BLE001
                backoff_s = policy and self.step_backoff(name, error, policy)
                if backoff_s is None:
                    return Outcome(kind, name, error=error)
            self.store_errors()
            if cancellation := await self.job.pause(name, self.job.after(backoff_s)):
                return cancellation

    def step_backoff(self, name, error, policy):
        """Count a failure. Return the seconds until the next call, or None to give up."""
        times = self.journal.failure_times[name]
        times.append(self.job.interpreter.now_ms)
        if len(times) == policy.max_attempts or policy.too_old((times[-1] - times[0]) / 1000):
            return None
        if isinstance(error, Retry):
            return error.delay
        if isinstance(error, Reject) or policy.gives_up(error):
            return None
        return policy.delay(len(times), None)

    # Waits

    async def wait(self, name, perform):
        outcome = self.earlier_outcome(name)
        self.store_errors()
        if outcome is None:
            if name.startswith(("gather", "signal")):
                self.journal.mark_handled()
            outcome = self.job.take_cancellation(name) or await perform()
            self.journal.outcomes.append(outcome)
            self.job.reset_attempts()
        return self.deliver(outcome)

    async def asleep(self, name, duration=None, *, until=None):
        async def perform():
            job = self.job
            deadline = to_ms((until - START).total_seconds()) if until else job.after(duration)
            return await job.pause(name, deadline) or Outcome("sleep", name)

        return await self.wait(name, perform)

    async def await_for(self, name, _type, *, timeout=None):
        async def perform():
            job = self.job
            if cancellation := await job.pause(name, job.after(timeout), has_arrived):
                return cancellation
            if has_arrived():
                return Outcome("signal", name, job.signals[name])
            return Outcome("signal", name, error=TimeoutError())

        def has_arrived():
            return name in self.job.signals

        return await self.wait(name, perform)

    async def agather(self, name, calls, *, timeout=None, return_exceptions=False):
        children = self.journal.children

        async def perform():
            job = self.job
            if name in children:
                children[name] = [job.repeat_child(child) for child in children[name]]
            else:
                children[name] = [job.enqueue_child(call) for call in calls]
            if cancellation := await job.pause(name, job.after(timeout), have_ended):
                return cancellation
            if not have_ended():
                return Outcome("gather", name, error=TimeoutError())
            results = [child.result_or_error() for child in children[name]]
            errors = [each for each in results if isinstance(each, Exception)]
            if errors and not return_exceptions:
                return Outcome("gather", name, error=errors[0])
            return Outcome("gather", name, results)

        def have_ended():
            return all(child.status.state in ENDED for child in children[name])

        return await self.wait(name, perform)

    async def acontinue_as(self, call):
        async def perform():
            self.stopped, self.next_arguments = True, call.arguments
            raise Stopped

        await self.wait(f"continue_as {self.call_counts.total()}", perform)

    # The cause of a failure

    def outcome_of(self, error):
        return next((outcome for raised, outcome in self.raised if raised is error), None)

    def raised_outcomes(self, error, *, context=False):
        """Return the outcomes that `error` is, was raised from, or contains."""
        if outcome := self.outcome_of(error):
            return [outcome]
        parts = [error.__cause__, context and error.__context__, *getattr(error, "exceptions", ())]
        return [x for part in parts if part for x in self.raised_outcomes(part, context=context)]

    def is_cancellation(self, error):
        if isinstance(error, BaseExceptionGroup):
            return all(map(self.is_cancellation, error.exceptions))
        return any(each.kind == "cancellation" for each in self.raised_outcomes(error))

    def has_final_member(self, error):
        """Return whether a group contains the error of a wait or of a step with a retry policy."""
        for member in getattr(error, "exceptions", ()):
            outcome = self.outcome_of(member)
            if outcome and outcome.error and outcome.kind not in {"step", "cancellation"}:
                return True
            if self.has_final_member(member):
                return True
        return False

    def requested(self, error):
        """Return the failed steps that the job's own `Retry` asks to run again."""
        if not isinstance(error, Retry) or self.outcome_of(error):
            return []
        outcomes = self.raised_outcomes(error, context=True)
        return [x for x in outcomes if x.is_step and x not in self.before_cancellation]

    def causes(self, error):
        """Return the outcomes that a redrive reopens after the function has raised `error`."""
        if outcomes := self.raised_outcomes(error):
            outcomes = [each for each in outcomes if each not in self.before_cancellation]
            return [each for each in outcomes if each.kind != "cancellation" and not each.is_final]
        latest = self.latest
        if latest is None or latest.is_handled or latest.is_final:
            return []
        if latest.kind in {"signal", "cancellation"}:
            return []
        if latest.kind == "gather" and any(isinstance(x, Exception) for x in latest.value or ()):
            return [latest]
        while error := error.__context__:
            if self.outcome_of(error) is latest:
                return [latest]
        return []
