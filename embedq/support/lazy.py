"""Lazy imports of package attributes (PEP 562)."""

import sys
from collections.abc import Callable, Mapping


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
