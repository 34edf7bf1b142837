"""`ProducerAdmin`, which combines the subjects of this package."""

from embedq.broker.producer_admin.job_declarations import JobDeclarationAdmin
from embedq.broker.producer_admin.queues import QueueAdmin
from embedq.broker.producer_admin.redaction import RedactionAdmin


class ProducerAdmin(QueueAdmin, JobDeclarationAdmin, RedactionAdmin):
    """The operations with which a process declares what it puts and enqueues.

    An engine has this object in addition to its `Admin`. Only `Admin` may renew or remove failure
    handlers, because the object that does so remembers which workers have declared them.
    """
