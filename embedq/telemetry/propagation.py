"""The context variables of `Broker.propagate`, and the message headers that carry them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, TypeAlias

from embedq.envelope.headers import decode_headers
from embedq.errors import InvalidOption, short_repr
from embedq.names import check_header_name

#: Precedes the name of the variable.
HEADER_PREFIX: Final = "embedq-context-"

Variables: TypeAlias = Sequence[ContextVar[Any]]
Captured: TypeAlias = tuple[tuple[str, str | None], ...]


def with_variables(known: Variables, added: Sequence[object]) -> tuple[ContextVar[Any], ...]:
    """Return all variables of a broker after `propagate`, or raise InvalidOption."""
    by_name = {each.name: each for each in known}
    for each in added:
        if not isinstance(each, ContextVar):
            raise InvalidOption(
                f"propagate expects context variables, got {short_repr(each)}",
                hint='pass a variable such as request_id = contextvars.ContextVar("request_id")',
                argument="variables",
            )
        check_header_name(HEADER_PREFIX + each.name)
        if by_name.setdefault(each.name, each) is not each:
            raise InvalidOption(
                f"two propagated context variables are named {each.name!r}",
                hint="give each one its own name, and create it at the top level of a module",
                argument="variables",
            )
    return tuple(by_name.values())


def current_headers(variables: Variables) -> dict[str, str]:
    """Return a header for each variable that is set and is not None."""
    headers = {}
    for each in variables:
        if isinstance(value := each.get(None), str):
            headers[HEADER_PREFIX + each.name] = value
        elif value is not None:
            raise InvalidOption(
                f"the propagated context variable {each.name!r} must be a str or None, got "
                f"{type(value).__name__}",
                hint="convert the value with str() before you set the variable",
                argument="variables",
            )
    return headers


def capture(variables: Variables) -> Captured:
    """Return the header of each variable that is a string or None. The enqueue checks others."""
    values = ((HEADER_PREFIX + each.name, each.get(...)) for each in variables)
    return tuple((name, value) for name, value in values if isinstance(value, str | None))


class _Headers(dict[str, str]):
    """Message headers. `given` also has those that are None, so that they remain absent."""

    given: Mapping[str, str | None]


def with_headers(options: Mapping[str, Any], headers: Mapping[str, str | None]) -> Any:  # noqa: ANN401
    """Return put options with further headers. Those that were given earlier take precedence."""
    own = options.get("headers")
    if not headers or not isinstance(own, Mapping | None):  # the put reports invalid headers
        return options
    given = {**headers, **getattr(own, "given", {})}
    merged = _Headers({name: x for name, x in given.items() if x is not None} | {**(own or {})})
    merged.given = given
    return {**options, "headers": merged}


def common_headers(stored: Sequence[bytes | None]) -> dict[str, str]:
    """Return the headers that have the same value in all messages of a handler call."""
    try:
        first, *others = [decode_headers(each) if each else {} for each in stored] or [{}]
    except (ValueError, TypeError):
        return {}
    return {name: x for name, x in first.items() if all(o.get(name) == x for o in others)}


def set_variables(variables: Variables, headers: Mapping[str, str]) -> None:
    """Set the variables that have a header, in the current context."""
    for each in variables:
        if (value := headers.get(HEADER_PREFIX + each.name)) is not None:
            each.set(value)


def context_without(variables: Variables) -> Context:
    """Return a copy of the current context in which the variables are not set."""
    context = Context()
    for variable, value in copy_context().items():
        if variable not in variables:
            context.run(variable.set, value)
    return context


def context_with(variables: Variables, headers: Mapping[str, str]) -> Context:
    """Like `context_without`, but set the variables that have a header."""
    context = context_without(variables)
    context.run(set_variables, variables, headers)
    return context
