"""RPC methods for what workers declare about their jobs."""

from __future__ import annotations

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.jobs.failure_handlers import StoredHandlers
from embedq.broker.producer_admin.base import AdminBase
from embedq.broker.queues import group_starts
from embedq.broker.queues.registry import (
    mark_job_queue,
)
from embedq.broker.state import GroupUse
from embedq.storage.ops import SaveJobSignatures
from embedq.storage.ops.jobs import SaveDefaultQueues, SaveJobPriorities, SaveQueueMembers
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.failure_handlers import FailureHandler
from embedq.storage.read.jobs import (
    JOB_GROUP,
)


class JobDeclarationAdmin(AdminBase):
    """Stores the queues, signatures and failure handlers of jobs."""

    def __init__(self, engine: Core) -> None:
        super().__init__(engine)
        self._failure_handlers = StoredHandlers(engine)

    def job_register(self, queue: str) -> None:
        """Mark a queue as a job queue, if it exists. Deleting it removes the mark."""
        register_job_queue(self._engine, queue)

    def job_queues(self) -> list[str]:
        """Return the names of the queues whose messages are jobs."""
        return self._engine.reader.read(job_queries.job_queues)

    def job_signatures(self) -> dict[str, list[str]]:
        """Return the names of the positional parameters of each job that has been declared."""
        return self._engine.reader.job_signatures()

    def job_save_signatures(self, parameters: dict[str, list[str]]) -> None:
        """Store the names of the positional parameters of some jobs, if they have changed."""
        stored = self.job_signatures()
        if changed := {job: new for job, new in parameters.items() if stored.get(job) != new}:
            self._engine.writer.run(StoreOnlyTask(SaveJobSignatures(changed)))

    def job_default_queues(self) -> dict[str, str]:
        """Return the queue of each job, as declared by its worker that started last."""
        return self._engine.reader.read(job_queries.default_queues)

    def job_save_default_queues(self, queues: dict[str, str]) -> None:
        """Store the queues of a starting worker's jobs, if they have changed."""
        if changed := dict(queues.items() - self.job_default_queues().items()):
            self._engine.writer.run(StoreOnlyTask(SaveDefaultQueues(changed)))

    def job_placement(self, name: str, queue: str) -> tuple[str, int]:
        """Return the queue and the default priority of a call by name that requests `queue`."""
        read = self._engine.reader.read
        placed = read(job_queries.call_queue, name, queue)
        if placed != queue and self._has_worker(name, queue):
            placed = queue  # in a rolling deployment, an old worker can be the last to start
        return placed, read(job_queries.job_priorities).get(name, 0)

    def _has_worker(self, name: str, queue: str) -> bool:
        """Return whether a running worker declares a job in `queue`."""
        return any(
            consumer.queue == queue and name in (consumer.jobs or ())
            for process in self._engine.process_registry.processes()
            for consumer in process.consumers
        )

    def job_save_members(self, members: dict[str, dict[str, bool]]) -> None:
        """Store the jobs of a starting worker's queues, if they have changed."""
        read = self._engine.reader.read
        if changed := {
            queue: jobs
            for queue, jobs in members.items()
            if jobs != read(job_queries.queue_members, queue)
        }:
            self._engine.writer.run(StoreOnlyTask(SaveQueueMembers(changed)))

    def job_save_priorities(self, priorities: dict[str, int]) -> None:
        """Store the priorities of a starting worker's jobs, if they have changed."""
        stored = self._engine.reader.read(job_queries.job_priorities)
        if changed := {job: new for job, new in priorities.items() if new != stored.get(job, 0)}:
            self._engine.writer.run(StoreOnlyTask(SaveJobPriorities(changed)))

    def job_save_failure_handlers(
        self, declared: list[FailureHandler], modules: list[str] | None
    ) -> None:
        """Store a worker's failure handlers, and remove those of `modules` that no worker has.

        With None, only add the handlers that the database has never had.
        """
        for queue in {each.queue for each in declared}.difference(self.job_queues()):
            self.job_register(queue)
        self._failure_handlers.save(declared, modules)

    def job_renew_failure_handlers(
        self, declared: list[FailureHandler], dropped: list[FailureHandler]
    ) -> list[FailureHandler]:
        """Keep a worker's handlers, remove the `dropped` that no worker has, and list the rest."""
        return self._failure_handlers.renew(declared, dropped)


def register_job_queue(engine: Core, queue: str) -> None:
    """Implement `Admin.job_register`."""
    mark_job_queue(engine, queue)
    if (state := engine.queues.get(queue)) is not None:
        # Otherwise, another group could settle and delete calls before a worker starts.
        group_starts.imply_group(engine, state, JOB_GROUP, GroupUse.DECLARED)
