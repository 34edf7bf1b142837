"""Broker: lazy opening, declarations, events, start, stop and fork."""

import asyncio
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from embedq import (
    Broker,
    DuplicateConsumer,
    InvalidOption,
    NotRunning,
    RetryPolicy,
    StoreClosed,
    StoreInUse,
    UsageError,
)
from embedq.broker.engine import Engine
from embedq.telemetry.events import Notice
from tests.app.harness import async_wait_until, wait_until
from tests.attribute_race import with_attribute_race
from tests.platforms import needs
from tests.processes import TIMEOUT_S, line_of


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "var" / "app.db"


def test_declaring_opens_nothing(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders", dict, retry=RetryPolicy(3), max_length=5)

    @orders.consumer
    def handle(body: dict[str, Any]) -> str:
        return "handled"

    broker.on("dead", print)
    assert not path.parent.exists()
    assert handle({}) == "handled"
    assert not broker.running
    assert repr(broker) == f"Broker({str(path)!r})"


def test_the_first_use_makes_the_process_the_host(path: Path) -> None:
    broker = Broker(path)
    broker.queue("orders").put("x")
    assert path.exists()
    with pytest.raises(StoreInUse):
        Broker(path, role="host").queue("orders").put("y")
    broker.stop()
    with pytest.raises(NotRunning):
        broker.queue("orders").put("z")
    with Broker(path) as other:
        assert other.queue("orders").get(0).body == "x"
        assert [queue.name for queue in other.queues] == ["orders"]


def test_consumers_run_between_start_and_stop(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    seen: list[object] = []

    @orders.consumer(concurrency=2)
    def handle(body: object) -> None:
        seen.append(body)

    @orders.consumer(group="audit")
    async def audit(body: object) -> None:
        seen.append(("audit", body))

    with broker:
        orders.put("one")
        broker.join(60)  # A new group would receive a message that is not settled.

        @orders.consumer(group="late")
        def late(body: object) -> None:
            seen.append(("late", body))

        orders.put("two")
        wait_until(lambda: len(seen) == 5)
    assert sorted(map(str, seen)) == sorted(
        ["one", "two", "('audit', 'one')", "('audit', 'two')", "('late', 'two')"]
    )
    with broker:  # a stopped broker can be restarted
        orders.put("three")
        wait_until(lambda: len(seen) == 8)


def test_second_handler_in_a_group_is_refused_at_registration(path: Path) -> None:
    orders = Broker(path).queue("orders")

    @orders.consumer
    def one(body: object) -> None: ...

    with pytest.raises(DuplicateConsumer):

        @orders.consumer
        def two(body: object) -> None: ...

    with pytest.raises(InvalidOption, match="did you mean concurrency="):
        orders.consumer(concurency=2)


def test_starting_twice_is_refused(path: Path) -> None:
    broker = Broker(path)
    with broker, pytest.raises(UsageError, match="already running"):
        broker.start()
    assert broker.stop() is None


def test_async_handlers_run_on_the_loop_of_async_with(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    seen: list[object] = []

    @orders.consumer
    async def handle(body: object) -> None:
        seen.append(asyncio.get_running_loop())

    async def main() -> None:
        async with broker:
            await orders.aput("x")
            await async_wait_until(lambda: seen)
            assert seen == [asyncio.get_running_loop()]
            assert (await broker.astats()).events["delivered"] == 1

    asyncio.run(main())
    assert not broker.running


def test_latest_declaration_wins_and_emits_settings_changed(path: Path) -> None:
    received: list[Notice] = []
    with Broker(path) as broker:
        broker.queue("orders", max_length=5, lease="1m")
        assert broker.queue("orders").policy.max_length == 5
    broker = Broker(path)
    broker.on("settings_changed", received.append)
    orders = broker.queue("orders", max_length=9)
    with broker:
        assert orders.policy.max_length == 9
        assert orders.policy.lease_ms == 60_000
        broker.queue("orders", retry=RetryPolicy(2))
        broker.backend.events.flush()
    assert [notice.fields["changes"] for notice in received] == [
        "max_length 5 -> 9",
        "max_attempts 5 -> 2",
    ]


def test_event_subscriptions_cover_start_to_stop_and_can_be_cancelled(path: Path) -> None:
    broker = Broker(path)
    received: list[str] = []

    @broker.on("*")
    def everything(notice: Notice) -> None:
        received.append(notice.name)

    paused: list[Notice] = []
    unsubscribe = broker.on("paused", paused.append, queue="b")
    with broker:
        for name in ("a", "b"):
            broker.queue(name).pause()
        broker.backend.events.flush()
        unsubscribe()
        broker.queue("b").pause()
    assert [notice.queue for notice in paused] == ["b"]
    assert received[:3] == ["started", "queue_declared", "paused"]
    assert received[-1] == "stopped"
    with pytest.raises(InvalidOption, match="deed"):
        broker.on("deed", print)
    with pytest.raises(InvalidOption, match="deed"):
        broker.on("deed")
    with pytest.raises(InvalidOption, match="event"):
        broker.on(print)


def test_stop_ends_run_from_another_thread(path: Path) -> None:
    broker = Broker(path, grace="5s")
    orders = broker.queue("orders")
    seen: list[object] = []
    orders.consumer(seen.append)
    reports: list[object] = []
    thread = threading.Thread(target=lambda: reports.append(broker.run()))
    thread.start()
    wait_until(lambda: broker.running)
    orders.put("x")
    wait_until(lambda: seen)
    assert broker.stop() is None
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()
    assert len(reports) == 1


@pytest.mark.parametrize("reads", range(4))
@pytest.mark.parametrize("attribute", ["current", "_runner"])
def test_stop_tolerates_another_thread_clearing_its_state(path, attribute, reads):
    broker, other = Broker(path), Broker(path)
    other.queue("orders").consumer(print)
    target, source = (broker, other) if attribute == "_runner" else (broker.holder, other.holder)
    target.__class__ = with_attribute_race(type(target), attribute, reads)
    with other:
        setattr(target, attribute, getattr(source, attribute))
        asyncio.run(broker.astop())
    assert not other.running


def test_queues_and_subscriptions_follow_the_broker_to_another_database(path):
    broker = Broker(path)
    orders = broker.queue("orders", max_length=5)
    group = orders.group()
    started = []
    broker.on("started", lambda notice: started.append(notice.fields["path"]))
    with broker:
        orders.put("old")
    broker.override(path=":memory:")
    with broker:
        orders.put("new")
        assert orders.get(0).body == "new"
        assert (orders.policy.max_length, group.stats().leased) == (5, 1)
    assert started == [str(path), ":memory:"]


def test_asgi_lifespan_runs_the_broker_while_the_application_does(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    seen: list[object] = []
    orders.consumer(seen.append)

    async def main() -> None:
        async with broker.lifespan(None) as state:
            assert state == {"broker": broker}
            await orders.aput("x")
            await async_wait_until(lambda: seen)

    asyncio.run(main())
    assert seen == ["x"]
    assert not broker.running


PROGRAM = """
import sys, threading
from embedq import Broker

broker = Broker(sys.argv[1], grace="60s")
orders = broker.queue("orders")
drains = threading.Event()
broker.on("drain_started", lambda notice: drains.set())

@orders.consumer
def handle(body: str) -> None:
    print("begun", flush=True)
    drains.wait(60)
    print("done", flush=True)

orders.put("x")
print(broker.run())
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["TERM", "INT"])
@pytest.mark.slow
def test_a_signal_drains_and_the_exit_is_clean(path: Path, number: signal.Signals) -> None:
    program = [sys.executable, "-c", PROGRAM, str(path)]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert line_of(process) == "begun\n"
            process.send_signal(number)
            rest, _ = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.kill()
    assert rest.startswith("done\nReport(finished=1, released=0, stuck=0")
    assert process.returncode == 0
    with Broker(path) as broker:
        assert broker.queue("orders").stats().stored == 0


EXIT = """
import sys
from embedq import Broker
broker = Broker(sys.argv[1])
broker.queue("orders").put("x")
"""


@pytest.mark.slow
def test_database_is_closed_cleanly_at_interpreter_exit(path: Path) -> None:
    subprocess.run([sys.executable, "-c", EXIT, str(path)], check=True, timeout=60)
    with Broker(path) as broker:
        assert broker.stats().events.get("unclean_start") is None
        engine = broker.backend
        assert isinstance(engine, Engine)
        assert engine.store.clean


KILLED = EXIT + "import os, signal; os.kill(os.getpid(), signal.SIGKILL)"


@pytest.mark.slow
def test_unclean_start_is_emitted_once_even_if_later_hosts_are_short_lived(path: Path) -> None:
    subprocess.run([sys.executable, "-c", KILLED, str(path)], check=False, timeout=60)
    received: list[str] = []
    for _ in range(3):  # each host exits before it has recounted the messages
        broker = Broker(path)
        broker.on("unclean_start", lambda notice: received.append(notice.text))
        broker.queue("orders").put("x")
        broker.backend.events.flush()
        broker.stop()
    assert len(received) == 1


@pytest.mark.slow
@needs("fork")
def test_unopened_broker_works_in_forked_children(path: Path) -> None:
    program = f"""
import os
from embedq import Broker
broker = Broker({str(path)!r})
orders = broker.queue("orders")
children = []
for number in range(3):
    child = os.fork()
    if not child:
        orders.put(number)
        broker.stop()
        raise SystemExit(7)
    children.append(child)
for child in children:
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
orders.put(3)
broker.stop()
"""
    subprocess.run([sys.executable, "-W", "ignore", "-c", program], check=True, timeout=60)
    with Broker(path) as broker:
        assert sorted(d.body for d in broker.queue("orders").get_many(9)) == [0, 1, 2, 3]


@pytest.mark.slow
@needs("fork")
def test_memory_broker_raises_in_a_forked_child_and_keeps_working_in_the_parent(
    path: Path,
) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    orders.put("x")
    program = """
import os
from embedq import Broker, ForkedBroker
broker = Broker(":memory:")
orders = broker.queue("orders")
orders.put("x")
child = os.fork()
if not child:
    try:
        orders.put("y")
    except ForkedBroker:
        raise SystemExit(7)
    raise SystemExit(1)
_, status = os.waitpid(child, 0)
assert os.waitstatus_to_exitcode(status) == 7
assert orders.stats().stored == 1
orders.put("z")
"""
    subprocess.run([sys.executable, "-W", "ignore", "-c", program], check=True, timeout=60)
    broker.stop()


def test_relative_path_is_unaffected_by_chdir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("here", "there"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "here")
    broker = Broker("q.db")
    with broker:
        broker.queue("q").put("x")
    monkeypatch.chdir(tmp_path / "there")
    with broker:
        assert broker.queue("q").get(timeout=TIMEOUT_S).body == "x"
    assert not list((tmp_path / "there").iterdir())


def test_stop_interrupts_a_blocked_get(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    began, received = threading.Event(), list[BaseException]()

    def get() -> None:
        broker.queue("other").stats()
        began.set()
        try:
            orders.get()
        except (StoreClosed, NotRunning) as error:  # NotRunning if get() had not started yet
            received.append(error)

    thread = threading.Thread(target=get)
    thread.start()
    assert began.wait(TIMEOUT_S)
    broker.stop()
    thread.join(TIMEOUT_S)
    assert len(received) == 1


def test_hooks_run_around_the_consumers_and_each_handler():
    broker, calls = Broker(":memory:"), []
    broker.on_worker_start(lambda: calls.append("start"))
    broker.on_worker_stop(lambda: calls.append("stop"))
    broker.queue("orders").consumer(calls.append)

    @broker.around_handler
    def wrap():
        calls.append("before")
        yield
        calls.append("after")

    with broker:
        broker.queue("orders").put("body")
        wait_until(lambda: "body" in calls)
    assert calls == ["start", "before", "body", "after", "stop"]
