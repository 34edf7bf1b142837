"""The environment of a generated program: the functions that its steps call, and their log."""

from collections import defaultdict
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

from embedq import JobCancelled, JobFailed, Reject, Retry, RetryPolicy
from embedq.errors import JobError
from embedq.testing import Crash

START = datetime(2030, 1, 1, tzinfo=UTC)
#: The path of the job that is enqueued. A child's path starts with that of its parent.
ROOT = "root"
RETRY_DELAY_S = 7.001
STEP_ERRORS = {each.__name__: each for each in (ValueError, ConnectionError, TimeoutError)}


class Effect(NamedTuple):
    """One call of a step's function."""

    time_ms: int
    step: str
    outcome: str
    #: The number of ids that the job had before its current one.
    earlier_ids: int
    #: The values and errors that the job had received in this run.
    seen: list


class Status(NamedTuple):
    state: str
    #: The name of a suspended job's wait, or the result of a successful job.
    detail: object = None


class World:
    """Records the effects of one execution of a program."""

    def __init__(self, now_ms, cancel_with_cleanup):
        self.now_ms = now_ms
        self.cancel_with_cleanup = cancel_with_cleanup
        self.effects = defaultdict(list)
        #: The ids of the job with each path. A cancelled child gets another when it is repeated.
        self.ids = defaultdict(list)

    def load(self, source, broker, api):
        """Execute the source of a program with `api` as embedq, and return its global names."""
        namespace = {
            "__name__": __name__,
            "broker": broker,
            "embedq": api,
            "Run": partial(Run, self),
            "at": lambda seconds: START + timedelta(seconds=seconds),
            "first_error": first_error,
        }
        namespace |= {
            each.__name__: each for each in (JobCancelled, JobError, Reject, Retry, RetryPolicy)
        }
        exec(source, namespace)
        return namespace

    def register(self, path, id):
        if id not in self.ids[path]:
            self.ids[path].append(id)

    def describe(self, value):
        """Return a JSON value for a result or an error, without ids and embedq's messages."""
        if isinstance(value, list):
            return [self.describe(each) for each in value]
        if isinstance(value, JobFailed):
            paths = [path for path, ids in self.ids.items() if value.details["id"] in ids]
            return f"JobFailed of {paths}"
        if isinstance(value, BaseException):
            return getattr(value, "origin", "") + type(value).__name__
        return value


def first_error(results):
    return next((each for each in results if isinstance(each, Exception)), None)


class Run:
    """The local state of one call of a job function."""

    def __init__(self, world, path, generation, id):
        self.world, self.path, self.generation, self.id = world, path, generation, id
        self.seen = [generation]
        world.register(path, id)

    def note(self, value):
        self.seen.append(self.world.describe(value))
        return value

    def child(self, gather, index):
        return f"{self.path}/{self.generation}.{gather}.{index}"

    def effect(self, step, script) -> str:
        """Log a call of a step. Its nth call has the nth outcome of `script`, or else succeeds."""
        world = self.world
        effects = world.effects[self.path]
        step = f"{self.generation}.{step}"
        count = sum(each.step == step for each in effects)
        outcome = script[count] if count < len(script) else "ok"
        earlier_ids = world.ids[self.path].index(self.id)
        effects.append(Effect(world.now_ms(), step, outcome, earlier_ids, list(self.seen)))
        if outcome in STEP_ERRORS:
            error = STEP_ERRORS[outcome]("failed")
            error.origin = f"{step}#{count} "
            raise error
        if outcome == "Retry":
            raise Retry(RETRY_DELAY_S)
        if outcome == "Reject":
            raise Reject
        if outcome == "Crash":
            raise Crash
        if outcome == "cancel":
            world.cancel_with_cleanup(self.path)
        return f"{step}#{count}"
