"""The handlers of a job queue, which call the job that each message names."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from threading import Event, get_ident
from types import CoroutineType
from typing import Any, Final

from embedq.broker.dispositions import AckWithResult
from embedq.broker.redaction.redaction import safe_redactor
from embedq.broker.settlement.delivery import Delivery
from embedq.decisions import DeliveryOutcome, Reject, Retry, Snooze
from embedq.errors import InvalidPayload, StaleLease, UnknownJob, short_repr
from embedq.jobs.context import CURRENT_JOB, JobContext, Redactor, RunContext
from embedq.jobs.declaring import owners
from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.declaring.naming import is_same_function
from embedq.jobs.encoding.codec import Call, parse_call
from embedq.jobs.encoding.results import decode_result, encode_result, is_mismatch
from embedq.jobs.running.at_most_once import arecord_start, record_start
from embedq.jobs.running.attempt import call_store, record_start_error, write_fenced
from embedq.jobs.running.cancelled_calls import end_if_cancelled, may_be_cancelled
from embedq.jobs.step_errors.substitutions import RUNS_MAX
from embedq.jobs.workflows import run_end
from embedq.jobs.workflows.waits import Waits
from embedq.storage.read.journal import Cause, StoredJournal
from embedq.support.printable import escape_controls
from embedq.support.stored_result import SEPARATOR
from embedq.workers.outcomes import PermanentFailure
from embedq.workers.reporting.running_job import RUNNING_JOBS

_log = logging.getLogger("embedq.jobs")

#: The delay before an unknown job or keyword is tried again, which gives a deploy time to finish.
UNKNOWN_JOB_DELAY_S: Final = 60.0
_RESUMED_ARGUMENTS: Final = (
    "the arguments could not be decoded when the job was resumed; each run validates them again, "
    "so make the parameters and their validators accept the stored values, and move checks of the "
    "time, files or other changing state into a step; then redrive the job, which keeps its "
    "finished steps"
)
#: The jobs for which this process has warned of a result that cannot be read.
_warned: Final[set[str]] = set()


def run_job(  # noqa: C901, PLR0912  # a helper would add a call to every job
    jobs: Mapping[str, AnyJob],
    redactor: Redactor,
    body: bytes,
    delivery: Delivery[bytes],
    spark: object = None,
    *,
    run: int = 1,
) -> object:
    """Run the call in `body` on this thread."""
    try:
        job, function, call = _find_job(jobs, body)
        if may_be_cancelled(delivery) and end_if_cancelled(
            delivery, RunContext(delivery, job, redactor)
        ):
            return None
        try:
            args, kwargs = job.codec.decode(call)
        except (Exception, SystemExit) as error:
            _reject_arguments(job, call, delivery, error)
            raise
        if job.takes_spark:
            job.bind_spark(spark, args, kwargs)
        if job.options.at_most_once and run == 1:  # a further run only restarts a replay
            record_start(delivery)
    except Exception as error:
        record_start_error(delivery, error)
        raise
    backend = delivery.backend
    started_ms = backend.now_ms()
    started = backend.monotonic()
    context = RunContext(delivery, job, redactor)
    value = None
    token = CURRENT_JOB.set(context)
    try:
        RUNNING_JOBS.add(context)
        value = function(*args, **kwargs)
        if isinstance(value, CoroutineType):
            import asyncio  # noqa: PLC0415  # lazy import

            value = asyncio.run(_as_main_task(context, value))
    except BaseException as error:
        if (waits := context.used_waits) is None:
            raise
        waits.has_exited = True
        waits.check_substitutions()
        if not run_end.is_ending(waits, error):
            if isinstance(error, Exception):
                run_end.fail(waits, error)
            raise
    finally:
        RUNNING_JOBS.discard(context)
        CURRENT_JOB.reset(token)
    if (waits := context.used_waits) is not None and run_end.ends_delivery(waits):
        if waits.substitutions.error is not None and run < RUNS_MAX:
            return run_job(jobs, redactor, body, delivery, spark, run=run + 1)
        run_end.finish_overdue_steps(waits, context)
        run_end.end_delivery(waits)
        return None
    context.has_succeeded = True
    seconds = backend.monotonic() - started
    if waits is not None:
        started_ms, seconds = _with_earlier_runs(waits, started_ms, seconds)
        run_end.save_step_failures(waits)
    return _disposition(job, delivery, redactor, value, started_ms, seconds)


async def arun_job(  # noqa: C901, PLR0912
    jobs: Mapping[str, AnyJob],
    redactor: Redactor,
    body: bytes,
    delivery: Delivery[bytes],
    *,
    run: int = 1,
) -> object:
    """Async variant of `run_job`."""
    import asyncio  # noqa: PLC0415  # lazy import

    try:
        job, function, call = _find_job(jobs, body)
        if job.is_async:
            if may_be_cancelled(delivery) and await asyncio.to_thread(
                end_if_cancelled, delivery, RunContext(delivery, job, redactor)
            ):
                return None
            try:
                args, kwargs = job.codec.decode(call)
            except (Exception, SystemExit) as error:
                await asyncio.to_thread(_reject_arguments, job, call, delivery, error)
                raise
            if job.options.at_most_once and run == 1:
                await arecord_start(delivery)
    except Exception as error:
        record_start_error(delivery, error)
        raise
    if not job.is_async:
        return await _run_on_thread(partial(run_job, jobs, redactor, body, delivery), delivery)
    backend = delivery.backend
    started_ms = backend.now_ms()
    started = backend.monotonic()
    context = RunContext(delivery, job, redactor)
    value = None
    CURRENT_JOB.set(context)  # the task has its own context
    try:
        RUNNING_JOBS.add(context)
        value = await _as_main_task(context, function(*args, **kwargs))
    except BaseException as error:
        if (waits := context.used_waits) is None:
            raise
        waits.has_exited = True
        waits.check_substitutions()
        if not run_end.is_ending(waits, error):
            if isinstance(error, Exception):
                await asyncio.to_thread(run_end.fail, waits, error)
            raise
    finally:
        RUNNING_JOBS.discard(context)
    if (waits := context.used_waits) is not None and run_end.ends_delivery(waits):
        if waits.substitutions.error is not None and run < RUNS_MAX:
            return await arun_job(jobs, redactor, body, delivery, run=run + 1)
        await asyncio.to_thread(run_end.end_delivery, waits)
        return None
    context.has_succeeded = True
    seconds = backend.monotonic() - started
    if waits is not None:
        started_ms, seconds = _with_earlier_runs(waits, started_ms, seconds)
        if run_end.has_step_failures(waits):
            await asyncio.to_thread(run_end.save_step_failures, waits)
    return _disposition(job, delivery, redactor, value, started_ms, seconds)


def _with_earlier_runs(waits: Waits, started_ms: int, seconds: float) -> tuple[int, float]:
    """Return the start and the duration of a workflow, given those of its last run."""
    journal = waits.loaded
    if journal is None or journal.earlier_start is None:
        return started_ms, seconds
    return journal.earlier_start, max(seconds, (journal.now_ms() - journal.earlier_start) / 1000)


async def _run_on_thread(run: Callable[[], object], delivery: Delivery[bytes]) -> object:
    """Await a `def` job. A cancelled task that must keep its keys lasts as long as the thread."""
    import asyncio  # noqa: PLC0415  # lazy import

    loop, has_started, has_returned = asyncio.get_running_loop(), Event(), asyncio.Event()

    def run_and_notify() -> object:
        delivery.cancelled.has_thread = True
        has_started.set()
        try:
            # If the timeout came first, the task has ended and no longer keeps the keys.
            return None if delivery.cancelled.requested == "timeout" else run()
        finally:
            delivery.cancelled.has_thread = False
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(has_returned.set)

    try:
        return await asyncio.to_thread(run_and_notify)
    except asyncio.CancelledError:
        reason = delivery.cancelled.requested
        keeps_keys = reason == "timeout" or (reason == "drain" and delivery.lease.key is not None)
        if keeps_keys and has_started.is_set():
            while not has_returned.is_set():
                with suppress(asyncio.CancelledError):
                    await has_returned.wait()
        raise


async def _as_main_task(context: JobContext, call: Awaitable[object]) -> object:
    import asyncio  # noqa: PLC0415  # lazy import

    context.task, context.loop_thread = asyncio.current_task(), get_ident()
    try:
        value = await call
    except GeneratorExit:  # the event loop has closed
        raise
    except BaseException as error:
        if context.used_scheduler is not None:
            await context.used_scheduler.finish(error)
        raise
    if context.used_scheduler is not None:
        await context.used_scheduler.finish(None)
    return value


def _find_job(jobs: Mapping[str, AnyJob], body: bytes) -> tuple[AnyJob, Callable[..., Any], Call]:
    try:
        call = parse_call(body)
    except (ValueError, RecursionError) as error:
        expected = '{"job": NAME, "args": [...], "kwargs": {...}}'
        raise PermanentFailure(f"the message is not a job call; expected {expected}") from error
    job = jobs.get(call.job)
    if job is not None and job.alias_of:
        job = _resolve_alias(jobs, job, call)
    if job is None:
        raise Retry(UNKNOWN_JOB_DELAY_S) from UnknownJob(
            f"this worker has no job named {short_repr(call.job, 255)}",
            hint="deploy and import the module that declares it, then redrive any dead letters",
        )
    function = job.function
    if call.instance and job.instances:
        if (instance := owners.select(job.instances, call.instance, call.traits)) is None:
            raise Retry(UNKNOWN_JOB_DELAY_S) from UnknownJob(
                f"this worker has not declared job {job.name!r} for the object of this call",
                hint="declare the same objects in every process, or give each its own name=; "
                "then redrive any dead letters",
            )
        function = instance.function
    return job, function, call


def _reject_arguments(
    job: AnyJob, call: Call, delivery: Delivery[bytes], error: BaseException
) -> None:
    """Raise PermanentFailure, unless an error in decoding the arguments only fails the attempt."""
    backend = delivery.backend
    unknown = job.codec.unknown_keywords(call) if isinstance(error, TypeError) else []
    is_permanent = isinstance(error, TypeError | InvalidPayload) and not unknown
    is_invalid = not (isinstance(error, DeliveryOutcome) or delivery.cancelled.requested)
    if is_invalid:
        load = partial(backend.admin.job_journal, with_order=True)
        stored = call_store(delivery, load, delivery.seq)
        if stored.state.continuations or stored != StoredJournal(stored.now, stored.state):
            # No wait or step has failed the job, so a redrive must reopen none.
            write_fenced(delivery, backend.admin.job_save_cause, Cause(delivery.attempt))
            if is_permanent or delivery.attempt == delivery.lease.max_attempts:
                raise PermanentFailure(_RESUMED_ARGUMENTS) from error
            with suppress(Exception):  # its class may forbid new attributes
                error.add_note(_RESUMED_ARGUMENTS)  # a validator can fail temporarily
    if unknown:  # the producer can be newer than this worker
        raise Retry(UNKNOWN_JOB_DELAY_S) from UnknownJob(
            f"job {job.name!r} has no parameter {short_repr(unknown[0], 255)} in this worker",
            hint="deploy the version of the job that has it, then redrive any dead letters",
        )
    if is_permanent:
        raise PermanentFailure("the arguments do not match the job's signature") from error


def _resolve_alias(jobs: Mapping[str, AnyJob], alias: AnyJob, call: Call) -> AnyJob | None:
    """Return the job for a script's call. Scripts in different packages can share a name."""
    if not call.imported_as:
        return alias if len(alias.alias_of) == 1 else None
    if is_same_function(call.imported_as, alias.alias_of[0]):
        return alias
    return jobs.get(call.imported_as)


def _disposition(
    job: AnyJob,
    delivery: Delivery[bytes],
    redactor: Redactor,
    value: object,
    started_ms: int,
    seconds: float,
) -> AckWithResult:
    if value is Retry or value is Reject:
        value = value()
    if value is Snooze:
        raise TypeError(
            f"job {job.name!r} returned the class Snooze, which has no delay: "
            'return an instance, such as Snooze("30s")'
        )
    if isinstance(value, DeliveryOutcome):
        raise value
    result = b"null"
    if job.options.store_result:
        result = encode_result(job.codec.result, value, job.codec.result_name)
        if SEPARATOR in result and is_mismatch(result):
            if delivery.cancelled.requested == "timeout":  # the value is probably a fallback
                raise StaleLease("the attempt has timed out")
            _warn_of_unreadable(job, delivery, redactor, result)
    return AckWithResult(
        (job.name, result, started_ms, job.options.result_ttl_ms), int(seconds * 1e6)
    )


def _warn_of_unreadable(
    job: AnyJob, delivery: Delivery[bytes], redactor: Redactor, result: bytes
) -> None:
    if job.name in _warned:
        return
    _warned.add(job.name)
    with suppress(Exception):  # a broken log handler must not fail a finished job
        redact = redactor(delivery.lease.message.body)
        try:
            decode_result(job.codec.result, result, job.codec.result_name, redact)
        except InvalidPayload as error:
            _log.warning(
                "job %r succeeded, but result() and gather() raise InvalidPayload for it; correct "
                "its return value or its return annotation, or set store_result=False (%s)",
                job.name,
                escape_controls(safe_redactor(delivery.backend.redact)(error.message)),
            )
