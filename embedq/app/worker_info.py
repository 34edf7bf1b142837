"""The result of `Broker.workers`. All datetimes are in UTC."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING

import msgspec

from embedq.broker.monitoring.running import ProcessActivity, RunningRecord
from embedq.jobs.status import to_datetime
from embedq.support.serializable import Serializable

if TYPE_CHECKING:
    from embedq.broker.backend import Backend


class RunningJob(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """A job or message whose handler is running.

    Attributes:
        id: The job or message id.
        name: The job's name, or None for a message of an ordinary consumer.
        queue: The queue name.
        attempt: The number of this attempt.
        worker: The name under which the attempt is recorded.
        pid: The process that runs the handler, which can be a member of a process pool.
        started_at: When the attempt started, or was resumed.
        running_s: The seconds since then.
        cancelled: Whether the job was cancelled by force. It occupies its worker until it returns.
    """

    id: str
    name: str | None
    queue: str
    attempt: int
    worker: str
    pid: int
    started_at: datetime
    running_s: float
    cancelled: bool = False


class StartFailure(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """A process pool whose worker processes cannot start.

    Attributes:
        consumer: The name of the job or consumer.
        queue: The queue name.
        failed: The number of worker processes whose latest start has failed.
        concurrency: The number of worker processes that the pool should have.
        error: The error of one of the failed starts.
    """

    consumer: str
    queue: str
    failed: int
    concurrency: int
    error: str


class WorkerInfo(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """A process that runs jobs or consumers, together with its process pools.

    A process without consumers, such as one that calls `get`, is listed while it holds a message.
    It has no `hostname`, `version` or `started_at`.

    Attributes:
        pid: The process id, or 0 if the process has not reconnected since a failover.
        hostname: The name of its machine.
        program: The name of its script or package.
        version: Its version of embedq.
        started_at: When its broker started.
        queues: The queues that it consumes.
        concurrency: The total concurrency of its consumers.
        running: The number of running jobs and messages. Prefetched ones are not running.
        jobs: Up to 100 of them as `RunningJob`, the longest-running first. The start time of a
            prefetched job is that of its claim, at most about 0.1 s before its function started.
        stuck: The number of threads and tasks that were abandoned, for example after a timeout,
            and have not returned. They do not count as running.
        stuck_jobs: Up to 100 of them as `RunningJob`, the longest-running first.
        start_failures: The `consumer`, `queue`, `failed`, `concurrency` and `error` of each
            process pool whose worker processes cannot start.
        route: How the process reaches the host: "host" if it or its own sidecar is the host,
            "socket" on the host's machine, "tcp", or "database" through PostgreSQL. It is None
            for a process without consumers.
        unresponsive_s: The seconds for which its interpreter has not responded to the host, as
            when a handler holds the GIL, or 0. The other fields are then from its last report.
    """

    pid: int
    hostname: str
    program: str
    version: str
    started_at: datetime | None
    queues: list[str]
    concurrency: int
    running: int
    jobs: list[RunningJob]
    stuck: int = 0
    stuck_jobs: list[RunningJob] = []
    start_failures: list[StartFailure] = []
    route: str | None = None
    unresponsive_s: int = 0


def list_workers(host: Backend) -> list[WorkerInfo]:
    """Return the processes that have consumers or running messages."""
    return [
        _worker(each, host)
        for each in host.admin.process_activity()
        if each.process.consumers or each.running or each.process.unresponsive_s
    ]


def _worker(activity: ProcessActivity, host: Backend) -> WorkerInfo:
    process, now = activity.process, host.now_ms()

    def job(each: RunningRecord) -> RunningJob:
        return RunningJob(
            id=host.ids.encode(each.seq),
            name=each.job,
            queue=each.queue,
            attempt=each.attempt,
            worker=each.worker,
            pid=each.pid,
            started_at=to_datetime(each.started),
            running_s=max(0, now - each.started) / 1000,
            cancelled=each.cancelled,
        )

    return WorkerInfo(
        pid=process.pid,
        hostname=process.hostname,
        program=process.program,
        version=process.version,
        started_at=to_datetime(process.started_ms) if process.version else None,
        queues=sorted({each.queue for each in process.consumers}),
        concurrency=sum(each.concurrency for each in process.consumers),
        running=activity.running,
        jobs=list(map(job, activity.listed)),
        stuck=sum(each.stuck for each in process.consumers),
        route=process.route or None,
        unresponsive_s=process.unresponsive_s,
        stuck_jobs=list(map(job, activity.stuck)),
        start_failures=[
            StartFailure(
                consumer=each.name,
                queue=each.queue,
                failed=each.failed_workers,
                concurrency=each.concurrency,
                error=each.start_error,
            )
            for each in process.consumers
            if each.failed_workers
        ],
    )
