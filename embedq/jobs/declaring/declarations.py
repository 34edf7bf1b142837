"""`Declarations`: adds jobs and failure handlers to a broker."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError, InvalidOption, StorageError, short_repr
from embedq.jobs.declaring.aliases import ScriptAliases
from embedq.jobs.declaring.declared import DeclaredJobs
from embedq.jobs.declaring.job import AnyJob, Job, Producer, inherit_options
from embedq.jobs.declaring.methods import MethodJob, number_instances
from embedq.jobs.declaring.options import JobOptions
from embedq.jobs.failure_handlers import FailureHandlers, check_handler
from embedq.jobs.inspection.unknown import UnknownCallCheck
from embedq.jobs.interfaces import JobBroker
from embedq.jobs.queues import JobQueues
from embedq.jobs.running.consumer import consumer_spec, queue_options
from embedq.jobs.schedules.scheduler import Scheduler
from embedq.support.locks import new_rlock
from embedq.telemetry.log_levels import LEVELS
from embedq.workers.consumer.signature import describe_handler, is_unbound_method


class Declarations:
    """Declares jobs, and gives the broker the consumers and services that run them."""

    def __init__(
        self,
        broker: JobBroker,
        declared: DeclaredJobs,
        aliases: ScriptAliases,
        failure_handlers: FailureHandlers,
        queues: JobQueues,
        producer: Producer,
    ) -> None:
        self._broker = broker
        self._declared = declared
        self._aliases = aliases
        self._failure_handlers = failure_handlers
        self._queues = queues
        self._producer = producer
        self._lock = new_rlock()
        self.scheduler = Scheduler(broker, self._register_queues)

    def add(
        self, function: Callable[..., Any], options: JobOptions, *, is_default_queue: bool
    ) -> AnyJob:
        """Declare a job and update the consumer of its queue. See `Broker.job`."""
        original = function if isinstance(function, Job) else None
        if original is not None:
            options, function = inherit_options(original, options), original.function
        job = self._make_job(function, options)
        inherits_from = None if original is None else original.name
        if original is not None and original.name == job.name and original.queue != job.queue:
            is_default_queue = False  # It runs the calls in the former queue of a moved job.
        job.is_default_queue, job.inherits_from = is_default_queue, inherits_from
        self._add(job)
        if "name" not in options:
            with self._lock:
                self._aliases.offer(job, options, self._add_alias)
        return job

    def find(self, name: str) -> AnyJob | None:
        """Return the job that is declared with a name, if any."""
        return self._declared.find(name)

    def _make_job(self, function: Callable[..., Any], options: JobOptions) -> AnyJob:
        job_class = MethodJob if is_unbound_method(function) else Job
        return job_class(self._producer, self, function, options)

    def _add_alias(self, job: AnyJob, options: JobOptions, targets: list[str]) -> None:
        alias = self._make_job(job.function, options)
        alias.alias_of, alias.instances = targets, job.instances
        self._add(alias)
        if alias.queue != job.queue:  # only the script creates its queue
            self._broker.holder.forget_queue(alias.queue, deleted=True)

    def _add(self, job: AnyJob) -> None:
        jobs, queues = self._declared.by_name, self._declared.queues
        with self._lock:
            previous = jobs.get(job.name)
            if previous is not None and previous.alias_of:
                previous = None
            if previous is not None and _origin(previous) != _origin(job):
                raise InvalidOption(
                    f"job name {job.name!r} is already used by {describe_handler(previous)}",
                    hint="pass a different name=",
                    argument="name",
                )
            members = self._declared.by_queue.get(job.queue, {})
            if not job.alias_of:
                number_instances(job, previous, members.get(job.name))
            members = {**members, job.name: job}
            spec = consumer_spec(job.queue, tuple(members.values()), jobs, self._log_level)
            options = queue_options(job.queue, tuple(members.values()))
            queue = self._broker.queue(job.queue, **options)
            self._broker.holder.job_parameters[job.name] = job.positional_names
            jobs[job.name] = job  # before a running consumer can receive a call
            self._broker.add_consumer(spec)
            self._declared.by_queue[job.queue] = members
            is_first = not queues
            queues[job.queue] = queue
            if is_first:
                self._broker.add_service(self.scheduler)
                self._broker.add_service(UnknownCallCheck(queues, jobs))
            # A Django task is declared once for each queue, with the same function.
            if previous is not None and (
                previous.function is not job.function or previous.queue == job.queue
            ):
                # A redefinition declares its own schedules. Other objects keep theirs.
                is_shared = job.instances is previous.instances
                self.scheduler.discard(job.name, job.codec.instance if is_shared else None)
        if self._broker.holder.current is not None:
            with suppress(EmbedqError):  # the scheduler retries and logs it
                self._queues.register(job.queue)
                self._broker.holder.store_redaction(self._broker.backend)
                self._queues.store_signatures([job])
                self._queues.store_failure_handlers()
                if self._broker.holder.runner is not None:
                    self._store_defaults(self._broker.backend, [job])

    def _log_level(self, job: AnyJob) -> int | None:
        return LEVELS.get(job.options.job_logs or self._broker.holder.settings.job_logs)

    def add_failure_handler(self, job: str, handler: Callable[..., Any]) -> AnyJob:
        """Declare a failure handler for a job name or `EVERY_JOB`. See `Job.on_failure`."""
        if not callable(handler):
            raise InvalidOption(
                f"a failure handler must be a function or a job, got {short_repr(handler)}",
                hint="put @job.on_failure, without arguments, above `def handler(job)`",
                argument="handler",
            )
        known = (
            each for each in list(self._declared.by_name.values()) if each.function is handler
        )
        declared = handler if isinstance(handler, Job) else next(known, None)
        check_handler(declared or self._make_job(handler, {}), self._producer)
        declared = declared or self.add(handler, {}, is_default_queue=True)
        self._failure_handlers.add(job, declared)
        if self._broker.holder.current is not None:
            self._queues.store_failure_handlers()
        return declared

    def prepare_start(self, backend: Backend) -> None:
        """Store the failure handlers before any job runs."""
        if self._declared.by_name:
            self._failure_handlers.synchronize(backend)
            jobs = [
                job for each in list(self._declared.by_queue.values()) for job in each.values()
            ]
            self._store_defaults(backend, jobs)

    def _store_defaults(self, backend: Backend, jobs: Sequence[AnyJob]) -> None:
        """Store the queues and priorities of a worker's jobs, for calls by name."""
        defaults = [job for job in jobs if job.is_default_queue]
        priorities = {job.name: job.options.priority or 0 for job in defaults}
        by_queue = self._declared.by_queue
        members = {
            queue: {name: job.needs_own_queue for name, job in by_queue[queue].items()}
            for queue in {job.queue for job in jobs}
        }
        with suppress(StorageError):  # jobs also run without them
            backend.admin.job_save_default_queues({job.name: job.queue for job in defaults})
            backend.admin.job_save_priorities(priorities)
            backend.admin.job_save_members(members)

    def _register_queues(self) -> None:
        if self._aliases.pending:
            existing = self._broker.backend.admin.queues()
            with self._lock:
                self._aliases.declare_for(existing, self._add_alias)
        self._queues.register_declared()


def _origin(job: AnyJob) -> tuple[object, object]:
    """Identify a function across reloads, notebook cells, and a script that is also imported."""
    namespace = getattr(inspect.unwrap(job.function), "__globals__", {})
    name = getattr(job.function, "__qualname__", "<unknown>")
    # Different lambdas and nested functions can share a name.
    return namespace.get("__file__"), job.function if "<" in name else name
