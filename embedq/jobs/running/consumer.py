"""The consumer of a job queue. Its jobs share a pool, and each has its own route."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

from msgspec.structs import replace

from embedq.broker.jobs.calls import JOB_TIMEOUT, call_timeout, parse_named_call
from embedq.broker.limits.options import FAILED_COST
from embedq.broker.settlement.delivery import Delivery
from embedq.errors import InvalidOption, short_repr
from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.encoding.codec import parse_call
from embedq.jobs.logs.sender import LogSender
from embedq.policy import RetryPolicy, explicit_limit
from embedq.storage.read.jobs import JOB_GROUP
from embedq.workers.consumer.routes import Route
from embedq.workers.consumer.spec import ConsumerSpec, reference_to
from embedq.workers.consumer.spec_factory import make_spec

_log = logging.getLogger("embedq.jobs")

#: Returns the level from which a job stores its log records, or None.
LogLevel = Callable[[AnyJob], int | None]


class JobRouter:
    """Gives each call the timeout, retry policy and kind of handler that its job declares."""

    def __init__(
        self,
        spec: ConsumerSpec,
        members: Sequence[AnyJob],
        jobs: Mapping[str, AnyJob],
        log_level: LogLevel,
    ) -> None:
        self.importable: Mapping[str, str] = {}
        self.members: Sequence[str] = [job.name for job in members]
        self._members = {job.name: job for job in members}
        self._log_level = log_level
        self._log_sender = LogSender()
        self.uses_loop = any(map(_runs_on_loop, members))
        self._effective_retry = spec.effective_retry
        self._signature = spec.signature
        self._redactor = spec.redactor
        self._jobs = jobs
        self._routes: dict[AnyJob, Route] = {}

    def route(self, body: bytes) -> Route | None:
        """Return the route of a call, or None if it names no known job."""
        try:
            call = parse_named_call(body)
        except (ValueError, TypeError, RecursionError):
            return None
        route = self.route_of(call.job)
        if call.call_timeout is JOB_TIMEOUT or route is None:
            return route
        return replace(route, timeout=call_timeout(body, route.timeout))

    def route_of(self, name: str) -> Route | None:
        """Return the route of a job, or None if the job is unknown."""
        job = self._jobs.get(name)
        if job is None and (job := self._import(name)) is None:
            return None
        route, retry = self._routes.get(job), self._effective_retry(self._retry_of(job))
        if route is None or route.retry is not retry:  # the queue can be declared again
            route = self._routes[job] = self._make_route(job, retry)
        return route

    def _retry_of(self, job: AnyJob) -> RetryPolicy | None:
        """Return a job's retry policy. Its objects can have another one in each queue."""
        member = self._members.get(job.name, job)
        is_other_object = member.instances is job.instances and member.function != job.function
        return (member if is_other_object else job).options.retry

    def _import(self, name: str) -> AnyJob | None:
        """Load a job of another queue, as `using(queue=...)` sends it to a worker process."""
        if name in self.importable:
            try:
                import_module(self.importable[name])
            except Exception:  # noqa: BLE001  # application code; the attempt fails as UnknownJob
                _log.exception("cannot import the module of job %r", name)
        return self._jobs.get(name)

    def modules(self) -> dict[str, str]:
        """Return the module of each job, unless that is the main module."""
        jobs = dict(self._jobs).items()
        return {name: job.__module__ for name, job in jobs if job.__module__ != "__main__"}

    def key_and_cost(self, body: bytes) -> tuple[str, int]:
        """Return the limit key and the cost of a call."""
        try:
            call = parse_call(body)
            job = self._jobs[call.job]
            args, kwargs = job.codec.decode(call)
        except Exception:  # noqa: BLE001 - validators are application code
            return "", 1  # the attempt reports the invalid call
        key, cost = "", FAILED_COST
        try:
            key = job.limit_key_of(args, kwargs) or ""
        except Exception:  # noqa: BLE001 - logged
            _log.exception("limit_key of job %r failed; the call gets the shared key", job.name)
        try:
            cost = job.cost_of(args, kwargs)
        except Exception:  # noqa: BLE001 - logged
            _log.exception("the cost function of job %r failed", job.name)
        return key, cost

    def attempt_limits(self) -> dict[str, int | None]:
        """Return each job's attempt limit; 0 means unlimited, and None the queue's default."""
        return {
            name: explicit_limit(self._retry_of(job))
            for name, job in dict(self._jobs).items()  # another thread may declare a job
        }

    def _make_route(self, job: AnyJob, retry: RetryPolicy) -> Route:
        from embedq.jobs.running import enclosure  # noqa: PLC0415

        is_async = self._signature.is_async or _runs_on_loop(job)
        call = self._signature.call
        if is_async:
            call = _make_handler(self._jobs, self._redactor, is_async=True)
        level = self._log_level(job)
        return Route(
            call,
            is_async,
            job.options.timeout,
            retry,
            strict_timeout=True,
            job=job.name,
            enclose=enclosure.Enclosure(
                job, self._redactor, level, self._log_sender, is_async=is_async
            ),
            stores_logs=level is not None,
            interruptible=job.options.interruptible,
        )


def _make_handler(
    jobs: Mapping[str, AnyJob],
    redactor: Callable[[bytes], Callable[[str], str]],
    *,
    is_async: bool,
) -> Callable[..., object]:
    """Return a `def` or `async def` handler that can run all `jobs`."""
    # A process that only enqueues also makes handlers, so the first call imports `dispatch`.
    run_job: Callable[..., object] | None = None
    arun_job: Callable[..., Awaitable[object]] | None = None

    def run(body: bytes, delivery: Delivery[bytes], spark: object = None) -> object:
        nonlocal run_job
        if run_job is None:
            from embedq.jobs.running import dispatch  # noqa: PLC0415

            run_job = dispatch.run_job
        return run_job(jobs, redactor, body, delivery, spark)

    async def arun(body: bytes, delivery: Delivery[bytes]) -> object:
        nonlocal arun_job
        if arun_job is None:
            from embedq.jobs.running import dispatch  # noqa: PLC0415

            arun_job = dispatch.arun_job
        return await arun_job(jobs, redactor, body, delivery)

    handler: Callable[..., object] = arun if is_async else run
    # With a fixed name, each new consumer of the queue replaces the previous one, and a worker
    # process can find it after importing the jobs.
    handler.__name__ = handler.__qualname__ = "run_jobs"
    return handler


def _runs_on_loop(job: AnyJob) -> bool:
    return job.is_async and "spark" not in job.consumer_options  # Spark calls would block it


def consumer_spec(
    queue: str,
    members: Sequence[AnyJob],
    jobs: Mapping[str, AnyJob],
    log_level: LogLevel = lambda _: None,
) -> ConsumerSpec:
    """Return the consumer for a queue with the jobs `members`.

    It can run all `jobs`, so calls that were enqueued before a job changed queues still run.
    """
    options = _shared_options(queue, {job.name: job.consumer_options for job in members})
    if options.get("pool") == "process":
        for job in members:
            reference_to(job.function, queue, JOB_GROUP, job.name)
    policy = members[0].options.retry
    is_shared = all(
        job.options.retry == policy and explicit_limit(job.options.retry) == explicit_limit(policy)
        for job in members
    )
    is_async = all(job.is_async for job in members)
    spec: ConsumerSpec = make_spec(
        _make_handler(jobs, lambda body: spec.redactor(body), is_async=is_async),  # noqa: PLW0108
        queue=queue,
        group=JOB_GROUP,
        name=queue if any(job.name == queue for job in members) else f"{queue} jobs",
        retry=policy if is_shared else None,
        timeout=min((job.options.timeout for job in members if job.options.timeout), default=None),
        **options,
    )
    spec.router = JobRouter(spec, members, jobs, log_level)
    spec.jobs = tuple(job.name for job in members if job.is_default_queue)
    spec.modules = tuple(dict.fromkeys(job.__module__ for job in members))
    limits = [limit for job in members for limit in job.limits]
    if len(members) == 1:  # also limit calls without the job header, such as a network client's
        limits = [replace(limit, scope=None) for limit in limits]
    spec.limits = tuple(limits)
    spec.quotas = tuple(dict.fromkeys(quota for job in members for quota in job.options.quotas))
    return spec


def queue_options(queue: str, members: Sequence[AnyJob]) -> dict[str, Any]:
    """Return the options of `Broker.queue` that the jobs `members` declare."""
    return _shared_options(queue, {job.name: job.queue_options for job in members})


def _shared_options(queue: str, by_job: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    owners: dict[str, str] = {}
    for name, options in by_job.items():
        for key, value in options.items():
            owner = owners.setdefault(key, name)
            if merged.setdefault(key, value) != value:
                raise InvalidOption(
                    f"jobs {owner!r} and {name!r} share queue {queue!r} but have different "
                    f"values for {key}: {short_repr(merged[key])} and {short_repr(value)}",
                    hint="use the same value, or give each job its own queue",
                    argument=key,
                )
    return merged
