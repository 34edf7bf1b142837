"""The operations that a store commits. Each is defined beside its SQL, grouped by subject.

A batch of operations is atomic. All times are wall-clock milliseconds since the Unix epoch.
"""

# Every import is a re-export.
# mypy: implicit-reexport
# ruff: noqa: F401

from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.dead_letters import (
    AddDeadLetters,
    Expire,
    ExpireWithoutGroup,
    MoveToDead,
    NewDeadLetter,
    PurgeDead,
    Redrive,
)
from embedq.storage.ops.deliveries import (
    Ack,
    Fail,
    Redelivery,
    Reissue,
    Release,
    ReleaseUntil,
    Start,
    ToTail,
    execute_acks,
)
from embedq.storage.ops.groups import (
    AdvanceOffset,
    DeclareGroup,
    MarkOffsetGroup,
    RemoveGroup,
    Rewind,
)
from embedq.storage.ops.history import AddHistory
from embedq.storage.ops.job_failures import DeleteFailures
from embedq.storage.ops.jobs import (
    RECORD_TTL_MS,
    DeleteJobs,
    MakeDue,
    MarkJobQueue,
    SaveCancellation,
    SaveJobSignatures,
    SaveProgress,
    SaveResults,
    SaveStep,
)
from embedq.storage.ops.limits import RecordUsage, SaveLimits
from embedq.storage.ops.messages import Cancel, JoinRows, PutPlain, PutRows, SetExpiry
from embedq.storage.ops.queues import DeclareQueue, DeleteQueue, Pause, SaveGaps, SaveState
from embedq.storage.ops.redaction import AddRedactionRules, ClearRedactionRules
from embedq.storage.ops.retention import PruneRetained, PruneScanned, PruneSettled
from embedq.storage.ops.schedules import DeleteSchedule, SaveSchedule
from embedq.storage.ops.sessions import (
    SESSION_TTL_MS,
    CloseSession,
    OpenSession,
    PutResult,
    RemoveSessions,
    SavePutResults,
    StopAwaiting,
    UnlinkParent,
    decode_put_results,
    encode_put_results,
    plain_put_result,
    rows_put_result,
)
from embedq.storage.ops.staging import PUT_OPS, Publish, Published, Stage, Unstage
from embedq.storage.ops.step_runs import EndStep, StartStep
from embedq.storage.ops.workflows import (
    CheckWaits,
    ExpireWaits,
    ForgetCancellations,
    LinkChildren,
    OpenWait,
    SaveSignal,
    Suspend,
)
