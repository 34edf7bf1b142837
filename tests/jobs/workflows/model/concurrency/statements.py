"""The statements of a generated workflow. A program is data, so a worker process can load it.

Each `execute` method receives the `Run` of its job. All names in a program are different.
"""

import asyncio
import time
import zlib
from dataclasses import dataclass

import embedq
from embedq import JobCancelled, JobFailed, RetryPolicy

#: The brokers redact this pattern, which must not change an error that a job catches.
SECRET_PATTERN = r"sk_live_\w+"
RETRY = RetryPolicy(10, base=0.005, cap=0.02, jitter="none")


class ProviderError(Exception):
    def __init__(self, name, size):
        super().__init__(f"{name}: {'x' * size * 40} was declined for sk_live_{size}")
        self.items = [f"item {number} of sk_live_{size}" for number in range(size)]

    def digest(self):
        return [
            len(str(self)),
            len(self.items),
            zlib.crc32(repr((str(self), self.items)).encode()),
        ]


def is_cancellation(error):
    if isinstance(error, BaseExceptionGroup):
        return error.subgroup(JobCancelled) is not None
    return isinstance(error, JobCancelled)


@dataclass
class Job:
    name: str
    body: list
    #: Whether the body can have concurrent statements, which a `def` job cannot run.
    is_concurrent: bool = True
    #: Whether the job becomes a dead letter after its body.
    fails: bool = False

    def result_or_error(self):
        return "JobFailed" if self.fails else self.name


# Steps and waits


@dataclass
class Step:
    name: str
    delay_ms: int = 0
    #: The calls that fail first. The step then has a retry policy.
    failures: int = 0
    #: Whether an async job runs it with `asyncio.to_thread(step, ...)`.
    is_in_thread: bool = False

    async def execute(self, run):
        policy = RETRY if self.failures else None
        step = run.thread_step if self.is_in_thread else run.step
        await step(self.name, delay_ms=self.delay_ms, failures=self.failures, policy=policy)


@dataclass
class Pause:
    """Awaits a sleep or a thread outside steps, which has no stored order, and then `step`."""

    duration_ms: int
    is_in_thread: bool
    step: Step

    async def execute(self, run):
        if self.is_in_thread:
            await asyncio.to_thread(time.sleep, self.duration_ms / 1000)
        else:
            await asyncio.sleep(self.duration_ms / 1000)
        await self.step.execute(run)


@dataclass
class Sleep:
    name: str
    duration_ms: int = 1

    async def execute(self, run):
        await run.api.asleep(self.name, self.duration_ms / 1000)
        run.see(self.name)


@dataclass
class Signal:
    name: str
    timeout_ms: int | None = None

    async def execute(self, run):
        run.log.write("awaits", self.name)
        try:
            value = await run.api.await_for(self.name, str, timeout=seconds(self.timeout_ms))
        except TimeoutError:
            run.see(self.name, "timeout")
        else:
            run.expect(self.name, value, self.name)


@dataclass
class Block:
    """Waits for a signal that is never sent."""

    name: str

    async def execute(self, run):
        run.log.write("blocked", self.name)
        run.expect(self.name, await run.api.await_for(self.name), "no signal")


@dataclass
class Children:
    name: str
    jobs: list[Job]
    return_exceptions: bool = False

    async def execute(self, run):
        calls, expected = map(run.call, self.jobs), [job.result_or_error() for job in self.jobs]
        try:
            results = await run.api.agather(
                self.name, calls, return_exceptions=self.return_exceptions
            )
        except JobFailed:
            run.expect(self.name, "JobFailed" in expected, True)
        else:
            names = [each if isinstance(each, str) else type(each).__name__ for each in results]
            run.expect(self.name, names, expected)


@dataclass
class First:
    """Acts on the winner of `first`, and then reads the signals that have lost."""

    name: str
    signals: list[str]
    jobs: list[Job]
    timeout_ms: int | None = None

    async def execute(self, run):
        for signal in self.signals:
            run.log.write("awaits", signal)
        calls, timeout = map(run.call, self.jobs), seconds(self.timeout_ms)
        try:
            key, value = await run.api.afirst(
                self.name, signals=self.signals, calls=calls, timeout=timeout
            )
        except (TimeoutError, JobFailed) as error:
            key = type(error).__name__
        else:
            run.expect(self.name, value, key if key in self.signals else self.jobs[key].name)
        await run.choose(f"{self.name}.winner", key)
        for signal in self.signals:
            if signal != key:
                await Signal(signal).execute(run)


def seconds(milliseconds):
    return milliseconds and milliseconds / 1000


# Errors and attempts


@dataclass
class CatchError:
    """Catches the error of a step, and reads it after `wait`."""

    name: str
    size: int
    wait: object
    has_policy: bool = False

    async def execute(self, run):
        try:
            await run.fail(self.name, self.size, RetryPolicy(1) if self.has_policy else None)
        except ProviderError as error:
            run.see(self.name, error.digest())
            await self.wait.execute(run)
            run.expect(self.name, error.digest(), ProviderError(self.name, self.size).digest())


@dataclass
class FailAttempts:
    """Fails some attempts of the job. The sleep stores the errors that it has caught so far."""

    name: str
    count: int = 1

    async def execute(self, run):
        await Sleep(f"{self.name}.before").execute(run)
        await run.step(self.name, failures=self.count)


@dataclass
class ChooseByAttempt:
    name: str
    wait: object

    async def execute(self, run):
        await run.choose(self.name, embedq.current_job().attempt)
        await self.wait.execute(run)


@dataclass
class Reservation:
    """Ends with a confirmation or, after a cancellation, with a compensation in two steps."""

    name: str
    body: list
    #: The statements between the two steps of the compensation.
    pause: list

    async def execute(self, run):
        await run.step(f"{self.name}.reserve")
        try:
            await run.execute(self.body)
            await run.step(f"{self.name}.confirm")
        except Exception as error:
            if is_cancellation(error):
                await run.step(f"{self.name}.release")
                await run.execute(self.pause)
                await run.step(f"{self.name}.refund")
            raise


# Concurrent statements


@dataclass
class CatchCancellation:
    """Nothing cancels the task of `body`, so it must never see `CancelledError`."""

    name: str
    body: list

    async def execute(self, run):
        try:
            await run.execute(self.body)
        except asyncio.CancelledError:
            run.log.write("wrong", self.name, "a suspension has raised CancelledError")
            raise


@dataclass
class Limited:
    """Runs two branches at a time, and acts on the first to end."""

    name: str
    #: Otherwise `asyncio.as_completed` starts the branches, in an order that differs between runs.
    has_tasks: bool
    branches: list[list]

    async def execute(self, run):
        semaphore = asyncio.Semaphore(2)
        branches = [self.branch(run, semaphore, index) for index in range(len(self.branches))]
        if self.has_tasks:
            branches = list(map(asyncio.create_task, branches))
        order = [await each for each in asyncio.as_completed(branches)]
        await run.choose(f"{self.name}.first", order[0])

    async def branch(self, run, semaphore, index):
        async with semaphore:
            await run.execute(self.branches[index])
        return index


@dataclass
class Branches:
    """Runs each branch in a task. The branch with the index `failing` ends with an error."""

    name: str
    #: "gather", "return_exceptions" or "TaskGroup".
    kind: str
    branches: list[list]
    failing: int | None = None

    async def execute(self, run):
        branches = [self.branch(run, index) for index in range(len(self.branches))]
        if self.kind == "TaskGroup":
            await self.task_group(run, branches)
            return
        tasks = list(map(asyncio.create_task, branches))
        if self.kind == "gather":
            try:
                run.see(self.name, await asyncio.gather(*tasks))
            except ProviderError as error:
                run.see(self.name, error.digest())
        results = await finish(tasks)
        expected = ["error" if index == self.failing else index for index in range(len(tasks))]
        results = ["error" if isinstance(each, ProviderError) else each for each in results]
        run.expect(self.name, results, expected)

    async def task_group(self, run, branches):
        try:
            async with asyncio.TaskGroup() as group:
                for branch in branches:
                    group.create_task(branch)
        except* ProviderError as errors:
            # A group also raises its errors while a suspension unwinds it, but no step runs then.
            await run.step(f"{self.name}.handle")
            run.see(self.name, [each.digest() for each in errors.exceptions])

    async def branch(self, run, index):
        await run.execute(self.branches[index])
        if index == self.failing:
            await run.fail(f"{self.name}.error", 2)
        return index


@dataclass
class Race:
    """Acts on the first branch to end, or with "as_completed" on the position of each one."""

    name: str
    #: "as_completed", or what follows `asyncio.wait`: "cancel losers" or "await losers".
    kind: str
    branches: list[list]

    async def execute(self, run):
        indexes = range(len(self.branches))
        tasks = [asyncio.create_task(self.branch(run, index)) for index in indexes]
        try:
            await self.select(run, tasks)
        except asyncio.CancelledError:
            for task in tasks:
                task.cancel()
            raise

    async def select(self, run, tasks):
        if self.kind == "as_completed":
            for position, result in enumerate(asyncio.as_completed(tasks)):
                await run.choose(f"{self.name}.position{position}", await result)
            return
        done, losers = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winner = min(task.result() for task in done)
        if self.kind == "cancel losers":
            for task in losers:
                task.cancel()
        await run.choose(f"{self.name}.winner", winner)
        await finish(tasks)

    async def branch(self, run, index):
        await run.execute(self.branches[index])
        return index


@dataclass
class Background:
    """Runs `body` beside a task that waits for a signal, and that the job does not await."""

    name: str
    body: list

    async def execute(self, run):
        task = asyncio.create_task(embedq.await_for(self.name))
        try:
            await run.execute(self.body)
        finally:
            task.cancel()


@dataclass
class Heartbeat:
    """Runs `body` beside an endless loop, which keeps the run in memory during its waits."""

    #: Whether the job awaits the loop too, so that it is never suspended.
    is_awaited: bool
    body: list

    async def execute(self, run):
        tasks = [asyncio.create_task(each) for each in (run.execute(self.body), self.beat())]
        try:
            await asyncio.wait(tasks[: 1 + self.is_awaited], return_when=asyncio.FIRST_COMPLETED)
            tasks[0].result()
        finally:
            for task in tasks:
                task.cancel()

    async def beat(self):
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def finish(tasks):
    """Return the results and errors of tasks, or raise the job's cancellation."""
    results = await asyncio.gather(*tasks, return_exceptions=True)
    for each in results:
        if isinstance(each, Exception) and not isinstance(each, ProviderError):
            raise each
    return results
