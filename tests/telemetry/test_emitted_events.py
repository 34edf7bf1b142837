"""Every event in the catalogue is emitted with all of its fields."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker, Delivery, Queue
from embedq.broker.batching import run_batches
from embedq.broker.engine import Engine
from embedq.broker.puts.staging import PlainBodies, encode_messages, sweep_staged
from embedq.clock import VirtualClock
from embedq.errors import StoreBusy, StoreFailed, StoreFull
from embedq.net import Credentials, Identity, NetLimits
from embedq.storage.sqlite import SqliteStore
from embedq.telemetry.catalogue import CATALOGUE, COUNTED
from embedq.telemetry.events import Notice
from embedq.workers.pools import task_pool
from tests.app.harness import wait_until
from tests.conformance.transport_suite import dial, is_disconnected
from tests.net.lines import LINES
from tests.platforms import MACOS
from tests.processes import TIMEOUT_S


class Scenario:
    """A file-backed broker whose events are recorded."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.path = folder / "q.db"
        self.patch = patch
        self.notices: list[Notice] = []
        self.reopen()

    def reopen(self, *, real_clock: bool = False) -> None:
        """Replace the broker with a new one on the same file."""
        self.clock = VirtualClock()
        clock = None if real_clock else self.clock
        self.broker = Broker(self.path, clock=clock, grace="5s")
        self.broker.on("*", self.notices.append)
        self.orders: Queue[Any] = self.broker.queue("orders")

    @property
    def backend(self) -> Engine:
        engine = self.broker.backend
        assert isinstance(engine, Engine)
        return engine

    def put_and_get(self, **options: Any) -> Delivery[Any]:
        self.orders.put("x", **options)
        return self.orders.get(0)

    def crash(self) -> None:
        """Close the database uncleanly, as if the process had been killed."""
        engine = self.backend
        self.broker.wait_until_served()
        self.broker.holder.node._server.stop()
        self.broker.holder.current = None  # A later sandbox must not close it again.
        engine.maintenance.stop()
        engine.writer.close()
        engine.store.close(clean=False)
        engine.events.close()

    def consume(self, handler: Callable[..., object], until: str, **options: Any) -> None:
        """Run a consumer on one message until the event `until` is emitted."""
        emitted = threading.Event()
        self.broker.on(until, lambda _: emitted.set())
        self.orders.consumer(**options)(handler)
        with self.broker:
            self.orders.put("x")
            assert emitted.wait(TIMEOUT_S)

    def sql(self, statement: str) -> None:
        assert isinstance(self.backend.store, SqliteStore)
        with self.backend.writer.lock:
            self.backend.store.connection.execute(statement)


@pytest.fixture
def scenario(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scenario]:
    instance = Scenario(tmp_path, monkeypatch)
    yield instance
    instance.broker.stop()


def crash_with_lease(scenario: Scenario) -> None:
    scenario.put_and_get()
    scenario.crash()
    scenario.reopen()
    scenario.backend.maintenance.recount()
    scenario.orders.get(0).ack()


def end_a_lease(scenario: Scenario) -> None:
    scenario.put_and_get()
    scenario.clock.advance(60)
    scenario.backend.expire_leases()


def expire(scenario: Scenario) -> None:
    scenario.orders.group(start="beginning")
    scenario.orders.put("x", ttl="1s")
    scenario.clock.advance(2)
    scenario.backend.maintenance.run_once()


def damage(scenario: Scenario) -> None:
    scenario.orders.put("x")
    scenario.sql("UPDATE msg SET body=x'00'")
    assert scenario.orders.get_many(1) == []


def redrive(scenario: Scenario) -> None:
    scenario.put_and_get().reject()
    scenario.orders.dead.redrive(all=True)


def redrive_beside_unique_call(scenario: Scenario) -> None:
    job = scenario.broker.job(lambda: None, name="unique").using(unique_key="a")
    job.enqueue()
    scenario.broker.queue("unique").get(timeout=0).reject()
    job.enqueue()
    scenario.broker.queue("unique").dead.redrive(all=True)


def exceed_max_hold(scenario: Scenario) -> None:
    scenario.orders.put("x")
    scenario.backend.admin.feed_register("orders", "spark", max_hold_s=1.0)
    scenario.clock.advance(2.0)
    scenario.backend.maintenance.run_once()


def drop(scenario: Scenario) -> None:
    small = scenario.broker.queue("small", max_length=1, when_full="drop_oldest")
    small.put("x")
    small.put("y")


def stage(scenario: Scenario) -> None:
    scenario.orders.put("x")
    chunk = encode_messages(PlainBodies(0, [b"1"]))
    scenario.backend.admin.stage_put("orders", "sink", "token", 0, chunk)
    scenario.clock.advance(scenario.backend.limits.stage_kept_s + 1)
    run_batches(scenario.backend, sweep_staged(scenario.backend))


def strand(scenario: Scenario) -> None:
    scenario.orders.put("x")
    scenario.orders.group("late", start="end")


def change(scenario: Scenario) -> None:
    scenario.orders.put("x")
    scenario.broker.queue("orders", max_attempts=9)


def deny_access(*_arguments: object) -> int:
    raise PermissionError


def watch(scenario: Scenario) -> None:
    """Watch a missing folder, and a folder with an unreadable file."""
    emitted = {name: threading.Event() for name in CATALOGUE if name.startswith(("fold", "file_"))}
    scenario.broker.on("*", lambda notice: emitted.get(notice.name, threading.Event()).set())
    if MACOS:  # APFS refuses a name that is not UTF-8.
        (scenario.path.parent / "a.txt").write_text("x")
        scenario.patch.setattr("embedq.app.folder_watch.open_descriptor", deny_access)
    else:
        (scenario.path.parent / os.fsdecode(b"\xff.txt")).write_text("x")
    scenario.orders.watch_folder(scenario.path.parent, "*.txt")
    scenario.orders.watch_folder(scenario.path.parent / "nowhere")
    with scenario.broker:
        assert all(event.wait(TIMEOUT_S) for event in emitted.values())


def fail(_body: object) -> None:
    raise ValueError("no")


def busy(scenario: Scenario) -> None:
    store = scenario.backend.store
    commit, left = store.commit, [1]

    def handler(_body: object) -> None:
        scenario.patch.setattr(store, "commit", refusing)

    def refusing(ops: Any) -> None:
        if left.pop() if left else 0:
            raise StoreBusy("another program holds the lock")
        commit(ops)

    scenario.consume(handler, "consumer_error")


def time_out(scenario: Scenario, until: str) -> None:
    scenario.reopen(real_clock=True)
    end = threading.Event()

    def handler(_body: object) -> None:
        end.wait(TIMEOUT_S)

    scenario.broker.on(until, lambda _: end.set())
    scenario.consume(handler, until, timeout=0.05)


def block(scenario: Scenario) -> None:
    scenario.reopen(real_clock=True)
    scenario.patch.setattr(task_pool, "BLOCKED_S", 0.1)
    end = threading.Event()
    scenario.broker.on("loop_blocked", lambda _: end.set())

    async def handler(_body: object) -> None:
        end.wait(TIMEOUT_S)

    scenario.consume(handler, "loop_blocked")


def fill(scenario: Scenario) -> None:
    full = [StoreFull("the disk has no room")]

    def look() -> None:
        if full:
            raise full.pop()

    scenario.patch.setattr(scenario.backend.store, "check_health", look)
    scenario.backend.maintenance.run_once()
    scenario.backend.maintenance.run_once()


def fail_store(scenario: Scenario) -> None:
    scenario.orders.put("x")
    scenario.backend.store.stop(StoreFailed("the disk is gone"))
    scenario.backend.maintenance.run_once()


def work(scenario: Scenario) -> None:
    scenario.consume(lambda _body: None, "consumer_registered")


class DenyAll:
    def identify(self, credentials: Credentials) -> Identity | None:
        return None


def listen(scenario: Scenario) -> None:
    """Cause a failed login, too many connections, a slow frame and a protocol error."""
    limits = NetLimits(connections=1, frame_s=5)

    def connect() -> socket.socket:
        wait_until(lambda: not listener.stats.connections)
        return dial(listener)

    with scenario.broker:
        url = "lines://127.0.0.1:0"
        listener = scenario.broker.listen(url, transport=LINES, limits=limits, auth=DenyAll())
        with connect() as client:
            client.sendall(b"LOGIN me\n")
            assert is_disconnected(client)
        with connect() as client:
            client.sendall(b"PUT")
            wait_until(lambda: listener.stats.bytes_in > len("LOGIN me\n"))
            with dial(listener) as another:
                assert is_disconnected(another)
            scenario.clock.advance(6)
            listener.check_timeouts()
            assert is_disconnected(client)
        with connect() as client:
            client.sendall(b"nonsense\n")
            assert is_disconnected(client)


def pause(scenario: Scenario) -> None:
    scenario.orders.pause()
    scenario.orders.resume()


SCENARIOS: dict[str, Callable[[Scenario], object]] = {
    "put": lambda scenario: scenario.orders.put("x"),
    "delivered": lambda scenario: scenario.put_and_get(),
    "acked": lambda scenario: scenario.put_and_get().ack(),
    "retried": lambda scenario: scenario.put_and_get().nack(),
    "lease_expired": end_a_lease,
    "released": lambda scenario: scenario.put_and_get().release(),
    "crashed_delivery": crash_with_lease,
    "suspect": crash_with_lease,
    "dead": lambda scenario: scenario.put_and_get().reject("bad"),
    "expired": expire,
    "corrupt": damage,
    "redriven": redrive,
    "redrive_skipped": redrive_beside_unique_call,
    "dropped": drop,
    "stage_swept": stage,
    "purged": lambda scenario: scenario.orders.group(start="beginning").purge(),
    "queue_deleted": lambda scenario: scenario.orders.delete(),
    "let_go": exceed_max_hold,
    "consumer_registered": work,
    "consumer_error": busy,
    "handler_failed": lambda scenario: scenario.consume(fail, "handler_failed"),
    "handler_timeout": lambda scenario: time_out(scenario, "handler_timeout"),
    "stuck_slot": lambda scenario: time_out(scenario, "stuck_slot"),
    "slot_replaced": lambda scenario: time_out(scenario, "slot_replaced"),
    "loop_blocked": block,
    "listening": listen,
    "listener_closed": listen,
    "connection_refused": listen,
    "connection_faulty": listen,
    "connection_cut": listen,
    "login_failed": listen,
    "queue_declared": lambda scenario: scenario.orders.put("x"),
    "quota_changed": lambda scenario: scenario.broker.quota("vendor").set(rate="1/s"),
    "settings_changed": change,
    "stranded": strand,
    "paused": pause,
    "resumed": pause,
    "folder_watched": watch,
    "folder_trouble": watch,
    "file_unreadable": watch,
    "started": lambda scenario: scenario.orders.put("x"),
    "stopped": lambda scenario: scenario.orders.put("x"),
    "unclean_start": crash_with_lease,
    "drain_started": work,
    "drain_finished": work,
    "store_full": fill,
    "store_recovered": fill,
    "store_failed": fail_store,
}


#: These need several processes and are covered by tests/ipc.
IPC_EVENTS = frozenset(
    """
    client_lost client_refused connected not_hosted not_served reachable
    worker_died worker_recycled worker_refused
    """.split()
)

#: These need a Spark session and are covered by tests/spark.
SPARK_EVENTS = frozenset({"job_cancelled", "job_progress", "spark_lost"})


def test_every_event_has_a_scenario() -> None:
    assert set(SCENARIOS) == set(CATALOGUE) - IPC_EVENTS - SPARK_EVENTS


#: Events that share a scenario are checked in one run of it.
GROUPS = {
    run: [name for name in SCENARIOS if SCENARIOS[name] is run] for run in SCENARIOS.values()
}


@pytest.mark.parametrize("names", list(GROUPS.values()), ids="+".join)
@pytest.mark.slow
def test_event_is_emitted_with_all_fields(scenario: Scenario, names: list[str]) -> None:
    SCENARIOS[names[0]](scenario)
    for name in names:
        check_event(scenario, name)


def check_event(scenario: Scenario, name: str) -> None:
    spec = CATALOGUE[name]
    if spec.level == COUNTED:
        assert scenario.orders.stats().events[name] == 1
        return
    scenario.broker.stop()
    emitted = [notice for notice in scenario.notices if notice.name == name]
    assert emitted, [notice.name for notice in scenario.notices]
    for notice in emitted:
        assert set(notice.fields) == set(spec.fields)
        assert None not in notice.fields.values()
        assert "None" not in notice.text.splitlines()[0]
        assert str(next(iter(notice.fields.values()))) in notice.text


def test_check_detects_a_missing_field(scenario: Scenario) -> None:
    scenario.patch.setitem(
        CATALOGUE,
        "paused",
        CATALOGUE["paused"]._replace(fields=("queue", "who")),
    )
    with pytest.raises(AssertionError):
        test_event_is_emitted_with_all_fields(scenario, ["paused"])
