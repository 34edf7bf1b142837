"""Pass the retry policy of a queue from the application to a worker process."""

from __future__ import annotations

import logging
import pkgutil
import sys
from dataclasses import fields
from typing import Any, Final, cast

from embedq.policy import RetryPolicy
from embedq.workers.consumer.spec import ConsumerSpec

#: The entries of a described retry policy that list exception classes.
_ERROR_FIELDS: Final = ("retry_on", "give_up_on")
#: The name of a module, and that of one of its global variables.
_Variable = tuple[str, str]


def describe_queue_retry(spec: ConsumerSpec) -> dict[str, Any] | None:
    """Return the queue's policy for a worker, which may not import the module that declares it.

    Classes are given by name, so that one which the worker cannot import does not stop it.
    """
    if (policy := spec.queue_retry()) is None:
        return None
    values = {each.name: getattr(policy, each.name) for each in fields(RetryPolicy)}
    values["type"] = _name_of(type(policy))
    for key in _ERROR_FIELDS:
        values[key] = [(_name_of(kind), _variables_of(kind)) for kind in values[key]]
    return values


def use_queue_retry(spec: ConsumerSpec, described: dict[str, Any]) -> None:
    """Use the application's policy for the queue."""
    values = described | {
        key: tuple(_error_class(*each) for each in described[key]) for key in _ERROR_FIELDS
    }
    name = values.pop("type")
    try:
        policy = pkgutil.resolve_name(name)(**values)
    except Exception:  # noqa: BLE001  # a subclass of the application
        if spec.queue_retry() is not None:
            return
        policy = RetryPolicy(**values)
        if spec.options.retry is None:
            logging.getLogger("embedq.workers").warning(
                "queue %r: worker processes apply the retry policy without the methods of %s; "
                "define that class at the top level of a module, with RetryPolicy's parameters",
                spec.queue,
                name,
            )
    spec.queue_retry = lambda: policy


def _error_class(name: str, variables: list[_Variable]) -> type[Exception]:
    try:
        return cast("type[Exception]", pkgutil.resolve_name(name))
    except Exception:  # noqa: BLE001  # it imports the module of the class
        return _named_error(name, variables)


def _named_error(name: str, variables: list[_Variable]) -> type[Exception]:
    """Return a substitute for an exception class, which matches errors by their class names.

    A worker can still raise an error whose class it cannot import, if a function defines it. All
    classes of that function have one name, so a variable that holds the class takes precedence.
    """

    class ByName(type):
        def __instancecheck__(cls, error: object) -> bool:
            for module, variable in variables:
                kind = _globals_of(module).get(variable)
                if isinstance(kind, type) and _name_of(kind) == name:
                    return isinstance(error, kind)
            return name in map(_name_of, type(error).__mro__)

    return cast("type[Exception]", ByName(name, (Exception,), {}))


def _variables_of(kind: type) -> list[_Variable]:
    """Return the global variables that hold a class, if a function has defined it."""
    if "<locals>" not in kind.__qualname__:
        return []
    return [
        (module, variable)
        for module in sys.modules.copy()
        for variable, value in _globals_of(module).copy().items()
        if value is kind
    ]


def _globals_of(module: str) -> dict[str, object]:
    """Return the variables of an imported module, without loading a lazy one."""
    try:
        return cast("dict[str, object]", object.__getattribute__(sys.modules[module], "__dict__"))
    except (KeyError, AttributeError):
        return {}


def _name_of(kind: type) -> str:
    # A worker imports the main module under another name.
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__
    return f"{module}:{kind.__qualname__}"
