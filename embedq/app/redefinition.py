"""Detection of brokers that a notebook cell or a module reload has defined a second time."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable
from typing import TypeVar

from embedq.workers.spec import ConsumerSpec

T = TypeVar("T")


def interactive_variables(cls: type[T]) -> dict[str, T]:
    """Return the variables of type `cls` in a notebook or REPL. Other programs have none."""
    if not hasattr(sys, "ps1"):
        return {}
    variables = dict(vars(sys.modules["__main__"]))
    # IPython keeps recent results in _, __ and ___. isinstance() would evaluate lazy proxies.
    return {n: v for n, v in variables.items() if n.strip("_") and issubclass(type(v), cls)}


def redefined_consumers(old: Iterable[ConsumerSpec], new: Iterable[ConsumerSpec]) -> list[str]:
    """Return the names of the consumers in `old` whose handler was compiled again for `new`."""
    current = {_identity(spec): _code(spec) for spec in new}
    return [
        spec.name for spec in old if current.get(_identity(spec), _code(spec)) is not _code(spec)
    ]


def _identity(spec: ConsumerSpec) -> tuple[object, ...]:
    names = (getattr(spec.function, name, None) for name in ("__module__", "__qualname__"))
    return spec.queue, spec.group, *names


def _code(spec: ConsumerSpec) -> object:
    code = getattr(inspect.unwrap(spec.function), "__code__", None)
    return None if code is None or code.co_name == "<lambda>" else code
