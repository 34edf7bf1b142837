"""Passes the records that a job logs to its `RunLog`, without changing what is printed.

A handler would only see the records that the application's levels allow. Lowering the root level
would send the others to the application's handlers too, and any root handler disables
`logging.basicConfig` and `logging.lastResort`. This module therefore wraps two methods of `Logger`
instead, as error trackers do. The wrappers have no effect outside a job that stores its log.
"""

from __future__ import annotations

import logging
from functools import wraps
from typing import TYPE_CHECKING, Final

from embedq.support.locks import new_lock
from embedq.workers.reporting.running_job import job_of_logger

if TYPE_CHECKING:
    from embedq.jobs.logs.run_log import RunLog

#: The logs of the running jobs, by delivery.
OPEN_LOGS: Final[dict[object, RunLog]] = {}
_lock = new_lock()
_installed: list[bool] = []


def _log_for(logger: logging.Logger, level: int) -> RunLog | None:
    job = job_of_logger(logger.name) if OPEN_LOGS else None
    log = None if job is None else OPEN_LOGS.get(job._delivery)  # noqa: SLF001
    return log if log is not None and level >= log.level else None


def _is_limited_by_root(logger: logging.Logger, level: int) -> bool:
    """Return whether nothing but the root logger's level can disable a record."""
    if logger.disabled or logger.manager.disable >= level:
        return False
    while logger.parent is not None and not logger.level:
        logger = logger.parent
    return logger is logging.root


def install() -> None:
    """Wrap the methods, once per process."""
    with _lock:
        if not _installed:
            _wrap()
            _installed.append(True)


def _wrap() -> None:
    is_enabled_for, call_handlers = logging.Logger.isEnabledFor, logging.Logger.callHandlers

    @wraps(is_enabled_for)
    def is_enabled_or_stored(self: logging.Logger, level: int) -> bool:
        return is_enabled_for(self, level) or (
            _log_for(self, level) is not None and _is_limited_by_root(self, level)
        )

    @wraps(call_handlers)
    def store_and_call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        if (log := _log_for(self, record.levelno)) is not None:
            log.add(record)
            if not is_enabled_for(self, record.levelno):
                return
        call_handlers(self, record)

    logging.Logger.callHandlers = store_and_call_handlers  # type: ignore[method-assign]
    logging.Logger.isEnabledFor = is_enabled_or_stored  # type: ignore[method-assign]
