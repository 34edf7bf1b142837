"""Pass the retry policy of a queue from the application to a worker process."""

from __future__ import annotations

import logging
import pkgutil
from dataclasses import fields
from typing import Any, Final, cast

from embedq.policy import RetryPolicy
from embedq.workers.consumer.spec import ConsumerSpec

#: The entries of a described retry policy that name classes.
_CLASS_FIELDS: Final = ("type", "retry_on", "give_up_on")


def describe_queue_retry(spec: ConsumerSpec) -> dict[str, Any] | None:
    """Return the queue's policy for a worker, which may not import the module that declares it.

    Classes are given by name, so that one which the worker cannot import does not stop it.
    """
    if (policy := spec.queue_retry()) is None:
        return None
    values = {each.name: getattr(policy, each.name) for each in fields(RetryPolicy)}
    values["type"] = (type(policy),)
    for key in _CLASS_FIELDS:
        values[key] = list(map(_name_of, values[key]))
    return values


def use_queue_retry(spec: ConsumerSpec, described: dict[str, Any]) -> None:
    """Use the application's policy for the queue."""
    values = described | {
        key: tuple(map(_error_class, described[key])) for key in ("retry_on", "give_up_on")
    }
    [name] = values.pop("type")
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


def _error_class(name: str) -> type[Exception]:
    try:
        return cast("type[Exception]", pkgutil.resolve_name(name))
    except Exception:  # noqa: BLE001  # it imports the module of the class
        return _named_error(name)


def _named_error(name: str) -> type[Exception]:
    """Return a substitute for an exception class, which matches errors by their class names.

    A worker can still raise an error whose class it cannot import, if a function defines it.
    """

    class ByName(type):
        def __instancecheck__(cls, error: object) -> bool:
            return name in map(_name_of, type(error).__mro__)

    return cast("type[Exception]", ByName(name, (Exception,), {}))


def _name_of(kind: type) -> str:
    # A worker imports the main module under another name.
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__
    return f"{module}:{kind.__qualname__}"
