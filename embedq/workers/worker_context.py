"""TODO."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from embedq.ipc.remote import RemoteDesk

#: The exit code of a worker whose program opens a broker while it is imported.
EXIT_UNGUARDED: Final = 72
#: How the names of worker processes begin.
WORKER_NAME_PREFIX: Final = "embedq-worker-"


def is_worker() -> bool:
    """Whether this process was started to run handlers; true while it still imports them."""
    multiprocessing = sys.modules.get("multiprocessing.process")
    return multiprocessing is not None and str(multiprocessing.current_process().name).startswith(
        WORKER_NAME_PREFIX
    )


def exit_if_importing() -> None:
    """End a worker process that would open a broker although it still imports its handlers.

    Its program starts again in every worker: it would put its messages again and again. No
    exception and no traceback: the application says once what is wrong (pool.py).
    """
    if CURRENT_WORKER.backend is None and is_worker():
        raise SystemExit(EXIT_UNGUARDED)


class _WorkerContext:
    """The desk of a worker process, for the handlers that put and get themselves."""

    desk = property(lambda s: s.backend, lambda s, v: setattr(s, "backend", v))  # TEMP-ALIAS desk -> backend  # fmt: skip  # noqa: E501

    def __init__(self) -> None:
        self.backend: RemoteDesk | None = None


CURRENT_WORKER: Final = _WorkerContext()
