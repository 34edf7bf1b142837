"""Evaluation of the annotations of jobs and steps, including names that only type checkers see."""

from __future__ import annotations

import ast
import inspect
import linecache
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from importlib import import_module
from importlib.util import resolve_name
from typing import Any, NamedTuple

from embedq.payload import resolve_alias


class Resolved(NamedTuple):
    """An evaluated annotation. `is_global` is false if it needed names from outside its module."""

    hint: Any
    is_global: bool


def resolve(annotation: object, function: Callable[..., object]) -> Resolved | None:
    """Evaluate an annotation of `function`, or return None if that is impossible.

    A name that the module lacks is taken from the function's closure, or imported as the module's
    `if TYPE_CHECKING:` block specifies.
    """
    while isinstance(function, partial):
        function = function.func
    function = inspect.unwrap(function)
    if not inspect.isroutine(function):
        function = inspect.unwrap(type(function).__call__)
    namespace = getattr(function, "__globals__", {})
    holder = type("holder", (), {"__annotations__": {"value": annotation}})
    found: dict[str, object] = {}
    while True:
        try:
            hints = typing.get_type_hints(holder, namespace, dict(found), include_extras=True)
            return Resolved(resolve_alias(hints["value"]), is_global=not found)
        except NameError as error:
            if not error.name or error.name in found:
                return None
            try:
                found[error.name] = _find(error.name, function, namespace)
            except Exception:  # noqa: BLE001 - importing a module can raise anything
                return None
        except (AttributeError, TypeError, SyntaxError):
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
                module = import_module(each.name)
                return module if each.asname else import_module(name)
            parent = resolve_name(
                "." * statement.level + (statement.module or ""), namespace.get("__package__")
            )
            try:
                return getattr(import_module(parent), each.name)
            except AttributeError:
                return import_module(f"{parent}.{each.name}")
    raise NameError(name)


@lru_cache(maxsize=32)
def _type_checking_imports(source: str) -> list[ast.Import | ast.ImportFrom]:
    def statements() -> Iterator[ast.stmt]:
        for block in ast.parse(source).body:
            if isinstance(block, ast.If) and ast.unparse(block.test).endswith("TYPE_CHECKING"):
                yield from block.body

    return [each for each in statements() if isinstance(each, ast.Import | ast.ImportFrom)]
