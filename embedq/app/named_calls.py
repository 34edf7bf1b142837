"""Enqueueing by job name, for the commands, the HTTP API and `Jobs.named`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from embedq.app.options import make_draft
from embedq.broker.limits.options import JOB_HEADER, KEY_HEADER
from embedq.errors import QueueNotFound
from embedq.jobs.declaring.unique_keys import merge_options
from embedq.payload import JSON

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.message import Receipt


class NamedProducer:
    """Stores the calls of one job. Without `queue`, it uses `find_job_queue`."""

    def __init__(self, backend: Backend, name: str, queue: str | None = None) -> None:
        self._backend = backend
        self.queue = backend.declare(queue or find_job_queue(backend, name), {})
        backend.admin.job_register(self.queue.name)

    def put(self, bodies: Sequence[bytes], options: Any) -> list[Receipt]:  # noqa: ANN401
        """Commit calls. A full queue is an error, because there may be no worker."""
        backend, window = self._backend, self.queue.policy.dedup_window_ms
        template = make_draft(JSON, b"", backend.now_ms(), window, options)
        return backend.put_drafts(self.queue, [replace(template, body=x) for x in bodies], 0.0)


def call_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options of `Job.using` to those of `NamedProducer.put`."""
    merged = merge_options({}, options, name, 0)
    merged["headers"] = {**merged.get("headers", {}), JOB_HEADER: name}
    if (limit_key := merged.pop("limit_key", None)) is not None:
        merged["headers"][KEY_HEADER] = limit_key
    return merged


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
