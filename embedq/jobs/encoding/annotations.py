"""Evaluation of the annotations of jobs and steps, including names that only type checkers see."""

from __future__ import annotations

import ast
import inspect
import linecache
import sys
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from importlib import import_module
from importlib.util import resolve_name
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from embedq.payload import resolve_alias
from embedq.support.imports import imported_module


class Resolved(NamedTuple):
    """An evaluated annotation, which may be None."""

    hint: Any


def resolve(
    annotation: object, function: Callable[..., object], *, search: bool
) -> Resolved | None:
    """Evaluate an annotation of `function`, or return None if that is impossible.

    With `search`, a name that the module lacks is taken from the function's closure, or imported
    as the module's `if TYPE_CHECKING:` block specifies, and a callable object uses the module of
    its `__call__` method.
    """
    while isinstance(function, partial):
        function = function.func
    function = inspect.unwrap(function)
    if search and not inspect.isroutine(function):
        function = inspect.unwrap(type(function).__call__)
    namespace = getattr(function, "__globals__", {})
    holder = type("holder", (), {"__annotations__": {"value": annotation}})
    found: dict[str, object] = {}
    while True:
        try:
            hints = typing.get_type_hints(holder, namespace, dict(found), include_extras=True)
            return Resolved(resolve_alias(hints["value"]))
        except NameError as error:
            if not search or not error.name or error.name in found:
                return None
            try:
                found[error.name] = _find(error.name, function, namespace)
            except (Exception, SystemExit):  # noqa: BLE001 - an import can raise anything
                return None
        except Exception:  # noqa: BLE001 - an annotation is application code
            return None


def closure_of(function: object) -> dict[str, object]:
    """Return the variables of enclosing functions that `function` uses."""
    names = getattr(getattr(function, "__code__", None), "co_freevars", ())
    variables = {}
    for name, cell in zip(names, getattr(function, "__closure__", None) or (), strict=True):
        with suppress(ValueError):  # not assigned yet
            variables[name] = cell.cell_contents
    return variables


def _find(name: str, function: Any, namespace: dict[str, Any]) -> object:  # noqa: ANN401
    if name in (variables := closure_of(function)):
        return variables[name]
    source = "".join(linecache.getlines(function.__code__.co_filename, namespace))
    for statement in _type_checking_imports(source):
        for each in statement.names:
            if (each.asname or each.name.partition(".")[0]) != name:
                continue
            if isinstance(statement, ast.Import):
                module = _import(each.name)
                return module if each.asname else _import(name)
            parent = resolve_name(
                "." * statement.level + (statement.module or ""), namespace.get("__package__")
            )
            try:
                return getattr(_import(parent), each.name)
            except AttributeError:
                return _import(f"{parent}.{each.name}")
    raise NameError(name)


def _import(name: str) -> ModuleType:
    """Import a module. The running script is not executed a second time."""
    main = imported_module("__main__") or ModuleType("__main__")
    script = getattr(main.__spec__, "name", None) or Path(getattr(main, "__file__", "")).stem
    return main if name == script and name not in sys.modules else import_module(name)


@lru_cache(maxsize=32)
def _type_checking_imports(source: str) -> list[ast.Import | ast.ImportFrom]:
    def statements() -> Iterator[ast.stmt]:
        for block in ast.parse(source).body:
            if isinstance(block, ast.If) and ast.unparse(block.test).endswith("TYPE_CHECKING"):
                yield from block.body

    return [each for each in statements() if isinstance(each, ast.Import | ast.ImportFrom)]
