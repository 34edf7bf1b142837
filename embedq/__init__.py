"""embedq: a durable message queue inside a Python process.

Importing this package does not load sqlite3, zmq or asyncio. The classes that need them are
imported on first use.
"""

from typing import TYPE_CHECKING

from embedq.decisions import DeliveryOutcome, Reject, Retry, Snooze
from embedq.errors import (
    DeliveryError,
    DuplicateConsumer,
    EmbedqError,
    Empty,
    ForkedBroker,
    GroupNotFound,
    HostGone,
    InsecureListener,
    InsecurePermissions,
    InvalidName,
    InvalidOption,
    InvalidPayload,
    JobCancelled,
    JobError,
    JobFailed,
    JobNotFound,
    KeyRefused,
    LimitExceeded,
    ListenFailed,
    MessagesGone,
    MissingExtra,
    NetworkError,
    NetworkFilesystem,
    NoHost,
    NotAllowed,
    NotAnEmbedqFile,
    NotRetained,
    NotRunning,
    OutboxError,
    OutboxNotAttached,
    QueueError,
    QueueFull,
    QueueNotFound,
    QueuePaused,
    QuotaNotFound,
    ScheduleNotFound,
    SchemaMissing,
    SchemaTooNew,
    SparkFailed,
    StageLost,
    StaleLease,
    StorageError,
    StoreBusy,
    StoreClosed,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
    StoreInUse,
    StreamNotFound,
    TransportNotFound,
    UniqueKeyHeld,
    UnknownJob,
    UnknownMessage,
    UnsupportedOption,
    UnsupportedPlatform,
    UsageError,
    WrongVersion,
)
from embedq.limits import LIMITS, Limits
from embedq.message import AttemptRecord, DeadLetter, ErrorInfo, Message, Receipt
from embedq.policy import QueuePolicy, RetryPolicy
from embedq.support.lazy import lazy_getattr
from embedq.version import __version__

if TYPE_CHECKING:
    from embedq.app.broker import Broker
    from embedq.app.folder_watch import WatchedFile
    from embedq.app.queue import Queue
    from embedq.app.quota import Quota
    from embedq.broker.settlement.delivery import Delivery
    from embedq.jobs.context import astep, current_job, step
    from embedq.jobs.declaring.call import JobCall
    from embedq.jobs.declaring.job import Job
    from embedq.jobs.handle import JobHandle
    from embedq.jobs.status import JobStatus
    from embedq.jobs.workflows.workflow import (
        acontinue_as,
        afirst,
        agather,
        asleep,
        await_for,
        continue_as,
        first,
        gather,
        patched,
        sleep,
        wait_for,
    )
    from embedq.outbox.outbox import Outbox
    from embedq.storage.read.outbox import OutboxStatus
    from embedq.workers.calling.batches import Batch
    from embedq.workers.reporting.running_job import JobLogFilter


__all__ = [
    "LIMITS",
    "AttemptRecord",
    "Batch",
    "Broker",
    "DeadLetter",
    "Delivery",
    "DeliveryError",
    "DeliveryOutcome",
    "DuplicateConsumer",
    "EmbedqError",
    "Empty",
    "ErrorInfo",
    "ForkedBroker",
    "GroupNotFound",
    "HostGone",
    "InsecureListener",
    "InsecurePermissions",
    "InvalidName",
    "InvalidOption",
    "InvalidPayload",
    "Job",
    "JobCall",
    "JobCancelled",
    "JobError",
    "JobFailed",
    "JobHandle",
    "JobLogFilter",
    "JobNotFound",
    "JobStatus",
    "KeyRefused",
    "LimitExceeded",
    "Limits",
    "ListenFailed",
    "Message",
    "MessagesGone",
    "MissingExtra",
    "NetworkError",
    "NetworkFilesystem",
    "NoHost",
    "NotAllowed",
    "NotAnEmbedqFile",
    "NotRetained",
    "NotRunning",
    "Outbox",
    "OutboxError",
    "OutboxNotAttached",
    "OutboxStatus",
    "Queue",
    "QueueError",
    "QueueFull",
    "QueueNotFound",
    "QueuePaused",
    "QueuePolicy",
    "Quota",
    "QuotaNotFound",
    "Receipt",
    "Reject",
    "Retry",
    "RetryPolicy",
    "ScheduleNotFound",
    "SchemaMissing",
    "SchemaTooNew",
    "Snooze",
    "SparkFailed",
    "StageLost",
    "StaleLease",
    "StorageError",
    "StoreBusy",
    "StoreClosed",
    "StoreCorrupt",
    "StoreFailed",
    "StoreFull",
    "StoreInUse",
    "StreamNotFound",
    "TransportNotFound",
    "UniqueKeyHeld",
    "UnknownJob",
    "UnknownMessage",
    "UnsupportedOption",
    "UnsupportedPlatform",
    "UsageError",
    "WatchedFile",
    "WrongVersion",
    "__version__",
    "acontinue_as",
    "afirst",
    "agather",
    "asleep",
    "astep",
    "await_for",
    "continue_as",
    "current_job",
    "first",
    "gather",
    "patched",
    "sleep",
    "step",
    "wait_for",
]

_LAZY = {
    "Batch": "embedq.workers.calling.batches",
    "Broker": "embedq.app.broker",
    "Delivery": "embedq.broker.settlement.delivery",
    "Outbox": "embedq.outbox.outbox",
    "OutboxStatus": "embedq.storage.read.outbox",
    "Queue": "embedq.app.queue",
    "Quota": "embedq.app.quota",
    "WatchedFile": "embedq.app.folder_watch",
    "Job": "embedq.jobs.declaring.job",
    "JobCall": "embedq.jobs.declaring.call",
    "JobHandle": "embedq.jobs.handle",
    "JobLogFilter": "embedq.workers.reporting.running_job",
    "JobStatus": "embedq.jobs.status",
    "astep": "embedq.jobs.context",
    "current_job": "embedq.jobs.context",
    "step": "embedq.jobs.context",
    "acontinue_as": "embedq.jobs.workflows.workflow",
    "continue_as": "embedq.jobs.workflows.workflow",
    "afirst": "embedq.jobs.workflows.workflow",
    "first": "embedq.jobs.workflows.workflow",
    "agather": "embedq.jobs.workflows.workflow",
    "asleep": "embedq.jobs.workflows.workflow",
    "await_for": "embedq.jobs.workflows.workflow",
    "gather": "embedq.jobs.workflows.workflow",
    "patched": "embedq.jobs.workflows.workflow",
    "sleep": "embedq.jobs.workflows.workflow",
    "wait_for": "embedq.jobs.workflows.workflow",
}

__getattr__ = lazy_getattr(__name__, _LAZY)


def __dir__() -> list[str]:
    """List the public names, including those that are not imported yet."""
    return sorted(__all__)
