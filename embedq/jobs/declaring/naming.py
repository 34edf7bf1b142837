"""Default job names.

A module inside a package has two names: `shop.tasks` when it is imported, and `tasks` when it is
run as `python shop/tasks.py`. Stored calls use either one, so a worker accepts both.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from embedq.errors import InvalidOption
from embedq.support.imports import imported_module

_MAIN: Final = frozenset({"__main__", "__mp_main__"})


def default_name(function: Callable[..., object]) -> str:
    """Return "module.function". The module of a script is named after its file."""
    name = _function_name(function)
    if name == "<lambda>":
        hint = 'use def, or wrap the lambda in a named job: broker.job(function, name="add")'
        raise InvalidOption("the job function has no name", hint=hint, argument="name")
    return f"{_module(function)}.{name}"


def _module(function: Callable[..., object]) -> str:
    if function.__module__ not in _MAIN:
        return function.__module__
    namespace = _namespace(function)
    spec = namespace.get("__spec__")
    return str(spec.name) if spec else Path(namespace.get("__file__", "main")).stem


def module_name(function: Callable[..., object]) -> str:
    """Return the name of a function's module, which is the same when it is run as a script."""
    if not getattr(function, "__module__", None):  # as for a method of a built-in type
        return ""
    suffix = f".{_function_name(function)}"
    return name_when_imported(function).removesuffix(suffix) or _module(function)


def name_when_imported(function: Callable[..., object]) -> str:
    """Return the other name of a function in a script inside a package, or else ""."""
    namespace = _namespace(function)
    if (
        function.__module__ not in _MAIN
        or namespace.get("__spec__")
        or "__file__" not in namespace
    ):
        return ""
    path = Path(namespace["__file__"]).absolute()
    packages = []
    for directory in path.parents:
        if not (directory / "__init__.py").is_file():
            break
        packages.append(directory.name)
    return ".".join([*packages[::-1], path.stem, _function_name(function)]) if packages else ""


def name_when_run(function: Callable[..., object]) -> str:
    """Return the other name of a function in a package's module that is also a script, or "".

    It is called while the module is being imported.
    """
    namespace = _namespace(function)
    package, _, stem = getattr(namespace.get("__spec__"), "name", "").rpartition(".")
    file = namespace.get("__file__") or ""
    if not package or Path(file).stem != stem or not _has_main_guard(namespace):
        return ""
    with suppress(ImportError, ValueError):
        other = find_spec(stem)
        if other is not None and other.origin not in {None, file}:
            return ""  # the name belongs to a top-level module
    return f"{stem}.{_function_name(function)}"


def is_same_function(first: str, second: str) -> bool:
    """Compare two names. One may lack the namespace packages, which a script cannot detect."""
    return f".{first}".endswith(f".{second}") or f".{second}".endswith(f".{first}")


def _has_main_guard(namespace: dict[str, Any]) -> bool:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is namespace and frame.f_code.co_name == "<module>":
            return "__main__" in frame.f_code.co_consts
        frame = frame.f_back
    return False


def _function_name(function: Callable[..., object]) -> str:
    return getattr(function, "__qualname__", "<lambda>").rpartition("<locals>.")[2]


def _namespace(function: Callable[..., object]) -> dict[str, Any]:
    main = getattr(imported_module("__main__"), "__dict__", {})  # Gradio's reload removes it.
    return getattr(inspect.unwrap(function), "__globals__", main)
