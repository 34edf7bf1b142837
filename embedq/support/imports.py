"""Access to modules without importing them in advance."""

import sys
from collections.abc import Callable, Mapping
from typing import Any


def imported_module(name: str) -> Any:  # noqa: ANN401
    """Return a module if its import has finished, and otherwise None. Never imports or waits.

    Python adds a module to `sys.modules` before it runs the module's code. Until that code ends,
    attributes may be missing and functions may fail, so the module counts as absent, also for the
    importing thread. The application cannot have used the module yet either.

    Waiting could block forever: the importing thread may need a lock that the caller holds, and
    it does not exist in a forked child. A caller that requires the module imports it instead.
    """
    module = sys.modules.get(name)
    if module is None or getattr(getattr(module, "__spec__", None), "_initializing", False):
        return None
    # An import that fails removes the module first, and then clears the flag.
    return module if sys.modules.get(name) is module else None


def is_importing(name: str) -> bool:
    """Return whether a thread of this process has started to import a module and not finished."""
    spec = getattr(sys.modules.get(name), "__spec__", None)
    return bool(getattr(spec, "_initializing", False))


def lazy_getattr(package: str, modules: Mapping[str, str]) -> Callable[[str], object]:
    """Return a module `__getattr__` that imports each name from its entry in `modules`."""

    def load(name: str) -> object:
        module = modules.get(name)
        if module is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        from importlib import import_module  # noqa: PLC0415  # Keeps `import embedq` fast.

        value: object = getattr(import_module(module), name)
        setattr(sys.modules[package], name, value)
        return value

    return load
