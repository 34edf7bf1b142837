"""Detection of brokers that a notebook cell or a module reload has defined a second time."""

from __future__ import annotations

import inspect
import logging
import os
import sys
import threading
import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol, TypeVar

from embedq.app.backend import BackendHolder
from embedq.errors import UsageError
from embedq.workers.registry import Consumers

if TYPE_CHECKING:
    from embedq.workers.spec import ConsumerSpec

_log = logging.getLogger("embedq")

T = TypeVar("T")


class AnyBroker(Protocol):
    """The part of `Broker` that the modules which it imports depend on."""

    holder: BackendHolder
    consumers: Consumers

    def stop(self) -> object:
        """Stop the broker."""


class Predecessors:
    """The brokers that notebook variables referred to when a new broker was created."""

    def __init__(self, cls: type[AnyBroker]) -> None:
        self._brokers = weakref.WeakValueDictionary(interactive_variables(cls))

    def stop_replaced_by(self, new: AnyBroker) -> None:
        """Stop each broker on the same database whose variable now refers to `new`."""
        for name, old in list(self._brokers.items()):
            if interactive_variables(type(new)).get(name) is not new:
                continue
            del self._brokers[name]
            if not _shares_database(new, old):
                continue
            if old.holder.runner is not None:
                _log.warning("%r was redefined: stopping the consumers of the old %r", name, old)
            try:
                old.stop()
            except UsageError:  # Its handlers need this thread's event loop to finish.
                threading.Thread(target=old.stop, name="embedq-drain").start()


def warn_about_old_handlers(broker: AnyBroker, running: Iterable[AnyBroker]) -> None:
    """Warn if a running broker on the same database has an older definition of a handler."""
    for other in running:
        names = redefined_consumers(other.consumers, broker.consumers)
        if names and not broker.holder.location.is_memory and _shares_database(broker, other):
            _log.warning(
                "another %r in this process still runs an older definition of %s and will "
                "receive some of the messages; call its stop() method or restart Python",
                other,
                ", ".join(names),
            )


def _shares_database(broker: AnyBroker, other: AnyBroker) -> bool:
    if other is broker or other.holder.current is None or other.holder.is_forked:
        return False
    return os.path.realpath(other.holder.path) == os.path.realpath(broker.holder.path)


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
