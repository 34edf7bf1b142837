"""A reference interpreter for generated programs, which follows docs/workflows.md.

A job is a coroutine that blocks at a wait and continues from there, so nothing is suspended or
resumed. Its function is called again only after a failed attempt, a redrive or `continue_as`.
"""

import itertools
import types
from dataclasses import dataclass
from functools import partial

from embedq import JobCancelled, JobFailed, Reject
from embedq.testing import Crash
from tests.jobs.workflows.model.attempts import ENDED, Attempt, Journal, Outcome, Stopped, to_ms
from tests.jobs.workflows.model.world import ROOT, Status, World

MAX_CRASHES = 3


@types.coroutine
def block(deadline_ms, condition=lambda: False):
    """Pause the job until the deadline, which can be None, or until the condition is true."""
    yield deadline_ms, condition


class Job:
    """An enqueued call, with its attempts and the operations of its handle."""

    def __init__(self, interpreter, call, parent=None):
        self.interpreter, self.call, self.parent = interpreter, call, parent
        self.id = next(interpreter.ids)
        self.journal = Journal()
        self.signals = {}
        self.children = []
        #: None, "requested", or "raised" once a wait or step has raised JobCancelled.
        self.cleanup = None
        #: The outcomes that failed the latest attempt.
        self.causes = []
        self.skips_retry_delay = False
        self.expiry_ms = None
        self.start(call.arguments)
        interpreter.jobs.append(self)

    def start(self, arguments):
        self.arguments = arguments
        self.status = Status("queued")
        self.attempt = Attempt(self)
        self.reset_attempts()
        self.coroutine = self.run()
        self.deadline_ms, self.condition = None, lambda: True

    def reset_attempts(self):
        self.failures = self.crashes = 0

    def after(self, seconds):
        return None if seconds is None else self.interpreter.now_ms + to_ms(seconds)

    def enqueue_child(self, call):
        self.children.append(Job(self.interpreter, call, self))
        return self.children[-1]

    def repeat_child(self, child):
        """Return the job that replaces a child in a reopened gather."""
        if child.status.state == "cancelled":
            return self.enqueue_child(child.call)
        child.redrive()
        return child

    def has_expired(self):
        return self.expiry_ms is not None and self.expiry_ms <= self.interpreter.now_ms

    def has_lost_parent(self):
        """Return whether an ancestor has expired or continued, which deletes its gathers."""
        if (parent := self.parent) is None:
            return False
        is_listed = any(self in each for each in parent.journal.children.values())
        return not is_listed or parent.has_expired() or parent.has_lost_parent()

    def result_or_error(self):
        if self.status.state == "failed":
            return JobFailed("failed", id=self.id)
        return (
            JobCancelled("cancelled") if self.status.state == "cancelled" else self.status.detail
        )

    # Running

    async def run(self):
        while self.status.state not in ENDED:
            self.status = Status("running")
            attempt = self.attempt = Attempt(self)
            try:
                result = await self.call.function(*self.arguments)
            except Stopped:
                if attempt.next_arguments is not None:
                    self.continue_as(attempt.next_arguments)
            except (Exception, Crash) as error:  # noqa: BLE001
                await self.fail_attempt(error)
            else:
                if self.cleanup == "raised":
                    self.finish_cleanup()
                else:
                    self.status = Status("succeeded", result)
                    self.expiry_ms = self.after(self.call.result_ttl)

    def continue_as(self, arguments):
        if self.cleanup == "raised":
            self.finish_cleanup()
            return
        for each in self.journal.outcomes:
            if each.kind == "signal":
                self.signals.pop(each.name, None)
        self.arguments, self.journal = arguments, Journal()
        self.reset_attempts()

    async def fail_attempt(self, error):
        policy, outcome = self.call.policy, self.attempt.outcome_of(error)
        if self.attempt.is_cancellation(error):
            self.finish_cleanup()
            return
        crashed = isinstance(error, Crash)
        self.failures += 1
        self.crashes += crashed
        self.causes = [] if crashed else self.attempt.causes(error)
        requested = self.attempt.requested(error)
        self.journal.discard([x for x in self.causes if x.kind == "step"] + requested)
        is_final = isinstance(error, Reject) or outcome in self.journal.outcomes
        is_final = is_final or self.attempt.has_final_member(error)
        raised = self.attempt.raised_outcomes(error)
        is_final = is_final or any(x.is_final and x not in requested for x in raised)
        if is_final or self.failures == policy.max_attempts or self.crashes == MAX_CRASHES:
            self.status = Status("failed")
        elif not crashed:
            self.status = Status("retrying")
            self.skips_retry_delay = False
            deadline_ms = self.after(policy.delay(self.failures, None))
            await block(deadline_ms, lambda: self.skips_retry_delay)

    async def pause(self, name, deadline_ms, condition=lambda: False):
        """Block in a wait or a step's backoff. Return the cancellation that ends it, if any."""
        self.status = Status("suspended", name)
        await block(deadline_ms, lambda: self.cleanup == "requested" or condition())
        self.status = Status("running")
        return self.take_cancellation(name)

    def take_cancellation(self, name):
        if self.cleanup != "requested":
            return None
        self.cleanup = "raised"
        self.cancel_descendants(cleanup=True)
        return Outcome("cancellation", name, error=JobCancelled("cancelled"))

    # Operations

    def signal(self, name, value):
        if self.status.state in {"succeeded", "cancelled"}:
            return False
        # The name of a failed step is free, so a wait could still use it.
        outcomes = [
            x for x in self.journal.named(name) if not (x.error and name.startswith("step"))
        ]
        if name in self.journal.children or any(each.kind != "signal" for each in outcomes):
            return False
        if self.status == Status("suspended", name) and not name.startswith("signal"):
            return False
        if self.signals.get(name) == value:
            return True
        correctable = [*self.causes, self.journal.last_wait()]
        if self.status.state == "failed" and all(each in correctable for each in outcomes):
            self.journal.discard([each for each in outcomes if each.error])
            for each in outcomes:
                each.value = value
        elif outcomes or name in self.signals:
            return False
        self.signals[name] = value
        return True

    def cancel(self, *, cleanup=False):
        if self.status.state in ENDED:
            return self.status.state == "cancelled"
        if cleanup and self.may_need_cleanup():
            self.cleanup = self.cleanup or "requested"
            self.skips_retry_delay = True
        else:
            self.stop()
            self.cancel_descendants(cleanup=cleanup)
        return True

    def may_need_cleanup(self):
        has_stored = self.journal != Journal() or self.arguments != self.call.arguments
        return has_stored or self.status.state in {"running", "suspended"}

    def cancel_descendants(self, *, cleanup):
        for child in self.children:
            if child.status.state in ENDED:
                child.cancel_descendants(cleanup=cleanup)
            else:
                child.cancel(cleanup=cleanup)

    def finish_cleanup(self):
        self.status = Status("cancelled")
        self.cancel_descendants(cleanup=True)

    def stop(self):
        self.status = Status("cancelled")
        self.attempt.stopped = True
        running, self.interpreter.current = self.interpreter.current, self
        self.coroutine.close()
        self.interpreter.current = running

    def redrive(self):
        if self.status.state != "failed":
            return False
        self.journal.discard(self.causes)
        self.start(self.arguments)
        return True

    def reopen_gather_of(self, child):
        """Have the next redrive repeat a gather, because an operator redrives its failed child."""
        if self.status.state == child.status.state == "failed" and self.cleanup != "raised":
            names = [name for name, children in self.journal.children.items() if child in children]
            if (wait := self.journal.unhandled_wait()) is not None and wait.name in names:
                self.journal.discard([wait])


@dataclass
class Call:
    function: object
    policy: object
    result_ttl: float | None
    arguments: tuple


class Api:
    """Replaces `embedq` and `broker` in a program, and forwards calls to the running job."""

    def __init__(self, interpreter):
        self.interpreter = interpreter
        self.astep = partial(self.forward, "astep")
        self.astep.using = lambda retry: partial(self.astep, policy=retry)
        for name in ("asleep", "await_for", "agather", "acontinue_as"):
            setattr(self, name, partial(self.forward, name))

    def forward(self, name, *args, **kwargs):
        return getattr(self.current_job().attempt, name)(*args, **kwargs)

    def current_job(self):
        return self.interpreter.current

    def job(self, *, retry, result_ttl=None, **_options):
        def declare(function):
            return types.SimpleNamespace(
                call=lambda *args: Call(function, retry, result_ttl, args)
            )

        return declare


class Interpreter:
    """Runs a program in virtual time. It has the same operations as `SandboxExecution`."""

    def __init__(self, program):
        self.now_ms = 0
        self.ids = itertools.count()
        self.jobs = []
        self.current = None
        self.world = World(lambda: self.now_ms, self.cancel_with_cleanup)
        api = Api(self)
        names = self.world.load(program.source(all_async=True), api, api)
        Job(self, names[program.definitions[0].name].call(ROOT, 0))

    def close(self):
        for job in self.jobs:
            job.stop()

    def by_path(self):
        """Return the latest job with each path, unless its result has expired."""
        jobs = {job.arguments[0]: job for job in self.jobs}
        return {path: job for path, job in jobs.items() if not job.has_expired()}

    def statuses(self):
        return {path: job.status for path, job in self.by_path().items()}

    def advance(self, seconds):
        end_ms = self.now_ms + to_ms(seconds)
        while True:
            jobs = [job for job in self.jobs if job.status.state not in ENDED]
            if ready := next(filter(self.is_ready, jobs), None):
                self.run_until_blocked(ready)
            elif self.now_ms < end_ms:
                self.now_ms = min([end_ms, *(job.deadline_ms or end_ms for job in jobs)])
            else:
                return

    def is_ready(self, job):
        return job.condition() or (job.deadline_ms is not None and job.deadline_ms <= self.now_ms)

    def run_until_blocked(self, job):
        self.current = job
        job.deadline_ms, job.condition = next(job.coroutine.__await__(), (None, None))

    def signal(self, path, name, value):
        return self.by_path()[path].signal(name, value)

    def cancel(self, path):
        return self.by_path()[path].cancel()

    def cancel_with_cleanup(self, path):
        return self.by_path()[path].cancel(cleanup=True)

    def redrive(self, path):
        job = self.by_path()[path]
        if job.parent is not None:
            job.parent.reopen_gather_of(job)
        return job.redrive()
