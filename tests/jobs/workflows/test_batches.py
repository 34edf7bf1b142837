"""`Jobs.enqueue_batch`: one handle for many calls."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import date
from functools import partial
from types import SimpleNamespace

import pytest

import embedq.web
from embedq import (
    Broker,
    InvalidOption,
    InvalidPayload,
    JobCancelled,
    JobFailed,
    JobNotFound,
    LimitExceeded,
    QueueFull,
    RetryPolicy,
    sleep,
    step,
)
from embedq.broker.jobs import batch_runs
from embedq.broker.maintenance import maintenance
from embedq.errors import StoreBusy
from embedq.jobs.status import ChildCounts
from embedq.names import BATCH_QUEUE
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client, text_of


@dataclass
class Page:
    number: int


def declare(broker):
    runs = []
    broken = set()

    @broker.job(name="load", queue="pages", retry=RetryPolicy(1), result_ttl="1h")
    def load(number: int) -> Page:
        runs.append(number)
        if number in broken:
            raise KeyError(number)
        return Page(number)

    @broker.job(name="day", queue="days", result_ttl="1m")
    def day(number: int) -> date:
        return date(2027, 1, number)

    return SimpleNamespace(load=load, day=day, runs=runs, broken=broken)


@pytest.fixture
def jobs(app, box):
    return declare(app)


@pytest.mark.usefixtures("sandbox_storage")
def test_results_have_the_order_and_types_of_the_calls(app, jobs):
    batch = app.jobs.enqueue_batch([jobs.load.call(1), jobs.day.call(2), jobs.load.call(3)])
    status = batch.status()
    assert (status.state, status.children) == ("suspended", ChildCounts(3, 0, 0))
    assert (status.name, status.kwargs) == ("embedq.batch", {"calls": {"load": 2, "day": 1}})
    assert [each.parent_id for each in app.jobs.list()] == [None, *[batch.id] * 3]
    assert app.get_job(batch.id).result() == [Page(1), date(2027, 1, 2), Page(3)]
    assert batch.status().children == ChildCounts(3, 3, 0)
    assert not batch.redrive()


@pytest.mark.usefixtures("sandbox_storage")
def test_batch_without_calls_has_succeeded(app, jobs):
    batch = app.jobs.enqueue_batch([])
    assert (batch.status().state, batch.result(0)) == ("succeeded", [])


@pytest.mark.usefixtures("sandbox_storage")
def test_redrive_repeats_only_the_failed_calls(app, jobs):
    jobs.broken.update({0, 2})
    batch = app.jobs.enqueue_batch(jobs.load.call(n) for n in range(4))
    for failed, key in ((2, 0), (1, 2)):
        with pytest.raises(JobFailed, match=f"(?s){failed} of 4 calls.*KeyError: {key}"):
            batch.result()
        status = batch.status()
        assert status.children == ChildCounts(4, 4 - failed, failed)
        assert 'File "' not in status.error.message
        assert "raise KeyError" in status.error.traceback
        jobs.broken.remove(key)
        assert batch.redrive()
    assert batch.result() == [Page(n) for n in range(4)]
    assert sorted(jobs.runs) == [0, 0, 1, 2, 2, 2, 3]


def test_redriven_call_counts_when_the_batch_is_redriven(app, box, jobs):
    jobs.broken.add(0)
    batch = app.jobs.enqueue_batch([jobs.load.call(0)])
    box.run_until_idle()
    jobs.broken.clear()
    (call,) = app.jobs.list(parent=batch.id)
    assert app.get_job(call.id).redrive()
    box.run_until_idle()
    assert batch.redrive()
    assert (batch.result(), jobs.runs) == ([Page(0)], [0, 0])


@pytest.mark.usefixtures("sandbox_storage")
def test_cancelled_call_fails_the_batch_also_after_a_redrive(app, jobs):
    batch = app.jobs.enqueue_batch([jobs.load.call(0), jobs.load.call(1)])
    app.jobs.cancel([app.jobs.list(parent=batch.id)[0].id])
    for _ in range(2):
        with pytest.raises(JobFailed, match="was cancelled"):
            batch.result()
        assert batch.status().children == ChildCounts(2, 1, 1)
        assert batch.redrive()
    assert jobs.runs == [0]


@pytest.mark.parametrize("cleanup", [False, True])
@pytest.mark.usefixtures("sandbox_storage")
def test_cancel_reaches_the_unfinished_calls(app, box, jobs, cleanup):
    compensated = []

    @app.job
    def wait():
        try:
            sleep("night", "1d")
        except JobCancelled:
            compensated.append(True)
            raise

    late = jobs.load.using(delay="1d")
    batch = app.jobs.enqueue_batch([jobs.load.call(0), late.call(1), wait.call()])
    box.advance("1s")
    assert batch.cancel(cleanup=cleanup)
    with pytest.raises(JobCancelled):
        batch.result()
    box.run_until_idle()
    states = [each.state for each in app.jobs.list(parent=batch.id)]
    assert (states, bool(compensated)) == (["cancelled", "cancelled", "succeeded"], cleanup)


@pytest.mark.parametrize("option", ["unique_key", "dedup_key"])
def test_call_with_a_held_key_gets_the_result_of_the_holder(app, jobs, option):
    keyed = jobs.load.using(**{option: "key"})
    holder = keyed.enqueue(7)
    assert app.jobs.enqueue_batch([keyed.call(1)]).cancel()
    assert holder.status().state == "queued"
    batch = app.jobs.enqueue_batch([keyed.call(1), jobs.load.call(2), keyed.call(3)])
    assert batch.result() == [Page(7), Page(2), Page(7)]


def test_full_queue_refuses_all_calls(app, jobs):
    app.queue("days", max_length=1)
    jobs.day.enqueue(1)
    with pytest.raises(QueueFull):
        app.jobs.enqueue_batch([jobs.load.call(1), jobs.day.call(2)])
    assert len(app.jobs.list()) == 1


def test_results_last_for_the_longest_ttl(app, box, jobs):
    batch = app.jobs.enqueue_batch([jobs.day.call(1), jobs.load.call(2)])
    box.advance("30m")
    assert app.jobs.list(name="day") == []
    assert batch.result() == [date(2027, 1, 1), Page(2)]
    box.advance("31m")
    with pytest.raises(JobNotFound):
        batch.result()


def test_unreadable_result_does_not_quote_a_secret(app, box):
    @app.job(name="echo")
    def echo(password: str) -> date:
        return password

    with pytest.raises(InvalidPayload, match="index 0") as caught:
        app.jobs.enqueue_batch([echo.call("hunter2")]).result()
    assert "hunter2" not in str(caught.value)


def test_invalid_calls_store_nothing(app, box):
    jobs = declare(app)
    debounced = jobs.load.using(unique_key="key", debounce="1s")
    for calls in ([debounced.call(1)], [1], None):
        with pytest.raises(InvalidOption, match="enqueue_batch"):
            app.jobs.enqueue_batch(calls)
    with pytest.raises(LimitExceeded, match="enqueue_batch"):
        app.jobs.enqueue_batch([jobs.load.call(1)] * 10_001)
    assert app.jobs.list() == []


def test_transaction_is_refused(app, box, tmp_path):
    jobs = declare(app)
    connect = partial(sqlite3.connect, tmp_path / "shop.db")
    app.outbox(connect)
    with closing(connect()) as connection, pytest.raises(InvalidOption, match="transaction"):
        app.jobs.enqueue_batch([jobs.load.using(transaction=connection).call(1)])
    assert app.jobs.enqueue_batch([jobs.load.using(transaction=False).call(1)]).result()


def test_step_stores_one_batch_despite_a_retry(app, jobs):
    ids = []

    @app.job(retry=RetryPolicy(2))
    def start():
        ids.append(step("batch", lambda: app.jobs.enqueue_batch([jobs.load.call(1)]).id))
        if len(ids) == 1:
            raise ConnectionError

    start.enqueue().result()
    assert (app.get_job(ids[1]).result(), jobs.runs) == ([Page(1)], [1])


def test_failed_write_of_the_host_is_repeated(app, box, jobs, monkeypatch):
    def fail(*_):
        raise StoreBusy("busy")

    batch = app.jobs.enqueue_batch([jobs.load.call(1)])
    with monkeypatch.context() as patch:
        patch.setattr(batch_runs, "_run", fail)
        with pytest.raises(StoreBusy):
            box.run_until_idle()
    assert batch.result(0) == [Page(1)]


def test_other_message_in_the_queue_is_rejected(app, box, jobs):
    app.jobs.enqueue_batch([])
    app.queue(BATCH_QUEUE).put("text")
    box.run_until_idle()
    assert [each.reason for each in app.queue(BATCH_QUEUE).dead.list()] == ["rejected"]


@pytest.mark.slow
def test_client_enqueues_and_the_next_host_finishes(location):
    with Broker(location, role="host", durability="normal") as host:
        host.wait_until_served()
        with idle_broker(location, role="client") as client:
            jobs = declare(client)
            calls = [jobs.load.call(1), jobs.day.call(2)]
            batch_id = asyncio.run(client.jobs.aenqueue_batch(calls)).id
    worker = Broker(location, durability="normal")
    declare(worker)
    with worker:
        worker.join(TIMEOUT_S)
        assert worker.jobs.status(batch_id).state == "succeeded"
        worker.wait_until_served()
        with idle_broker(location, role="client") as reader:
            assert reader.get_job(batch_id).result(0) == [{"number": 1}, date(2027, 1, 2)]
    assert worker.get_job(batch_id).result(0) == [Page(1), date(2027, 1, 2)]


@contextmanager
def idle_broker(location, **options):
    """Yield a broker whose consumers do not run."""
    broker = Broker(location, durability="normal", **options)
    try:
        yield broker
    finally:
        broker.stop()


@pytest.mark.slow
def test_ten_thousand_calls(path):
    broker = Broker(path, durability="normal")
    jobs = declare(broker)
    with broker:
        batch = broker.jobs.enqueue_batch(jobs.load.call(n) for n in range(10_000))
        assert batch.result(10 * TIMEOUT_S) == [Page(n) for n in range(10_000)]
        assert {each.name: each.count for each in broker.jobs.stats()}["embedq.batch"] == 1


@pytest.mark.slow
def test_commands_and_pages_do_not_ask_for_a_worker(path):
    broker = Broker(path, durability="normal")
    jobs = declare(broker)
    run = Command(path)
    with broker:
        batch = broker.jobs.enqueue_batch([jobs.load.using(delay="1d").call(1)])
        broker.join(TIMEOUT_S)
        broker.wait_until_served()
        assert "'load'" in batch.why_waiting()
        assert "embedq.batch" in run.ok("jobs", "list")
        assert batch.id in run.ok("jobs", "show", batch.id)
        assert BATCH_QUEUE not in run.ok("doctor")
        client = Client(embedq.web.app(broker, token=TOKEN))
        assert "List children" in text_of(client.page(f"/job?id={batch.id}"))
        assert "No consumer" not in text_of(client.page(f"/queue?name={BATCH_QUEUE}"))
    assert BATCH_QUEUE not in run.ok("doctor")


@pytest.mark.slow
def test_waiting_batch_continues_after_export_and_import(path, tmp_path):
    source = Broker(path, durability="normal")
    jobs = declare(source)
    with source:
        batch = source.jobs.enqueue_batch([jobs.day.call(1), jobs.load.using(delay="1d").call(2)])
        wait_until(lambda: batch.status().children.succeeded)
    file = tmp_path / "export.jsonl"
    file.write_text(Command(path).ok("export"))
    Command(tmp_path / "new.db").ok("import", str(file))
    target = Broker(tmp_path / "new.db", durability="normal")
    declare(target)
    with target:
        (imported,) = target.jobs.list(name="embedq.batch")
        target.jobs.run_now([each.id for each in target.jobs.list(name="load")])
        assert target.get_job(imported.id).result(TIMEOUT_S) == [date(2027, 1, 1), Page(2)]


@pytest.mark.slow
def test_resumption_wakes_the_maintenance_thread(path, monkeypatch):
    monkeypatch.setattr(maintenance, "INTERVAL_S", 3600)
    broker = Broker(path, durability="normal")
    jobs = declare(broker)

    def run(number):
        batch = broker.jobs.enqueue_batch([jobs.load.call(number), jobs.day.call(1)])
        return batch.result(TIMEOUT_S)[0]

    with broker, ThreadPoolExecutor(4) as pool:
        assert list(pool.map(run, range(40))) == [Page(n) for n in range(40)]
