"""The parameters that the caller of a decorated function provides.

`functools.wraps` makes a wrapper report the parameters of the wrapped function, even if it passes
some of the arguments itself or consumes others.
Only the wrapper's source code shows which ones.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable
from inspect import Parameter
from types import FunctionType
from typing import Any, Final, NamedTuple

from embedq.jobs.encoding.annotations import closure_of, resolve
from embedq.workers.consumer.signature import inspect_signature

POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_Definition = ast.FunctionDef | ast.AsyncFunctionDef


class CallerView(NamedTuple):
    """The parameters that a caller provides. Unless `is_complete`, a decorator may change them."""

    parameters: list[Parameter]
    is_complete: bool


class _Changes(NamedTuple):
    """How a wrapper changes the positional arguments."""

    #: The positions in the inner call at which the wrapper passes its own values.
    supplied: frozenset[int] = frozenset()
    #: The position and name of each of the caller's arguments that keeps no position.
    consumed: tuple[tuple[int, str], ...] = ()
    #: If it consumes any, the keywords of the inner call and the source code of their values.
    keywords: tuple[tuple[str, str], ...] = ()


def caller_view(function: Callable[..., object]) -> CallerView:
    """Return the parameters of `function` as its decorators change them."""
    layer: Any = getattr(function, "__func__", function)
    if not hasattr(layer, "__wrapped__") or hasattr(layer, "__signature__"):
        return CallerView([*inspect_signature(function).parameters.values()], is_complete=True)
    view = _apply_wrapper(layer, caller_view(layer.__wrapped__))
    parameters = view.parameters
    if layer is not function and parameters and parameters[0].kind in POSITIONAL:
        return view._replace(parameters=parameters[1:])  # a bound method
    return view


def _apply_wrapper(wrapper: Any, inner: CallerView) -> CallerView:  # noqa: ANN401
    definition = _definition(wrapper)
    if definition is None:
        return inner._replace(is_complete=False)
    changes = _changes(wrapper, definition)
    if changes is None:
        return inner._replace(is_complete=False)
    if changes.supplied and not inner.is_complete:
        return inner
    keywords = dict(changes.keywords)
    parameters = _remaining_parameters(inner.parameters, changes.supplied, keywords)
    for index, name in changes.consumed:
        own = _own_parameter(wrapper, definition, index, name)
        target = _keyword_target(inner.parameters, keywords, index, name)
        if target is not None:
            own = own.replace(annotation=target.annotation)
            parameters = [each for each in parameters if each.name != target.name]
        if any(each.name == name for each in parameters):
            own = own.replace(name=f"{name}_{len(parameters)}")
        positional_count = sum(each.kind in POSITIONAL for each in parameters)
        parameters.insert(min(index, positional_count), own)
    return inner._replace(parameters=parameters)


def _remaining_parameters(
    inner: list[Parameter], supplied: frozenset[int], keywords: dict[str, str]
) -> list[Parameter]:
    """Remove the parameters that a wrapper passes by position, and make its keywords optional."""
    remaining = []
    for index, parameter in enumerate(inner):
        if parameter.kind in POSITIONAL and index in supplied:
            continue
        if parameter.name in keywords and parameter.default is parameter.empty:
            remaining.append(parameter.replace(default=None))
        else:
            remaining.append(parameter)
    return remaining


def _keyword_target(
    inner: list[Parameter], keywords: dict[str, str], index: int, name: str
) -> Parameter | None:
    """Return the parameter to which a wrapper passes its positional argument as a keyword."""
    for parameter in inner:
        if keywords.get(parameter.name) == name:
            return parameter
    if index < len(inner) and inner[index].name in keywords:
        return inner[index]
    return None


def _own_parameter(wrapper: Any, definition: _Definition, index: int, name: str) -> Parameter:  # noqa: ANN401
    """Return a wrapper's positional parameter, whose annotation `functools.wraps` has replaced."""
    named = [*definition.args.posonlyargs, *definition.args.args]
    if index >= len(named):
        return Parameter(name, Parameter.POSITIONAL_ONLY)
    plain = FunctionType(
        wrapper.__code__, wrapper.__globals__, None, wrapper.__defaults__, wrapper.__closure__
    )
    annotation = named[index].annotation
    resolved = annotation and resolve(ast.unparse(annotation), plain, search=False)
    parameter = inspect.signature(plain).parameters[named[index].arg]
    return parameter.replace(annotation=resolved.hint if resolved else Parameter.empty)


def _changes(wrapper: Any, definition: _Definition) -> _Changes | None:  # noqa: ANN401
    """Return how a wrapper changes the positional arguments, or None if that is unknown."""
    names = {name for name, value in closure_of(wrapper).items() if value is wrapper.__wrapped__}
    nodes = list(ast.walk(definition))
    calls = [
        node
        for node in nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in names
    ]
    found = {_changes_in(call, definition) for call in calls}
    if len(found) != 1 or (changes := found.pop()) is None:
        return None
    variadic = {each.arg for each in (definition.args.vararg, definition.args.kwarg) if each}
    uses = [node for node in nodes if isinstance(node, ast.Name) and node.id in variadic]
    if any(isinstance(node.ctx, ast.Store) for node in uses):
        return None
    if changes.supplied and len(uses) > len(variadic) * len(calls):
        return None  # the values may come from the caller, as in `kwargs.pop("session")`
    return changes


def _changes_in(call: ast.Call, definition: _Definition) -> _Changes | None:
    """Return the changes in one call, if it keeps the order of the arguments that it passes on."""
    parameters = definition.args
    named = [each.arg for each in (*parameters.posonlyargs, *parameters.args)]
    arguments = list(call.args)
    if parameters.vararg is not None:
        last = None
        if arguments:
            last = arguments.pop()
        skipped = _skipped(last, parameters.vararg.arg, definition)
        if skipped is None:
            return None
        named += skipped
    passed = list(map(ast.unparse, arguments))
    if not _keeps_order(passed, named) or _uses_keyword_only(arguments, definition):
        return None
    supplied = frozenset(index for index, each in enumerate(passed) if each not in named)
    consumed = tuple((index, each) for index, each in enumerate(named) if each not in passed)
    if supplied and len(supplied) == len(consumed):
        return None  # probably converted, so the function's annotations apply
    if not consumed:
        return _Changes(supplied)
    keywords = tuple((each.arg, ast.unparse(each.value)) for each in call.keywords if each.arg)
    if _adds_keywords(call, definition):
        return None
    return _Changes(supplied, consumed, keywords)


def _keeps_order(passed: list[str], named: list[str]) -> bool:
    """Return whether a call passes the `named` parameters in order, and unpacks no sequence."""
    kept = [each for each in passed if each in named or each.startswith("*")]
    return kept == [each for each in named if each in passed]


def _uses_keyword_only(arguments: list[ast.expr], definition: _Definition) -> bool:
    """Return whether an argument refers to a keyword-only parameter of the wrapper."""
    used = {getattr(node, "id", None) for each in arguments for node in ast.walk(each)}
    return any(each.arg in used for each in definition.args.kwonlyargs)


def _adds_keywords(call: ast.Call, definition: _Definition) -> bool:
    """Return whether a `**` argument may hold other keywords than those of the caller."""
    variadic = definition.args.kwarg and definition.args.kwarg.arg
    unpacked = {ast.unparse(each.value) for each in call.keywords if each.arg is None}
    change = rf"\b{variadic}(\[.*\] = |\.update\(|\.setdefault\()"
    return bool(unpacked - {variadic} or re.search(change, ast.unparse(definition)))


def _skipped(
    argument: ast.expr | None, variadic: str, definition: _Definition
) -> list[str] | None:
    """Return names for the leading items of `*variadic` that a starred argument omits.

    The argument can be `*args`, `*args[1:]`, or `*rest` after `tenant, *rest = args`.
    """
    if not isinstance(argument, ast.Starred):
        return None
    text = ast.unparse(argument.value)
    if found := re.fullmatch(rf"{variadic}(?:\[(\d):\])?", text):
        return [f"{variadic}_{index}" for index in range(int(found[1] or 0))]
    nodes = ast.walk(definition)
    if sum(isinstance(node, ast.Name) and node.id == text for node in nodes) == 2:  # noqa: PLR2004
        for statement in map(ast.unparse, definition.body):
            pattern = rf"\(?((?:\w+, )+)\*{re.escape(text)}\)? = {variadic}"
            if found := re.fullmatch(pattern, statement):
                return found[1].split(", ")[:-1]
    return None


def _definition(function: object) -> _Definition | None:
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
