"""The job functions that execute a generated program, on any pool."""

import asyncio
import inspect
import pickle
import time
import uuid
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import embedq
from tests.jobs.deploy import declare_in_worker
from tests.jobs.workflows.model.concurrency.log import Log
from tests.jobs.workflows.model.concurrency.statements import RETRY, ProviderError

#: The declared jobs, by `Job.is_concurrent`.
declared = {}
#: The run of each step in progress, on the pools with one slot.
in_steps = []


def awaitable(function):
    async def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


#: The functions of a `def` job under the names of their async variants.
BLOCKING = SimpleNamespace(
    **{
        f"a{name}": awaitable(getattr(embedq, name))
        for name in ("step", "sleep", "wait_for", "gather", "first")
        if hasattr(embedq, name)  # release 0.4.0 has no `first`
    }
)
BLOCKING.astep.using = lambda retry: awaitable(embedq.step.using(retry=retry))


def save(directory, jobs):
    (directory / "program").write_bytes(pickle.dumps({job.name: job for job in jobs}))


class Run:
    """One call of a job function. `api` is `embedq` or `BLOCKING`."""

    def __init__(self, directory, name, api):
        self.directory, self.api = directory, api
        self.job = pickle.loads(Path(directory, "program").read_bytes())[name]
        self.log = Log(Path(directory, f"{name}.log"))

    async def main(self):
        self.log.write("start", self.job.name, embedq.current_job().id)
        await self.execute(self.job.body)
        if self.job.fails:
            raise embedq.Reject
        return self.job.name

    async def execute(self, statements):
        for each in statements:
            await each.execute(self)

    def call(self, job):
        return declared[job.is_concurrent].call(self.directory, job.name)

    def see(self, name, value=None):
        self.log.write("seen", name, value)

    def expect(self, name, actual, expected):
        self.see(name, actual)
        if actual != expected:
            self.log.write("wrong", name, f"expected {expected!r}, got {actual!r}")

    # Steps

    async def step(self, name, *, delay_ms=0, failures=0, policy=None):
        function = partial(self.effect, name, failures)
        if delay_ms and self.api is embedq:
            function = partial(delayed, delay_ms, function)
        if declared[True].name == "single":
            function = partial(self.alone, name, function)
        self.see(name, await self.astep(policy)(name, function))

    async def alone(self, name, function):
        """Call the function of a step, during which no other job may run a step."""
        if any(each is not self for each in in_steps):
            self.log.write("wrong", name, "another job is running a step")
        in_steps.append(self)
        try:
            return await value if inspect.isawaitable(value := function()) else value
        finally:
            in_steps.remove(self)

    async def thread_step(self, name, *, delay_ms, failures, policy):
        def function():
            time.sleep(delay_ms / 1000)
            return self.effect(name, failures)

        step = embedq.step.using(retry=policy)
        self.see(name, await asyncio.to_thread(step, name, function))

    async def choose(self, name, choice):
        """Run a step whose name depends on `choice`. Another choice would repeat its effect."""
        self.see(name, choice)
        await self.api.astep(f"{name}.{choice}", self.log.write, "effect", name, choice)

    async def fail(self, name, size, policy=None):
        def function():
            self.log.write("effect", name)
            raise ProviderError(name, size)

        await self.astep(policy)(name, function)

    def astep(self, policy):
        return self.api.astep.using(retry=policy) if policy else self.api.astep

    def effect(self, name, failures):
        """Fail the first `failures` calls. A later one returns a value that no other call does."""
        if failures:
            count = sum(each.name.startswith(f"{name}.failure") for each in self.log.read())
            if count < failures:
                self.log.write("effect", f"{name}.failure{count}")
                raise ConnectionError(name)
        self.log.write("effect", name)
        return uuid.uuid4().hex[:8]


async def delayed(delay_ms, function):
    await asyncio.sleep(delay_ms / 1000)
    return function()


def blocking_job(directory, name):
    try:
        Run(directory, name, BLOCKING).main().send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError(f"{name} has awaited a future; expected only sequential statements")


async def async_job(directory, name):
    return await Run(directory, name, embedq).main()


def coroutine_job(directory, name):
    """Return a coroutine, which a worker thread runs in an event loop of its own."""
    return async_job(directory, name)


#: The functions of sequential and of concurrent jobs, and the options of their queue.
POOLS = {
    "sandbox": (blocking_job, async_job, {}),
    "thread": (blocking_job, coroutine_job, {"concurrency": 4}),
    "async": (async_job, async_job, {"concurrency": 8}),
    "process": (blocking_job, async_job, {"concurrency": 2, "pool": "process"}),
    "single worker": (async_job, async_job, {"concurrency": 1}),
    "single key slot": (async_job, async_job, {"concurrency": 4, "concurrency_per_key": 1}),
}


def declare(broker, pool):
    sequential, concurrent, options = POOLS[pool]
    options = {"queue": "model", "retry": RETRY, **options}
    if pool.startswith("single"):  # each job name would have a limit of its own
        declared[False] = declared[True] = broker.job(concurrent, name="single", **options)
        return
    declared[False] = broker.job(sequential, name="sequential", **options)
    declared[True] = broker.job(concurrent, name="concurrent", **options)


def shorten_waits(monkeypatch):
    """Shorten the waits for tasks that cannot continue, such as those behind a semaphore."""
    monkeypatch.setattr("embedq.jobs.workflows.task_scheduler._SANDBOX_S", 0.02)
    monkeypatch.setattr("embedq.jobs.workflows.turns.UNREACHED_S", 1)


worker_broker = declare_in_worker()
