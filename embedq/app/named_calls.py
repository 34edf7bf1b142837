"""Enqueueing by job name, for the commands and the HTTP API."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from embedq.app.options import make_draft
from embedq.broker.limits.options import JOB_HEADER, KEY_HEADER
from embedq.jobs.declaring.unique_keys import merge_options
from embedq.node.named_calls import find_job_queue
from embedq.payload import JSON

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.message import Receipt


class NamedProducer:
    """Stores the calls of one job. Without `queue`, it uses `find_job_queue`."""

    def __init__(self, backend: Backend, name: str, queue: str | None = None) -> None:
        self._backend = backend
        requested = queue or find_job_queue(backend, name)
        queue, self._priority = backend.producer_admin.job_placement(name, requested)
        self.queue = backend.declare(queue, {})
        backend.producer_admin.job_register(self.queue.name)

    def put(self, bodies: Sequence[bytes], options: Any) -> list[Receipt]:  # noqa: ANN401
        """Commit calls. A full queue is an error, because there may be no worker."""
        backend, window = self._backend, self.queue.policy.dedup_window_ms
        if "priority" not in options:
            options = {**options, "priority": self._priority}
        template = make_draft(JSON, b"", backend.now_ms(), window, options)
        return backend.put_drafts(self.queue, [replace(template, body=x) for x in bodies], 0.0)


def call_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options of `Job.using` to those of `NamedProducer.put`."""
    merged = merge_options({}, options, name, 0)
    merged["headers"] = {**merged.get("headers", {}), JOB_HEADER: name}
    if (limit_key := merged.pop("limit_key", None)) is not None:
        merged["headers"][KEY_HEADER] = limit_key
    return merged
