"""Keeps the import path of a released module working after the module has moved."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType


class MovedModules:
    """An import finder and loader that returns the same module object for both paths."""

    def __init__(self, new_paths: Mapping[str, str]) -> None:
        self.new_paths = new_paths

    def install(self) -> None:
        """Become the last finder, which Python asks only for modules that do not exist."""
        sys.meta_path.append(self)

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Return a specification if `name` is an old path."""
        return ModuleSpec(name, self) if name in self.new_paths else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create a placeholder."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder."""
        sys.modules[module.__name__] = import_module(self.new_paths[module.__name__])
