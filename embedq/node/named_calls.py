"""Finds the queue for a call that gives only the name of its job."""

from __future__ import annotations

from difflib import get_close_matches
from typing import TYPE_CHECKING

from embedq.errors import QueueNotFound

if TYPE_CHECKING:
    from embedq.broker.backend import Backend


def find_job_queue(backend: Backend, name: str, option: str = "--queue") -> str:
    """Return the queue that the latest worker has declared for a job. Raises QueueNotFound.

    Calls and schedules are the fallback, because stored data up to 0.6.0 lacks the declaration.
    """
    admin = backend.admin
    declared = {
        job: consumer.queue
        for process in sorted(admin.processes(), key=lambda each: each.started_ms)
        for consumer in process.consumers
        for job in consumer.jobs or ()
    }
    if name not in declared:
        declared = admin.job_default_queues() | declared
    if name in declared:
        return declared[name]
    for record in admin.job_list(None, name, None, None, 1):
        return record.queue
    for schedule in admin.schedule_list():
        if schedule.definition.job == name:
            return schedule.definition.queue
    queues = admin.job_queues()
    if name in queues and name not in declared.values():
        return name
    similar = get_close_matches(name, [*declared, *queues], 1)
    raise QueueNotFound(
        f"cannot find the queue of job {name!r}: no running worker declares the job, and the "
        f"database {backend.path} has no call or schedule of it",
        hint=(f"did you mean {similar[0]}? Otherwise " if similar else "check the name, or ")
        + f"pass {option}; by default, a job's queue has the name of the job",
    )
