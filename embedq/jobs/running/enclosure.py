"""Runs the hooks and the function of a job as one attempt, and stores what they log."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from embedq.broker.dispositions import LOG_SEPARATOR, AckWithResult
from embedq.broker.settlement.delivery import Delivery
from embedq.broker.waiting.store_waits import StoreWaits
from embedq.errors import StaleLease
from embedq.jobs.context import CURRENT_JOB, ENCLOSING_JOB, HookContext, Redactor
from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.encoding.results import NO_RESULT
from embedq.jobs.logs import interception
from embedq.jobs.logs.interception import OPEN_LOGS
from embedq.jobs.logs.run_log import RunLog
from embedq.jobs.logs.sender import LogSender
from embedq.support.wakeup import Wakeup

#: How long the settlement of a run without a result waits for the commit of its last records.
_LAST_RECORDS_S: Final = 2.0
_SEPARATOR: Final = bytes([LOG_SEPARATOR])
_encode = msgspec.msgpack.Encoder().encode


class Enclosure:
    """Implements `Route.enclose` for one job. `level` is None unless it stores its log."""

    def __init__(
        self,
        job: AnyJob,
        redactor: Redactor,
        level: int | None,
        sender: LogSender,
        *,
        is_async: bool,
    ) -> None:
        self._job = job
        self._redactor = redactor
        self._level = level
        self._sender = sender
        self._call: Callable[..., Any] = self._run_async if is_async else self._run
        if level is not None:
            interception.install()

    def __call__(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return a handler that calls `handler`. Each call needs a context of its own."""
        return partial(self._call, handler)

    def _run(self, handler: Callable[..., Any], body: bytes, delivery: Delivery[Any]) -> object:
        context, log = self._enter(delivery)
        value = None
        started_ms = delivery.backend.now_ms()
        try:
            value = handler(body, delivery) or self._suppressed(delivery, started_ms)
            context.has_succeeded = type(value) is AckWithResult
        finally:
            if log is not None:
                value, wait = self._exit(log, value)
                if wait is not None:
                    wait()
        return value

    async def _run_async(
        self, handler: Callable[..., Any], body: bytes, delivery: Delivery[Any]
    ) -> object:
        import asyncio  # noqa: PLC0415  # lazy import

        context, log = self._enter(delivery)
        value = None
        may_await = True
        started_ms = delivery.backend.now_ms()
        try:
            value = await handler(body, delivery) or self._suppressed(delivery, started_ms)
            context.has_succeeded = type(value) is AckWithResult
        except GeneratorExit:  # the event loop has closed
            may_await = False
            raise
        finally:
            if log is not None:
                value, wait = self._exit(log, value)
                if wait is not None and may_await:
                    await asyncio.to_thread(wait)
        return value

    def _suppressed(self, delivery: Delivery[Any], started_ms: int) -> AckWithResult | None:
        """Return the success of a job whose exception a hook has suppressed."""
        if delivery.settled:  # there was no exception: the job is suspended or cancelled
            return None
        if delivery.cancelled.requested == "drain":  # it may have caused the exception
            raise StaleLease(f"job {delivery.id} was interrupted by a shutdown")
        job = self._job
        run_ms = max(0, delivery.backend.now_ms() - started_ms)
        return AckWithResult(
            (job.name, NO_RESULT, started_ms, job.options.result_ttl_ms), run_ms * 1000
        )

    def _enter(self, delivery: Delivery[Any]) -> tuple[HookContext, RunLog | None]:
        CURRENT_JOB.set(None)  # in the sandbox, a job that waits for a result runs other jobs
        ENCLOSING_JOB.set(context := HookContext(delivery, self._job, self._redactor))
        if self._level is None:
            return context, None
        log = RunLog(delivery, self._level, self._redactor, self._sender.watch)
        OPEN_LOGS[delivery] = log
        return context, log

    def _exit(self, log: RunLog, value: object) -> tuple[object, Callable[[], None] | None]:
        """Return the value with the last records, or a function that waits for their commit."""
        delivery = log.delivery
        del OPEN_LOGS[delivery]
        if not log.has_records:
            return value, None
        log.close()
        if (
            type(value) is not AckWithResult
            or delivery.cancelled.requested
            or not delivery.lease.is_held
        ):
            self._sender.watch(log, done := Wakeup())
            return value, partial(_wait, delivery, done)
        self._sender.forget(log)
        if (chunk := log.chunk()) is not None:
            name, result, started, ttl = value.result
            result += _SEPARATOR + _encode(chunk)
            value = AckWithResult((name, result, started, ttl), value.run_us)
        return value, None


def _wait(delivery: Delivery[Any], done: Wakeup) -> None:
    """Wait for a commit without using the job's timeout."""
    if (waits := delivery.store_waits) is None:
        waits = delivery.store_waits = StoreWaits()
    waits.start(started := delivery.backend.monotonic())
    try:
        done.wait(_LAST_RECORDS_S)
    finally:
        waits.finish(started, delivery.backend.monotonic())
