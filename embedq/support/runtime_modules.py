"""The modules that a running process would otherwise import on their first use.

An import inside a function keeps a short script fast. Its module belongs in one of these lists,
which `load_runtime_modules` imports. `tests/app/test_late_imports.py` checks that they are
complete.
"""

from typing import Final

#: What jobs, consumers and clients use. These are all that a worker process needs.
JOB_MODULES: Final = (
    "asyncio",
    "concurrent.futures.thread",
    "embedq.access.observer",
    "embedq.access.view",
    "embedq.app.backup",
    "embedq.app.batches",
    "embedq.app.named_calls",
    "embedq.app.streams",
    "embedq.app.worker_info",
    "embedq.broker.aio",
    "embedq.broker.jobs.cron_hints",
    "embedq.broker.jobs.status",
    "embedq.broker.jobs.timetable",
    "embedq.broker.redaction_rules",
    "embedq.broker.redactor",
    "embedq.ipc.client.database_socket",
    "embedq.ipc.client.dealer",
    "embedq.ipc.client.engine",
    "embedq.ipc.client.host_wait",
    "embedq.ipc.keys",
    "embedq.ipc.published_host",
    "embedq.jobs.context",
    "embedq.jobs.inspection.explanation",
    "embedq.jobs.inspection.unknown",
    "embedq.jobs.named",
    "embedq.jobs.registry",
    "embedq.jobs.step_errors.http_bodies",
    "embedq.jobs.workflow",
    "embedq.jobs.workflows.async_steps",
    "embedq.jobs.workflows.task_scheduler",
    "embedq.jobs.workflows.unscheduled",
    "embedq.storage.postgres.election",
    "embedq.storage.postgres.readonly",
    "embedq.storage.read.outbox",
    "embedq.support.cancellation",
    "embedq.support.equivalents",
    "embedq.support.executors",
    "embedq.support.spark_errors",
    "embedq.workers.interrupts",
    "embedq.workers.options",
    "encodings.ascii",
    "encodings.idna",  # for host names
    "grp",
    "pwd",
    "shlex",
    "shutil",
    "tempfile",
    "termios",
    "tomllib",
    "urllib.response",
    "zmq.utils.z85",
    "zoneinfo",
)

#: What a host uses in addition. A client needs them too, because it can become the host.
HOST_MODULES: Final = (
    "embedq.app.burst",
    "embedq.app.sidecar_launcher",
    "embedq.broker.admin",
    "embedq.broker.host",
    "embedq.broker.jobs.backfill",
    "embedq.broker.jobs.dynamic_schedules",
    "embedq.broker.outbox",
    "embedq.ipc.host.database_router",
    "embedq.ipc.host.progress_recovery",
    "embedq.ipc.host.router",
    "embedq.ipc.host.server",
    "embedq.storage.backup",
    "embedq.storage.ops.outbox",
    "embedq.storage.postgres.store",
    "embedq.storage.retained_memory",
    "embedq.storage.verify",
)
