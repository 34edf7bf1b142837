"""The parameters that the caller of a decorated function provides.

`functools.wraps` makes a wrapper report the parameters of the wrapped function, even if it passes
some of the arguments itself. Only the wrapper's source code shows which ones.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from embedq.jobs.annotations import closure_of
from embedq.workers.signature import inspect_signature

POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


class Supplied(NamedTuple):
    """The parameters that decorators supply. Unless `is_complete`, there may be others."""

    names: frozenset[str]
    is_complete: bool


def supplied_parameters(function: Callable[..., object]) -> Supplied:
    """Return the positional parameters of `function` that its decorators supply."""
    layer: Any = getattr(function, "__func__", function)
    if not hasattr(layer, "__wrapped__") or hasattr(layer, "__signature__"):
        return Supplied(frozenset(), is_complete=True)
    inner = supplied_parameters(layer.__wrapped__)
    positions = _supplied_positions(layer)
    if positions is None or (positions and not inner.is_complete):
        return Supplied(inner.names, is_complete=False)
    remaining = [
        each.name
        for each in inspect_signature(layer.__wrapped__).parameters.values()
        if each.kind in POSITIONAL and each.name not in inner.names
    ]
    names = {name for index, name in enumerate(remaining) if index in positions}
    return Supplied(inner.names | names, inner.is_complete)


def _supplied_positions(wrapper: Any) -> frozenset[int] | None:  # noqa: ANN401
    """Return the positions at which a wrapper passes its own values, or None if unknown."""
    definition = _definition(wrapper)
    if definition is None:
        return None
    names = {name for name, value in closure_of(wrapper).items() if value is wrapper.__wrapped__}
    nodes = list(ast.walk(definition))
    calls = [
        node
        for node in nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names
    ]
    found = {_positions_in(call, definition.args) for call in calls}
    if len(found) != 1:
        return None
    positions = found.pop()
    variadic = {each.arg for each in (definition.args.vararg, definition.args.kwarg) if each}
    uses = [node for node in nodes if isinstance(node, ast.Name) and node.id in variadic]
    if any(isinstance(node.ctx, ast.Store) for node in uses):
        return None
    if positions and len(uses) > len(variadic) * len(calls):
        return None  # the values may come from the caller, as in `kwargs.pop("session")`
    return positions


def _positions_in(call: ast.Call, parameters: ast.arguments) -> frozenset[int] | None:
    """Return the other positions if `call` passes on the positional parameters in order."""
    expected = [each.arg for each in (*parameters.posonlyargs, *parameters.args)]
    if parameters.vararg is not None:
        expected.append(f"*{parameters.vararg.arg}")
    passed = list(map(ast.unparse, call.args))
    if [each for each in passed if each in expected or each.startswith("*")] != expected:
        return None
    if parameters.vararg is not None and passed[-1] != expected[-1]:
        return None
    keywords = {each.arg for each in parameters.kwonlyargs}
    used = {getattr(node, "id", None) for each in call.args for node in ast.walk(each)}
    if keywords & used:
        return None
    return frozenset(index for index, each in enumerate(passed) if each not in expected)


def _definition(function: object) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    if not inspect.isfunction(function):
        return None
    try:
        source = inspect.getsource(function.__code__)
        # A nested function is indented, which is valid only inside a block.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, SyntaxError):
        return None
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            return node if node.name == function.__code__.co_name else None
    return None
