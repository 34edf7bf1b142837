"""How worker processes locate their handlers."""

from __future__ import annotations

import functools
import subprocess
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from embedq import Broker
from embedq.errors import InvalidOption
from embedq.workers.child.worker_config import WorkerConfig
from embedq.workers.child.worker_process import NoHandler, load_consumer
from embedq.workers.consumer.spec import HandlerReference, reference_to


def ship(body: int) -> None:
    """Do nothing."""


def wrapped(function: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(function)
    def inner(*args: Any) -> object:
        return function(*args)

    return inner


def unnamed(function: Callable[..., object]) -> Callable[..., object]:
    def inner(*args: Any) -> object:
        return function(*args)

    return inner


class Service:
    def handle(self, body: int) -> None:
        """Do nothing."""

    @staticmethod
    def static(body: int) -> None:
        """Do nothing."""

    def __call__(self, body: int) -> None:
        """Do nothing."""


SERVICE = Service()


def consumer(function: Callable[..., object]) -> None:
    Broker(":memory:").queue("orders").consumer(pool="process")(function)


@pytest.mark.parametrize(
    "function",
    [ship, wrapped(ship), Service.static, SERVICE.handle],
    ids=["function", "decorated", "static method", "method"],
)
def test_importable_handler_is_accepted(function: Callable[..., object]) -> None:
    found = reference_to(function, "orders", "default", "ship")
    assert found.module == __name__
    consumer(function)


@pytest.mark.parametrize(
    ("function", "reason", "hint"),
    [
        (lambda body: None, "is a lambda", "write a def"),
        (unnamed(ship), "nested function", "functools.wraps"),
        (functools.partial(ship, 1), "not a plain function", "write a def"),
        (SERVICE, "not a plain function", "write a def"),
    ],
    ids=["lambda", "closure", "partial", "object"],
)
def test_unimportable_handler_is_refused_at_registration(
    function: Callable[..., object], reason: str, hint: str
) -> None:
    with pytest.raises(InvalidOption, match=reason) as caught:
        consumer(function)
    assert "by name" in str(caught.value)
    assert hint in (caught.value.hint or "")


def test_a_function_of_an_interactive_session_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def typed(body: int) -> None:
        """Do nothing."""

    typed.__module__, typed.__qualname__ = "__main__", "typed"
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    with pytest.raises(InvalidOption, match="interactive session"):
        reference_to(typed, "orders", "default", "typed")


@pytest.mark.parametrize("how", [["-c"], ["-"]], ids=["option", "stdin"])
@pytest.mark.slow
def test_program_without_a_file_is_refused(how: list[str]) -> None:
    source = (
        "from embedq import Broker\n"
        "@Broker(':memory:').queue('q').consumer(pool='process')\n"
        "def work(body): ...\n"
    )
    stdin = source if how == ["-"] else None
    command = [sys.executable, *how, *([source] if stdin is None else [])]
    done = subprocess.run(
        command, check=False, input=stdin, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1
    assert "typed into an interactive session" in done.stderr
    assert "define it in a module" in done.stderr


def test_every_field_of_a_reference_must_match() -> None:
    broker = Broker(":memory:")
    broker.queue("found-here").consumer(pool="process", group="a", compete=True)(ship)
    where = HandlerReference(__name__, "ship", "found-here", "a", "ship")
    config = WorkerConfig(":memory:", where, "worker", b"session", b"parent")
    spec, consumers = load_consumer(config)
    assert (spec.queue, spec.group) == ("found-here", "a")
    assert list(consumers) == [spec]
    for other in (
        where._replace(queue="elsewhere"),
        where._replace(group="b"),
        where._replace(name="other"),
        where._replace(qualname="handle"),
    ):
        with pytest.raises(NoHandler, match="registers no consumer"):
            load_consumer(config._replace(reference=other))
