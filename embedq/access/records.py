"""The types and constants of the views' answers, for the packages that cannot import storage."""

from embedq.storage.disk.lockfile import Owner
from embedq.storage.read.browse import DeadCause, MessageRecord, Position
from embedq.storage.read.counts import GroupCount, OfflineStats, QueueCount
from embedq.storage.read.history import PERIODS, JobTotals
from embedq.storage.read.job_failures import FailureRecord
from embedq.storage.read.job_scan import JobFilter, is_short_id
from embedq.storage.read.jobs import (
    FINAL_STATES,
    JOB_GROUP,
    PAGE_MAX,
    STATES,
    JobProgress,
    JobRecord,
    ScheduleRecord,
)
from embedq.storage.read.reader import StoredQueue
from embedq.storage.rows import ATTEMPT_MASK, DeadRow, DeliveryRow, Stored

__all__ = [
    "ATTEMPT_MASK",
    "FINAL_STATES",
    "JOB_GROUP",
    "PAGE_MAX",
    "PERIODS",
    "STATES",
    "DeadCause",
    "DeadRow",
    "DeliveryRow",
    "FailureRecord",
    "GroupCount",
    "JobFilter",
    "JobProgress",
    "JobRecord",
    "JobTotals",
    "MessageRecord",
    "OfflineStats",
    "Owner",
    "Position",
    "QueueCount",
    "ScheduleRecord",
    "Stored",
    "StoredQueue",
    "is_short_id",
]
