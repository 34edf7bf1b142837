"""What a pool passes to a worker process that it starts."""

from __future__ import annotations

from collections.abc import MutableSequence
from typing import Any, NamedTuple

from embedq.ipc.client.rebinding import Declarations
from embedq.ipc.protocol import KnownIds
from embedq.platform.pipes import PipeEnd
from embedq.workers.child.main_module import MainModule
from embedq.workers.child.origin import Origin
from embedq.workers.consumer.groups import KnownGroup
from embedq.workers.consumer.options import ParsedPoolOptions
from embedq.workers.consumer.spec import HandlerReference
from embedq.workers.hooks.hooks import HookReference
from embedq.workers.integrations import django_databases
from embedq.workers.pools.worker_status import (
    HaltFlag,
)
from embedq.workers.reporting.console_log import (
    ConsoleOptions,
)


class WorkerConfig(NamedTuple):
    """The startup arguments of a worker."""

    path: str
    reference: HandlerReference
    name: str
    session: bytes
    parent_session: bytes
    pool_options: ParsedPoolOptions = ParsedPoolOptions()
    setup: tuple[str, ...] = ()
    modules: tuple[str, ...] = ()
    key_file: str | None = None  # set if `path` is a TCP address
    complete_url: str | None = None  # set if `path` is a PostgreSQL URL; has the password
    logs_info: bool = False
    console: ConsoleOptions | None = None
    factory: Origin | None = None
    hooks: tuple[HookReference, ...] = ()
    main: MainModule | None = None
    test_databases: django_databases.Databases | None = None
    group: KnownGroup | None = None  # as the application has declared it
    session_name: str = ""  # `name` with the process and machine of the application
    keeps_loggers_enabled: bool = False  # the application runs under a command of embedq
    job_modules: dict[str, str] | None = None
    queue_retry: dict[str, Any] | None = None  # the result of `describe_queue_retry`
    urlconf: str | None = None  # set if the application has imported it
    spawned_at: float = 0.0  # monotonic
    known_ids: KnownIds | None = None  # identifies the database of `group`
    declarations: Declarations | None = None
    pauses_in_debugger: bool = False  # the application runs under `embedq dev`


class WorkerChannels(NamedTuple):
    """The channels from a worker to its pool.

    `pipe` carries notifications and closes when the application dies. `crash_log` receives
    faulthandler output. `cells` is the memory behind `WorkerStatus`.
    """

    pipe: PipeEnd
    crash_log: PipeEnd
    cells: MutableSequence[float]
    halt_flag: HaltFlag
