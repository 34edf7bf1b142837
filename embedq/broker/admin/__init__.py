"""Administrative operations, which are also the host's RPC interface.

Each module has one class with the methods of one subject, and `Admin` inherits from all of them
and from `ProducerAdmin`.

Every public method of `Admin` is an RPC method. Method names and the order, types and defaults of
parameters are part of the IPC protocol. Arguments and results must be serializable by msgspec.

A method that waits has a coroutine variant named `_async_<method>`. The IPC server and `acall` use
the variant, so that waiting calls do not occupy threads.
"""

from embedq.broker.admin.dashboard import DashboardAdmin
from embedq.broker.admin.dead_letters import DeadLetterAdmin
from embedq.broker.admin.jobs import JobAdmin
from embedq.broker.admin.limits import LimitAdmin
from embedq.broker.admin.messages import MessageAdmin
from embedq.broker.admin.monitoring import MonitoringAdmin
from embedq.broker.admin.outbox import OutboxAdmin
from embedq.broker.admin.quotas import QuotaAdmin
from embedq.broker.admin.scans import ScanAdmin
from embedq.broker.admin.schedules import ScheduleAdmin
from embedq.broker.admin.staging import StagingAdmin
from embedq.broker.admin.steps import StepAdmin
from embedq.broker.admin.stored_data import StoredDataAdmin
from embedq.broker.admin.streams import StreamAdmin
from embedq.broker.admin.waiting import WaitingAdmin
from embedq.broker.admin.workflows import WorkflowAdmin
from embedq.broker.producer_admin.admin import ProducerAdmin


class Admin(
    ProducerAdmin,
    LimitAdmin,
    QuotaAdmin,
    WaitingAdmin,
    MessageAdmin,
    MonitoringAdmin,
    DeadLetterAdmin,
    DashboardAdmin,
    JobAdmin,
    StepAdmin,
    WorkflowAdmin,
    ScheduleAdmin,
    StreamAdmin,
    OutboxAdmin,
    StoredDataAdmin,
    StagingAdmin,
    ScanAdmin,
):
    """Administrative operations. Unknown names raise QueueNotFound or GroupNotFound."""
