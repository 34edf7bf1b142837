"""Import Django's URLconf in worker processes, because its modules can connect signals."""

from __future__ import annotations

from embedq.support.imports import imported_module, is_importing
from embedq.workers.child.hook_loading import try_load
from embedq.workers.child.origin import Origin
from embedq.workers.child.worker_context import EXIT_UNGUARDED
from embedq.workers.consumer.registry import Consumers


def imported_urlconf() -> str | None:
    """Return `ROOT_URLCONF` if workers may import it, and this process has begun to do so."""
    conf = imported_module("django.conf")
    if conf is None or not conf.settings.configured:
        return None
    if not getattr(conf.settings, "EMBEDQ_IMPORT_URLCONF", True):
        return None
    name = getattr(conf.settings, "ROOT_URLCONF", None)
    if isinstance(name, str) and (is_importing(name) or imported_module(name)):
        return name
    return None


class UrlconfFailed(Exception):
    """The worker must be replaced, because a partial import can leave broken signal receivers."""


def import_urlconf(name: str, consumers: Consumers) -> None:
    """Import a URLconf. Raise UrlconfFailed if that fails or changes the hooks of the worker.

    Call this before the worker connects, so that it cannot repeat the module's puts.
    """
    hooks = consumers.hooks.registrations
    error = try_load(Origin(name), consumers.hooks, may_block=True)
    if isinstance(error, SystemExit) and error.code == EXIT_UNGUARDED:
        reason = "it uses the broker at import time, which every worker would repeat"
    elif error is not None:
        reason = consumers.redact_line(f"{type(error).__name__}: {error}")
    elif consumers.hooks.registrations != hooks:
        reason = "it calls propagate(), or registers a hook without import_in_workers=True"
    else:
        return
    raise UrlconfFailed(
        f"worker processes cannot import the URLconf {name!r} ({reason}), so they lack the signal "
        "receivers of its modules; correct the module, or connect them in AppConfig.ready()"
    )
