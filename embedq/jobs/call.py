"""`JobCall`: a call of a job that is not enqueued yet."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import msgspec

from embedq.jobs.handle import JobHandle

if TYPE_CHECKING:
    from embedq.jobs.job import Job

R = TypeVar("R")


class JobCall(msgspec.Struct, Generic[R], frozen=True, eq=False):
    """A job with its arguments and options, returned by `Job.call`.

    The arguments are already encoded, so later changes to them have no effect. A `delay` or `ttl`
    is measured from the time at which the call is enqueued.

    Attributes:
        job: The job.
        body: The message body.
        options: The options of `Queue.put`.
    """

    job: Job[..., Any, R]
    body: bytes
    options: Mapping[str, Any]

    def enqueue(self) -> JobHandle[R]:
        """Store the call and return its `JobHandle` once the call is durable."""
        return self.job.producer.put(self.job.queue, msgspec.Raw(self.body), self.options)

    async def aenqueue(self) -> JobHandle[R]:
        """Async variant of `enqueue`."""
        return await self.job.producer.aput(self.job.queue, msgspec.Raw(self.body), self.options)

    def __repr__(self) -> str:
        return f"<JobCall of {self.job.name!r} on queue {self.job.queue!r}>"
