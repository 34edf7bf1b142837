"""The answers of hosts that run an earlier release, which lack some of the queries.

See `older_schedules` for the schedules of release 0.3.0.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from embedq.broker.features import Feature
from embedq.broker.jobs.blockers import Blocker, Blockers, record_blockers
from embedq.broker.monitoring.running import ProcessActivity
from embedq.errors import UnsupportedOption
from embedq.storage.read.job_scan import JobFilter, ScanResult
from embedq.storage.read.jobs import JOB_GROUP, JobRecord, ScheduleRecord
from embedq.storage.read.timeline import LATEST_ENTRIES, EntryRecord, TimelineRecord

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.monitoring.processes import ProcessInfo

T = TypeVar("T")


def if_supported(query: Callable[[], T], default: T) -> T:
    """Return the result of a query, or `default` if the host lacks the feature."""
    try:
        return query()
    except UnsupportedOption:
        return default


def job_scan(host: Backend, selection: JobFilter, before: int | None, limit: int) -> ScanResult:
    """Call `Admin.job_scan`. Release 0.2.0 can list by state, name and queue, but not count."""
    try:
        return host.admin.job_scan(selection, before, limit)
    except UnsupportedOption:
        if selection.includes_expired or not limit:
            raise
    records = host.admin.job_list(selection.state, selection.name, selection.queue, before, limit)
    return ScanResult(records, len(records), records[-1].seq if len(records) == limit else None)


def job_timeline(host: Backend, seq: int) -> TimelineRecord:
    """Call `Admin.job_timeline`. Release 0.3.0 has only the names and times of the steps."""
    try:
        return host.admin.job_timeline(seq)
    except UnsupportedOption:
        record = host.admin.job_get(seq)
    steps = [] if record is None else record.steps
    entries = [EntryRecord("step", n, "ended", finished=at) for n, at in steps[-LATEST_ENTRIES:]]
    return TimelineRecord(entries, len(steps))


def job_blockers(host: Backend, record: JobRecord) -> Blockers | None:
    """Call `Admin.job_blockers`. Release 0.3.0 does not report limits or ordering keys."""
    if host.supports(Feature.JOB_INSPECTION):
        return host.admin.job_blockers(record.seq)
    stats = host.admin.queue_stats(record.queue)
    reasons = record_blockers(record, host.now_ms())
    if stats.paused:
        reasons.append(Blocker("paused"))
    group = stats.group(JOB_GROUP)
    return Blockers(reasons) if group is None else Blockers(reasons, group.leased, group.waiters)


def processes(host: Backend) -> list[ProcessInfo]:
    """Call `Admin.processes`. Release 0.1.0 lists none."""
    return host.admin.processes() if host.supports(Feature.MONITORING) else []


def process_activity(host: Backend) -> list[ProcessActivity]:
    """Call `Admin.process_activity`. Release 0.3.0 has only counts, and 0.1.0 raises."""
    if host.supports(Feature.JOB_INSPECTION):
        return host.admin.process_activity()
    return [
        ProcessActivity(process, sum(each.running for each in process.consumers))
        for process in host.admin.processes()
    ]


def find_schedule(host: Backend, name: str) -> ScheduleRecord | None:
    """Call `Admin.schedule_get`. Release 0.2.0 can only list all schedules."""
    if host.supports(Feature.RUNTIME_SCHEDULES):
        return host.admin.schedule_get(name)
    return next((each for each in host.admin.schedule_list() if each.name == name), None)
