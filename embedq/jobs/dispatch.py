"""The consumer of a job queue, which calls the job that each message names."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from embedq.broker.delivery import Delivery
from embedq.broker.dispositions import AckWithResult
from embedq.clock import parse_duration
from embedq.decisions import DeliveryOutcome, Reject, Retry
from embedq.errors import InvalidOption, InvalidPayload, UnknownJob, short_repr
from embedq.jobs.codec import parse_call
from embedq.jobs.context import CURRENT_JOB, JobContext
from embedq.jobs.job import AnyJob
from embedq.storage.read.jobs import JOB_GROUP
from embedq.workers.spec import ConsumerSpec, make_spec, reference_to

#: The delay before an unknown job is tried again, which gives a deploy time to finish.
UNKNOWN_JOB_DELAY_S: Final = 60.0


def consumer_spec(
    queue: str, members: Sequence[AnyJob], jobs: Mapping[str, AnyJob]
) -> ConsumerSpec:
    """Return the consumer for a queue with the jobs `members`.

    It can run all `jobs`, so calls that were enqueued before a job changed queues still run.
    """
    options = _merged_options(queue, members)
    if options.get("pool") == "process":
        for job in members:
            reference_to(job.function, queue, JOB_GROUP, job.name)
    retry = members[0].retry if all(job.retry == members[0].retry for job in members) else None
    handler = _handler(jobs, is_async=all(job.is_async for job in members))
    name = queue if any(job.name == queue for job in members) else f"{queue} jobs"
    spec = make_spec(handler, queue=queue, group=JOB_GROUP, name=name, retry=retry, **options)
    spec.modules = tuple(dict.fromkeys(job.__module__ for job in members))
    limits = [limit for job in members for limit in job.limits]
    if len(members) == 1:  # also limit calls without the job header, such as a network client's
        limits = [replace(limit, scope=None) for limit in limits]
    spec.limits = tuple(limits)
    return spec


def _merged_options(queue: str, members: Sequence[AnyJob]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    owners: dict[str, str] = {}
    for job in members:
        # An omitted timeout also conflicts: a job must not be stopped by another job's timeout.
        timeout = job.consumer_options.get("timeout")
        seconds = None if timeout is None else parse_duration(timeout, "timeout")
        for key, value in {**job.consumer_options, "timeout": seconds}.items():
            owner = owners.setdefault(key, job.name)
            if merged.setdefault(key, value) != value:
                raise InvalidOption(
                    f"jobs {owner!r} and {job.name!r} share queue {queue!r} but have different "
                    f"values for {key}: {short_repr(merged[key])} and {short_repr(value)}",
                    hint="use the same value, or give each job its own queue",
                    argument=key,
                )
    return merged


def _handler(jobs: Mapping[str, AnyJob], *, is_async: bool) -> Callable[..., object]:
    def run(body: bytes, delivery: Delivery[bytes], spark: object = None) -> object:
        job, args, kwargs = _decode(jobs, body, delivery)
        if job.takes_spark:
            job.bind_spark(spark, args, kwargs)
        started = delivery.backend.now_ms()
        token = CURRENT_JOB.set(JobContext(delivery))
        try:
            value = job.function(*args, **kwargs)
            if inspect.iscoroutine(value):
                import asyncio  # noqa: PLC0415  # lazy import

                value = asyncio.run(value)
        finally:
            CURRENT_JOB.reset(token)
        return _disposition(job, value, started)

    async def arun(body: bytes, delivery: Delivery[bytes]) -> object:
        import asyncio  # noqa: PLC0415  # lazy import

        job, args, kwargs = _decode(jobs, body, delivery)
        if not job.is_async:
            return await asyncio.to_thread(run, body, delivery)
        started = delivery.backend.now_ms()
        CURRENT_JOB.set(JobContext(delivery))  # the task has its own context
        return _disposition(job, await job.function(*args, **kwargs), started)

    handler: Callable[..., object] = arun if is_async else run
    # With a fixed name, each new consumer of the queue replaces the previous one, and a worker
    # process can find it after importing the jobs.
    handler.__name__ = handler.__qualname__ = "run_jobs"
    return handler


def _decode(
    jobs: Mapping[str, AnyJob], body: bytes, delivery: Delivery[bytes]
) -> tuple[AnyJob, list[Any], dict[str, Any]]:
    try:
        call = parse_call(body)
    except (ValueError, RecursionError) as error:
        expected = '{"job": NAME, "args": [...], "kwargs": {...}}'
        raise Reject(f"the message is not a job call; expected {expected}") from error
    job = jobs.get(call.job)
    if job is None:
        raise Retry(UNKNOWN_JOB_DELAY_S) from UnknownJob(
            f"this worker has no job named {short_repr(call.job, 255)}",
            hint="deploy and import the module that declares it, then redrive any dead letters",
        )
    if job.retry is not None:
        delivery.retry = job.retry
    try:
        args, kwargs = job.codec.decode(call)
    except (TypeError, InvalidPayload) as error:
        raise Reject("the arguments do not match the job's signature") from error
    return job, args, kwargs


def _disposition(job: AnyJob, value: object, started: int) -> AckWithResult:
    if value is Retry or value is Reject:
        value = value()
    if isinstance(value, DeliveryOutcome):
        raise value
    result = b"null"
    if job.store_result:
        try:
            result = job.codec.result.encode_result(value, "the return value")
        except InvalidPayload as error:
            # A retry would repeat the job's side effects and fail in the same way.
            raise Reject("the job ran, but its result cannot be stored") from error
    return AckWithResult((job.name, result, started, job.result_ttl_ms))
