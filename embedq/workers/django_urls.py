"""Import Django's URLconf in worker processes, because its modules can connect signals."""

from __future__ import annotations

import logging
from collections.abc import Callable

from embedq.support.imports import imported_module, is_importing
from embedq.support.log_entries import LogEntry
from embedq.workers.hook_loading import try_load
from embedq.workers.origin import Origin
from embedq.workers.registry import Consumers
from embedq.workers.worker_context import EXIT_UNGUARDED


def imported_urlconf() -> str | None:
    """Return `ROOT_URLCONF` if this process has imported that module or is importing it."""
    conf = imported_module("django.conf")
    if conf is None or not conf.settings.configured:
        return None
    name = getattr(conf.settings, "ROOT_URLCONF", None)
    if isinstance(name, str) and (is_importing(name) or imported_module(name)):
        return name
    return None


def import_urlconf(name: str, consumers: Consumers, log: Callable[[LogEntry], None]) -> None:
    """Import a URLconf, and log a warning if that fails.

    Call this before the worker connects, so that it cannot repeat the module's puts.
    """
    error = try_load(Origin(name), consumers.hooks, may_block=True)
    if error is None:
        return
    reason = consumers.redact_line(f"{type(error).__name__}: {error}")
    if isinstance(error, SystemExit) and error.code == EXIT_UNGUARDED:
        reason = "it uses the broker at import time, which every worker would repeat"
    text = (
        f"a worker process cannot import the URLconf {name!r} ({reason}), so the signal receivers "
        "of its modules may be missing; correct the module, or connect them in AppConfig.ready()"
    )
    log(LogEntry("embedq.workers", logging.WARNING, text))
