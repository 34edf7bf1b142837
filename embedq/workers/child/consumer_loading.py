"""Import the application in a worker process, and find the worker's consumer."""

from __future__ import annotations

import importlib
import os
import pkgutil
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from embedq.workers.child.worker_config import WorkerConfig
from embedq.workers.consumer.registry import Consumers
from embedq.workers.consumer.spec import ConsumerSpec, HandlerReference
from embedq.workers.integrations import django_databases


class LoadedConsumer(NamedTuple):
    """A consumer and the registry that contains it."""

    spec: ConsumerSpec
    consumers: Consumers


def load_application(config: WorkerConfig) -> LoadedConsumer | None:
    """Run the application code that registers the worker's consumer, and return it if found."""
    django_databases.use(config.test_databases or {})
    if config.main is not None and "__main__" in (config.reference.module, *config.modules):
        config.main.load(required=config.reference.module == "__main__")
    for name in config.setup:
        pkgutil.resolve_name(name)()
    # Until the consumer is found, these may be the only references to its broker.
    applications = [] if config.factory is None else [config.factory.load()]
    for name in config.modules:
        importlib.import_module(name)
    loaders: list[Callable[[], object]] = [
        each.origin.load for each in config.hooks if each.origin
    ]
    if config.main is not None:
        loaders.append(partial(config.main.load, required=False))
    for load in loaders:
        if (loaded := _find_consumer(config.reference, config.path, config.key_file)) is not None:
            return loaded
        applications.append(load())
    return _find_consumer(config.reference, config.path, config.key_file)


def _find_consumer(
    reference: HandlerReference, path: str, key_file: str | None
) -> LoadedConsumer | None:
    """Import a handler's module and return its consumer for a database, if it has one."""
    importlib.import_module(reference.module)
    found = [
        LoadedConsumer(spec, consumers)
        for consumers in Consumers.instances()
        for spec in consumers
        if _matches(spec, reference)
    ]
    if len(found) == 1:
        # The imported broker could resolve another path, for example after a chdir().
        found[0].consumers.set_path(path, key_file)
        return found[0]
    if found:  # Several brokers share the handler.
        real_path = os.path.realpath(path)
        return max(
            found, key=lambda each: os.path.realpath(each.consumers.get_path()) == real_path
        )
    return None


def _matches(spec: ConsumerSpec, reference: HandlerReference) -> bool:
    function = spec.function
    module = getattr(function, "__module__", None)
    if module == "__mp_main__":  # The name of the main module in a spawned process.
        module = "__main__"
    found = (module, getattr(function, "__qualname__", None))
    where = (spec.queue, spec.group, spec.name, spec.ordinal)
    return found == reference[:2] and where == reference[2:]
