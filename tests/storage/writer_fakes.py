"""Fakes and thread helpers for the writer tests."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import cast
from unittest.mock import patch

from embedq.clock import VirtualClock
from embedq.errors import EmbedqError
from embedq.storage.ops import Op, Pause, PutPlain
from embedq.storage.store import Store
from embedq.storage.writer import Task, Writer
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


class Interrupt(BaseException):
    """An asynchronous exception, like KeyboardInterrupt."""


class FakeStore:
    """Records commits and raises injected errors."""

    def __init__(self) -> None:
        self.commits: list[list[int]] = []  # the numbers of the operations
        self.tried: list[list[int]] = []
        self.threads: list[int] = []
        self.settled = self.refused = 0
        self.checkpoints = 0
        self.before_sync: Callable[[], object] | None = None
        self.needs_checkpoint = False
        self.fail: Callable[[list[int]], BaseException | None] = lambda _: None
        self.checkpoint_error: BaseException | None = None

    def commit(self, batch: Sequence[Op]) -> None:
        numbers = [op.queue for op in batch if isinstance(op, Pause | PutPlain)]
        self.tried.append(numbers)
        self.threads.append(threading.get_ident())
        error = self.fail(numbers)
        if error is not None:
            self.refused += isinstance(error, EmbedqError)
            raise error
        if self.before_sync is not None:
            self.before_sync()
        self.commits.append(numbers)

    def put(self, op: PutPlain) -> bool:
        self.commit((op,))
        return self.needs_checkpoint

    def stop(self, reason):
        self.stopped = reason

    def after_commit(self) -> None:
        self.checkpoints += 1
        if self.checkpoint_error is not None:
            raise self.checkpoint_error

    def settle_interrupted(self) -> None:
        self.settled += 1


class FakeListener:
    def __init__(self) -> None:
        self.interruptions = 0

    def interrupted(self) -> None:
        self.interruptions += 1


class Step(Task):
    """A numbered task that records the calls made to it."""

    def __init__(self, number: int, size: int = 1) -> None:
        super().__init__(size)
        self.number = number
        self.log: list[str] = []
        self.fail: BaseException | None = None

    def prepare(self) -> Sequence[Op]:
        self.log.append("prepare")
        if self.fail is not None:
            raise self.fail
        return (Pause(self.number, paused=True),)

    def apply(self) -> None:
        self.log.append("apply")

    def undo(self) -> None:
        self.log.append("undo")


class ExclusiveStep(Step):
    exclusive = True


def make(
    store: FakeStore, listener: FakeListener, max_tasks: int = 100, max_bytes: int = 1000
) -> Writer:
    fake = cast("Store", store)
    return Writer(fake, listener, max_tasks=max_tasks, max_bytes=max_bytes, clock=VirtualClock())


def put(number: int) -> PutPlain:
    return PutPlain(number, 0, 0, [0, b""], 1)


class Sent:
    """Queues tasks as one batch and waits for them."""

    def __init__(self, writer: Writer, *tasks: Step) -> None:
        self.tasks = tasks
        self._left = threading.Semaphore(0)
        with writer.lock:
            for task in tasks:
                writer.send(task, self._left.release)
        self.wait(writer)

    def wait(self, writer: Writer) -> None:
        for _ in self.tasks:
            assert self._left.acquire(timeout=TIMEOUT_S)
        with writer.lock:  # wait for the batch to finish
            pass

    @property
    def errors(self) -> list[str | None]:
        return [None if t.error is None else getattr(t.error, "code", "?") for t in self.tasks]


class Caller:
    """A thread that makes a call; `result` is what it raised."""

    def __init__(self, call: Callable[[], object]) -> None:
        self.result: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(call,), daemon=True)
        self._thread.start()

    def _run(self, call: Callable[[], object]) -> None:
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - checked by the test
            self.result = error

    def wait(self) -> BaseException | None:
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive(), "the caller was never answered"
        return self.result


def queue_together(writer: Writer, *calls: Callable[[], object]) -> list[Caller]:
    """Run calls in threads so that all are queued, in order, before any is committed."""
    handed: list[Task] = []
    hand_over = writer._hand_over

    def watched(task: Task) -> None:
        hand_over(task)
        handed.append(task)

    callers = []
    with writer.lock, patch.object(writer, "_hand_over", watched):
        for number, call in enumerate(calls, 1):
            callers.append(Caller(call))
            wait_until(lambda number=number: len(handed) == number)
    return callers
