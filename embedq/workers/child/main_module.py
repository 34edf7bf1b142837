"""Import the `__main__.py` of a package, directory or zip application in a worker process.

`multiprocessing` imports every other kind of main module. It skips this file, which often runs the
program unconditionally. A worker imports it only if it needs it and the file has a main guard.
"""

from __future__ import annotations

import runpy
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from embedq.support.imports import imported_module


class UnguardedMain(Exception):
    """A worker process needs a `__main__.py` that it cannot import safely."""


class MainModule(NamedTuple):
    """The module name and the path of a `__main__.py`."""

    name: str
    path: str

    @classmethod
    def of_this_process(cls) -> MainModule | None:
        """Return the main module if `multiprocessing` does not import it."""
        spec = getattr(imported_module("__main__"), "__spec__", None)
        if spec is None or not spec.origin or spec.name.rpartition(".")[2] != "__main__":
            return None
        return cls(spec.name, spec.origin)

    def load(self, *, required: bool) -> None:
        """Import the file as `__mp_main__`, once, if it has a main guard.

        Raises:
            UnguardedMain: It has no guard, and it is `required` or it declares handlers.
        """
        if self.of_this_process() is not None:
            return
        folder = str(Path(self.path).parent)
        spec = PathFinder.find_spec(self.name, [folder])
        if spec is None:
            raise ImportError(f"the main module {self.path} no longer exists")
        code = spec.loader.get_code(self.name)  # type: ignore[union-attr]
        if "__main__" in code.co_consts and "__name__" in code.co_names:
            module = ModuleType("__mp_main__")
            if spec.parent:
                variables = runpy.run_module(self.name, run_name=module.__name__, alter_sys=True)
            else:
                variables = runpy.run_path(folder, run_name=module.__name__)
            vars(module).update(variables)
            sys.modules["__main__"] = sys.modules[module.__name__] = module
        elif required or {"consumer", "job"}.intersection(code.co_names):
            raise UnguardedMain(
                f"the handler is declared in {self.path}, which has no "
                '`if __name__ == "__main__":` guard, so importing it would run the program again. '
                "Add the guard to __main__.py, or declare the handler in another module. "
                "No workers will be started"
            )
