"""The job statistics page, and the data of the charts on other pages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from starlette.responses import Response

from embedq.access.records import PERIODS
from embedq.broker.monitoring import history
from embedq.broker.monitoring.history import QueueInterval
from embedq.broker.monitoring.stats import QueueStats
from embedq.web.context import PAGE_SIZE, Context

_ORDERS: Final = ("p95_s", "p50_s", "total_s", "failed_p95_s", "count", "failures")


def job_stats(context: Context) -> Response:
    """List the figures of each job, or show the charts of one job."""
    period, order = period_of(context), context.choice("sort", *_ORDERS)
    view = context.reader
    jobs = view.job_stats(period)
    if (name := context.params.get("name")) is not None:
        return context.render(
            "job_history.html",
            name=name,
            period=period,
            total=next((job for job in jobs if job.name == name), None),
            intervals=view.job_history(name, period),
        )
    if order in {"p50_s", "p95_s"}:
        jobs.sort(key=lambda job: -history.slowness(job, getattr(job, order)))
    else:
        jobs.sort(key=lambda job: -(getattr(job, order) or 0))
    offset = context.integer("offset", 0)
    end = offset + PAGE_SIZE
    return context.render(
        "job_stats.html",
        period=period,
        order=order,
        jobs=jobs[offset:end],
        next_url=end < len(jobs) and context.current_url(offset=end),
    )


def period_of(context: Context) -> str:
    """Return the selected period of the charts."""
    return context.choice("period", *PERIODS)


def queue_intervals(context: Context, queue: QueueStats | None = None) -> list[QueueInterval]:
    """Return the intervals of a queue, or of all queues."""
    return context.reader.queue_history(queue.name if queue else None, period_of(context))


def backlog_trends(
    context: Context, queues: Iterable[QueueStats]
) -> dict[str, list[QueueInterval]]:
    """Return the saved intervals by queue name, without one request to the host for each."""
    return context.reader.saved_histories(queues, period_of(context))
