"""Pass the retry policy of a queue from the application to a worker process."""

from __future__ import annotations

import logging
import pkgutil
from dataclasses import fields
from typing import Any, Final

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
        values[key] = [f"{each.__module__}:{each.__qualname__}" for each in values[key]]
    return values


def use_queue_retry(spec: ConsumerSpec, described: dict[str, Any]) -> None:
    """Use the application's policy for the queue, or else the one that the worker has declared."""
    try:
        values = described | {
            key: tuple(map(pkgutil.resolve_name, described[key])) for key in _CLASS_FIELDS
        }
        policy = values.pop("type")[0](**values)
    except Exception:  # noqa: BLE001  # it imports the modules of the exception classes
        if spec.options.retry is None and spec.queue_retry() is None:
            logging.getLogger("embedq.workers").warning(
                "queue %r: worker processes use the default backoff and retry every error, "
                "because they cannot import a class of the queue's retry policy; define it at "
                "the top level of a module",
                spec.queue,
            )
    else:
        spec.queue_retry = lambda: policy
