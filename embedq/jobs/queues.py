"""The registration of job queues with the host."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from embedq.errors import InvalidOption, StorageError
from embedq.jobs.declaring.declared import DeclaredJobs
from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.failure_handlers import FailureHandlers
from embedq.jobs.interfaces import JobBroker
from embedq.storage.read.jobs import JOB_GROUP


class JobQueues:
    """Registers queues, with the parameters and failure handlers of their jobs, once per host."""

    def __init__(
        self, broker: JobBroker, declared: DeclaredJobs, failure_handlers: FailureHandlers
    ) -> None:
        self._broker = broker
        self._declared = declared
        self._failure_handlers = failure_handlers
        self._other_queues: dict[str, Any] = {}
        #: For each queue, the backend and host process with which it was last registered.
        self._registered: dict[str, tuple[object, ...]] = {}

    def register(self, queue: str) -> None:
        """Register a queue, unless the current host has it."""
        if not self._is_registered(queue):
            self._register_many([queue])

    async def aregister(self, queue: str) -> None:
        """Async variant of `register`."""
        if self._broker.holder.current is None or not self._is_registered(queue):
            from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

            await to_thread_or_here(self.register, queue)

    def register_declared(self) -> None:
        """Register the queues and failure handlers of all declared jobs."""
        declared = tuple(self._declared.queues)
        if queues := [each for each in declared if not self._is_registered(each)]:
            self._register_many(queues)
        else:
            self.store_failure_handlers()

    def other_queue(self, name: str) -> Any:  # noqa: ANN401
        """Return a queue of `using(queue=...)` that no job of this broker declares."""
        if name not in self._other_queues:
            for spec in self._broker.consumers:
                if spec.queue == name and spec.group == JOB_GROUP:
                    raise InvalidOption(
                        f"queue {name!r} cannot run jobs, because its consumer is {spec.name}",
                        hint="pass a queue with which a job is declared, as in "
                        '@broker.job(queue="urgent")',
                        argument="queue",
                    )
            self._other_queues[name] = self._broker.queue(name)
        return self._other_queues[name]

    def store_signatures(self, jobs: Iterable[AnyJob]) -> None:
        """Store parameter names, so that a search for `name=value` finds positional arguments."""
        parameters = {job.name: job.positional_names() for job in jobs}
        with suppress(StorageError):  # jobs also run without them
            self._broker.backend.producer_admin.job_save_signatures(parameters)

    def store_failure_handlers(self) -> None:
        """Store the failure handlers that the host lacks."""
        is_worker = self._broker.holder.runner is not None
        self._failure_handlers.store(self._broker.backend, is_worker=is_worker)

    def _host(self) -> tuple[object, ...]:
        backend = self._broker.backend
        return backend, backend.host_pid, backend.handshakes  # a new host can have the same pid

    def _is_registered(self, queue: str) -> bool:
        host = self._host()  # the pid is None during a failover
        return host[1] is not None and self._registered.get(queue) == host

    def _register_many(self, queues: Sequence[str]) -> None:
        host = self._host()
        jobs: list[AnyJob] = []
        for queue in queues:
            self._broker.holder.job_queues.add(queue)
            if queue not in self._declared.queues:
                self.other_queue(queue)
            self._broker.backend.producer_admin.job_register(queue)
            jobs += self._declared.by_queue.get(queue, {}).values()
        # Each of these calls examines all jobs, so they must stay outside the loop.
        self._broker.holder.store_redaction(self._broker.backend)
        self.store_signatures(jobs)
        self.store_failure_handlers()
        self._registered.update(dict.fromkeys(queues, host))
