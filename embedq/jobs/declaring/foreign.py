"""Tasks of other frameworks that run as jobs."""

from __future__ import annotations

from typing import Any

from embedq.jobs.declaring.job import AnyJob, Job


def job_of(task: Any) -> AnyJob | None:  # noqa: ANN401
    """Return a job itself, or the job that runs a Django task, or None for anything else."""
    if isinstance(task, Job):
        return task
    backend = task.get_backend() if hasattr(task, "get_backend") else None
    job: AnyJob | None = getattr(backend, "job_for", lambda _: None)(task)
    return job
