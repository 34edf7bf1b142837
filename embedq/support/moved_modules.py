"""Keeps the import path of a released module working after the module has moved."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

#: By subpackage: the modules that release 0.4.0 had directly in `embedq.jobs`.
_JOB_MODULES: Final = {
    "encoding": "annotations codec marked_json values wrappers",
    "inspection": "actions explanation parameters search suggestions timeline unknown",
    "schedules": "schedule_definition scheduler",
    "step_errors": "stored_errors stored_objects",
    "workflows": "call_digest concurrency continuation journal steps waits",
}
_NEW_PATHS: Final = {
    "embedq.app.status_reader": "embedq.access.status_reader",
    "embedq.ipc.client.observer": "embedq.access.observer",
    "embedq.jobs.schedule_fallback": "embedq.access.older_schedules",
    "embedq.web.messages": "embedq.access.messages",
} | {
    f"embedq.jobs.{module}": f"embedq.jobs.{package}.{module}"
    for package, modules in _JOB_MODULES.items()
    for module in modules.split()
}


def install() -> None:
    """Add the finder for the old paths."""
    sys.meta_path.append(_MovedModules())


class _MovedModules:
    """An import finder and loader that returns the same module object for both paths.

    As the last finder, it is asked only for modules that do not exist.
    """

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Return a specification if `name` is an old path."""
        return ModuleSpec(name, self) if name in _NEW_PATHS else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a placeholder."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder."""
        sys.modules[module.__name__] = import_module(_NEW_PATHS[module.__name__])
