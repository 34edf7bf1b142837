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
    from embedq.message import Draft, Receipt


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
        template = self._template(options)
        drafts = [replace(template, body=body) for body in bodies]
        return self._backend.put_drafts(self.queue, drafts, 0.0)

    def put_each(self, bodies: Sequence[bytes], options: Sequence[Any]) -> list[Receipt]:
        """Like `put`, but each call has its own options."""
        pairs = zip(bodies, options, strict=True)
        drafts = [replace(self._template(each), body=body) for body, each in pairs]
        return self._backend.put_drafts(self.queue, drafts, 0.0)

    def _template(self, options: Any) -> Draft:  # noqa: ANN401
        now, window = self._backend.now_ms(), self.queue.policy.dedup_window_ms
        with_priority: Any = {"priority": self._priority, **options}
        return make_draft(JSON, b"", now, window, with_priority)


def call_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert options of `Job.using` to those of `NamedProducer.put`."""
    merged = merge_options({}, options, name, 0)
    merged["headers"] = {**merged.get("headers", {}), JOB_HEADER: name}
    if (limit_key := merged.pop("limit_key", None)) is not None:
        merged["headers"][KEY_HEADER] = limit_key
    return merged
