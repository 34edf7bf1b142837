"""Lazy imports of package attributes (PEP 562)."""

import gc
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def paused_gc() -> Iterator[None]:
    """Pause the garbage collector, whose passes take a tenth of a large import and free little."""
    was_enabled, modules = gc.isenabled(), len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            # Counting the frozen objects visits each of them.
            if len(sys.modules) > modules and not gc.get_freeze_count():
                # Moves the new objects to the oldest generation, which saves two more passes.
                gc.freeze()
                gc.unfreeze()
            gc.enable()


def lazy_getattr(package: str, modules: Mapping[str, str]) -> Callable[[str], object]:
    """Return a module `__getattr__` that imports each name from its entry in `modules`."""

    def load(name: str) -> object:
        module = modules.get(name)
        if module is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        from importlib import import_module  # noqa: PLC0415  # Keeps `import embedq` fast.

        with paused_gc():
            value: object = getattr(import_module(module), name)
        setattr(sys.modules[package], name, value)
        return value

    return load
