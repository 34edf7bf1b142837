"""A low disk refuses new input first, and a failure of the store uses no attempt."""

import asyncio
import importlib
import sys
from collections import Counter
from contextlib import ExitStack, nullcontext

import pytest

from embedq import (
    Broker,
    JobFailed,
    NoHost,
    RetryPolicy,
    StoreBusy,
    StoreCorrupt,
    StoreFull,
    astep,
    step,
)
from embedq.broker import dispositions
from embedq.broker.dispositions import STORE_RETRY_S, release_for
from embedq.cli.commands import doctor
from embedq.clock import VirtualClock
from embedq.limits import MIB
from embedq.node import roles
from embedq.storage import backup
from tests.app.deployments import ROLES, command, drain, hosted
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

APPLICATION = "tests.app.low_disk_application"
DEPLOYMENTS = pytest.mark.parametrize(
    ("pool", "role"),
    [
        ("thread", "host"),
        ("thread", "client"),
        ("async", "host"),
        ("async", "client"),
        pytest.param("process", "host", marks=pytest.mark.slow),
        pytest.param("process", "client", marks=pytest.mark.slow),
    ],
)


def leave_free(host, size):
    """Make the host measure `size` free bytes on its disk."""
    store = host.holder.backend.store
    store.space._measure = lambda _: size
    store.check_health()


@pytest.fixture
def deployed(path, tmp_path, monkeypatch, pool, role):
    """Return the application, which is not started, and the broker that is its host."""
    monkeypatch.setenv("LOW_DISK_DATABASE", str(path))
    monkeypatch.setenv("LOW_DISK_POOL", pool)
    monkeypatch.setenv("LOW_DISK_REFUSALS", str(tmp_path / "refusals"))
    monkeypatch.setenv("LOW_DISK_QUICK", "1")
    monkeypatch.setattr(dispositions, "STORE_RETRY_S", STORE_RETRY_S)  # restores it afterwards
    (tmp_path / "refusals").touch()
    with ExitStack() as stack:
        host = stack.enter_context(Broker(path)) if role == "client" else None
        app = importlib.import_module(APPLICATION)
        stack.callback(sys.modules.pop, APPLICATION)
        stack.callback(app.broker.stop)
        yield app, host or app.broker


@DEPLOYMENTS
def test_running_work_uses_the_reserve_and_new_input_is_refused(deployed):
    app, host = deployed
    producer, workflow = app.produce.enqueue(), app.workflow.enqueue()
    leave_free(host, 40 * MIB)
    app.broker.start()
    assert (producer.result(TIMEOUT_S), workflow.result(TIMEOUT_S)) == (0, 5)
    for put in (app.produce.enqueue, app.put_everything, lambda: app.bounded.put(1)):
        with pytest.raises(StoreFull):
            put()
    assert (app.plain.stats().length, app.bounded.stats().length) == (4, 1)


@DEPLOYMENTS
def test_refused_put_uses_no_attempt_and_does_not_repeat_at_most_once(deployed, caplog):
    app, host = deployed
    calls = [app.repeatable.enqueue("job"), app.stepwise.enqueue("step")]
    app.transfer.enqueue("transfer")
    leave_free(host, 4 * MIB)
    app.broker.start()

    def refusals():
        return Counter(app.REFUSALS.read_text().split())

    wait_until(lambda: min(refusals()["job"], refusals()["step"]) >= 3 and refusals()["transfer"])
    leave_free(host, 1000 * MIB)
    assert [each.result(TIMEOUT_S) for each in calls] == [None, None]
    app.broker.join(TIMEOUT_S)
    (letter,) = app.broker.queue(app.transfer.queue).dead.list()
    assert letter.detail.startswith(dispositions.NOT_REPEATED)
    assert letter.attempts[-1].error.type == "StoreFull"
    assert (refusals()["transfer"], app.plain.stats().length) == (1, 2)
    assert app.POOL == "process" or "without using an attempt" in caplog.text


@ROLES
@pytest.mark.parametrize("is_async", [False, True])
def test_block_of_a_delivery_uses_the_reserve(path, role, is_async):
    def forward():
        with inbox.get(0) as delivery:
            outbox.put(delivery.body)
        outbox.put(0)

    async def aforward():
        async with await inbox.aget(0) as delivery:
            await outbox.aput(delivery.body)
        await outbox.aput(0)

    with Broker(path) as host, Broker(path) if role == "client" else nullcontext(host) as broker:
        inbox, outbox = broker.queue("inbox", int), broker.queue("outbox", int)
        inbox.put(1)
        leave_free(host, 40 * MIB)
        with pytest.raises(StoreFull):
            asyncio.run(aforward()) if is_async else forward()
        assert (inbox.stats().stored, drain(outbox, "default")) == (0, [1])


@ROLES
@pytest.mark.parametrize("batch", [None, 2])
def test_consumer_keeps_its_attempts_and_its_order(location, role, batch, monkeypatch):
    monkeypatch.setattr(dispositions, "STORE_RETRY_S", 0.01)
    failures, handled = [StoreBusy("locked"), NoHost("none"), StoreFull("full")], []

    def handle_many(numbers: list[int]):
        if failures:
            raise failures.pop()
        handled.extend(numbers)

    def handle(number: int):
        handle_many([number])

    with hosted(location, role):
        broker = Broker(location)
        orders = broker.queue("orders", int, retry=RetryPolicy(max_attempts=1))
        options = {"batch": batch, "batch_per_key": batch} if batch else {}
        orders.consumer(**options)(handle_many if batch else handle)
        orders.put_many([1, 2, 3], ordering_key="customer")
        with broker:
            broker.join(TIMEOUT_S)
            assert (handled, orders.dead.list()) == ([1, 2, 3], [])


@pytest.mark.parametrize("key", [None, "customer"])
@pytest.mark.parametrize("earlier_attempts", [0, 1])
@pytest.mark.parametrize("restarts", [False, True])
def test_message_returns_after_a_delay_with_the_same_attempt(
    location, key, earlier_attempts, restarts
):
    clock = VirtualClock()
    with Broker(location, clock=clock) as broker:
        orders = broker.queue("orders", int)
        orders.put(1, ordering_key=key)
        for _ in range(earlier_attempts):
            orders.get(0).nack(delay=0)
        with pytest.raises(StoreFull), orders.get(0):
            raise StoreFull("full")
        if restarts:
            broker.stop()
            broker.start()
        clock.advance(STORE_RETRY_S - 1)
        assert drain(orders, "default") == []
        clock.advance(1)
        with orders.get(0) as delivery:
            assert delivery.attempt == earlier_attempts + 1
        assert orders.stats().stored == 0


def test_other_broker_that_cannot_be_opened_uses_an_attempt(path, tmp_path, monkeypatch):
    monkeypatch.setattr(roles, "CONNECT_TIMEOUT_S", 0.05)
    broker, other = Broker(path), Broker(tmp_path / "misspelled.db", role="client")
    orders = broker.queue("orders", int, retry=RetryPolicy(max_attempts=1))

    @orders.consumer
    def forward(number: int):
        other.queue("orders").put(number)

    orders.put(1)
    with broker:
        wait_until(orders.dead.list)
        assert orders.dead.list()[0].attempts[-1].error.type.endswith("NoHost")


def caused_by(cause):
    error = RuntimeError()
    error.__cause__ = cause
    return error


def test_only_temporary_failures_of_the_store_are_released(tmp_path):
    full, cycle = StoreFull("full"), RuntimeError()
    cycle.__cause__ = ExceptionGroup("", [cycle])
    for error in (full, caused_by(caused_by(full)), ExceptionGroup("", [full, caused_by(full)])):
        assert release_for(error).delay_s == STORE_RETRY_S
    others = [ValueError(), StoreCorrupt("damaged"), backup._busy(tmp_path), cycle]
    for error in (*others, ExceptionGroup("", [full, ValueError()])):
        assert release_for(error) is None


def test_free_pages_count_as_free_space(path, monkeypatch):
    with Broker(path) as broker:
        monkeypatch.setattr(broker.holder.backend.store, "compact", lambda *_, **__: None)
        monkeypatch.setattr(doctor, "free_bytes", lambda _: 60 * MIB)
        uploads = broker.queue("uploads", bytes)
        for _ in range(25):
            uploads.put(bytes(MIB))
        leave_free(broker, 60 * MIB)
        with pytest.raises(StoreFull):
            uploads.put(b"")
        uploads.purge()
        leave_free(broker, 60 * MIB)
        uploads.put(b"")
        broker.stop()
    assert "new puts are refused" not in command(path, "doctor")


@pytest.mark.parametrize("is_async", [False, True])
def test_failure_of_the_store_in_a_step_never_becomes_final(embedq_sandbox, is_async):
    broker, errors, log = Broker("app.db"), [StoreFull("full") for _ in range(3)], []

    def put():
        if errors:
            raise errors.pop()
        log.append("put")

    def job():
        try:
            step("put", put)
        finally:
            step("tidy", log.append, "tidy")

    async def async_job():
        try:
            await astep("put", put)
        finally:
            await astep("tidy", log.append, "tidy")

    declared = broker.job(async_job if is_async else job, retry=RetryPolicy(max_attempts=1))
    declared.enqueue().result()
    assert log == ["put", "tidy"]


def test_failure_of_the_store_in_a_step_does_not_repeat_at_most_once(embedq_sandbox):
    broker, calls = Broker("app.db"), []

    def put():
        calls.append(None)
        raise StoreFull("full")

    job = broker.job(lambda: step("put", put), name="job", at_most_once=True)
    with pytest.raises(JobFailed, match="StoreFull"):
        job.enqueue().result()
    assert len(calls) == 1


def test_sandbox_ends_a_nested_step_whose_store_keeps_failing(embedq_sandbox, monkeypatch):
    def put():
        calls.append(None)
        assert len(calls) < 10
        raise StoreFull("full")

    calls = []
    monkeypatch.setattr("embedq.jobs.workflows.steps._VIRTUAL_ATTEMPTS", 3)
    job = Broker("app.db").job(lambda: step("outer", lambda: step("inner", put)), name="job")
    with pytest.raises(JobFailed, match="has failed 3 times inside another step"):
        job.enqueue().result()
