"""The jobs that one broker declares, by name and by queue."""

from __future__ import annotations

from typing import Any

from embedq.jobs.declaring.job import AnyJob
from embedq.jobs.encoding.values import UNTYPED, ValueCodec


class DeclaredJobs:
    """The lookup tables of a broker's jobs. Only `Declarations` changes them.

    Consumers and services keep references to the dictionaries, so they are never replaced.
    """

    def __init__(self) -> None:
        #: The latest declaration of each name.
        self.by_name: dict[str, AnyJob] = {}
        #: The jobs of each queue, by name.
        self.by_queue: dict[str, dict[str, AnyJob]] = {}
        #: The `Queue` for each key of `by_queue`.
        self.queues: dict[str, Any] = {}

    def find(self, name: str) -> AnyJob | None:
        """Return the job with a name, if any. Of several, prefer the one in its default queue."""
        job = self.by_name.get(name)
        if job is None or job.is_default_queue:
            return job
        others = (each[name] for each in list(self.by_queue.values()) if name in each)
        return next((each for each in others if each.is_default_queue), job)

    def result_codec(self, name: str) -> ValueCodec:
        """Return the codec for the results of a job. Those of an unknown job are plain JSON."""
        job = self.by_name.get(name)
        return UNTYPED if job is None else job.result_codec
