"""Every method that can block has an async variant with the same parameters."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from embedq import Broker, Delivery, Queue, Quota
from embedq.app.group import Group
from embedq.broker.dead_letters import DeadLetters

CLASSES: list[type] = [Broker, Queue, Group, DeadLetters, Delivery, Quota]

#: Methods without an async variant, and the reason.
REASONS = {
    **dict.fromkeys(
        """
        Broker.queue Broker.add_consumer Broker.add_service Broker.listen
        Broker.override Broker.on Queue.consumer Queue.watch_folder
        Broker.on_worker_start Broker.on_worker_stop Broker.around_handler
        Broker.job Broker.schedule Broker.outbox Broker.on_failure Broker.propagate
        Broker.stream Broker.quota Quota.declare
        """.split(),
        "a declaration, normally made at import time",
    ),
    "Broker.start": "use `async with broker`",
    "Broker.run": "use `async with broker`",
    "Broker.forked_in_child": "a fork hook",
    "Broker.wait_until_served": "used by synchronous startup code",
    "Broker.close_at_exit": "runs at interpreter exit, without an event loop",
    "Quota.check_cost": "internal; a part of `enqueue`",
    "Queue.spark_options": "the Spark API is blocking anyway",
}


def methods(cls: type) -> dict[str, Callable[..., Any]]:
    return {
        name: member
        for name, member in inspect.getmembers(cls, inspect.isfunction)
        if not name.startswith("_")
    }


def mismatches(cls: type) -> Iterator[str]:
    """Yield the methods whose async variant is missing or does not match."""
    found = methods(cls)
    variants = {name for name in found if name.startswith("a") and name[1:] in found}
    for name, method in found.items():
        if name in variants:
            continue
        variant = found.get(f"a{name}")
        if variant is None:
            yield name
        elif not inspect.iscoroutinefunction(variant):
            yield f"a{name} is not a coroutine"
        elif arguments(variant) != arguments(method):
            yield f"a{name} takes other arguments"


def arguments(method: Callable[..., Any]) -> list[tuple[str, Any, Any]]:
    taken = inspect.signature(method).parameters.values()
    return [(each.name, each.kind, each.default) for each in taken]


@pytest.mark.parametrize("cls", CLASSES)
def test_every_method_has_an_async_variant_or_a_reason(cls: type) -> None:
    lacking = {f"{cls.__name__}.{name}" for name in mismatches(cls)}
    assert lacking == {name for name in REASONS if name.startswith(f"{cls.__name__}.")}


def test_check_detects_missing_and_mismatched_variants() -> None:
    class Sample:
        def work(self) -> None: ...
        def rest(self, hours: int) -> None: ...
        async def arest(self) -> None: ...
        def eat(self) -> None: ...
        def aeat(self) -> None: ...
        def sleep(self) -> None: ...
        async def asleep(self) -> None: ...

    assert set(mismatches(Sample)) == {
        "work",
        "arest takes other arguments",
        "aeat is not a coroutine",
    }
