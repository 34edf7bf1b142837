"""Handles of calls in an outbox, `join`, and the sandbox."""

import asyncio
import sys
import textwrap
from contextlib import closing
from contextvars import ContextVar, copy_context
from unittest.mock import call

import pytest

import embedq
import embedq.web
from embedq import (
    Broker,
    InvalidOption,
    JobCancelled,
    JobFailed,
    JobNotFound,
    QueueFull,
    RetryPolicy,
)
from embedq.outbox.registry import Outboxes
from embedq.outbox.table import Table
from embedq.testing import Sandbox
from tests.cli.conftest import Command
from tests.outbox.marks import only_sqlite
from tests.outbox.relays import outbox_of, relay, release, stored_keys
from tests.outbox.transactions import enqueue
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, run
from tests.web.harness import TOKEN, Client


@pytest.mark.parametrize("row_format", [b"\1", b"\2"], ids=["current", "stored by 0.10.0"])
def test_debounced_calls_keep_the_newest_arguments_and_their_context(
    brokers, database, monkeypatch, row_format
):
    broker, tenant = brokers(), ContextVar("tenant")
    broker.propagate(tenant)
    job = broker.job(lambda n: [n, tenant.get()], name="job")

    def debounced(n, delay):
        tenant.set(f"tenant {n}")
        return enqueue(database, job, n, unique_key="doc", debounce=delay)

    with monkeypatch.context() as patch:
        patch.setattr("embedq.outbox.rows._FORMAT", row_format)
        handles = [copy_context().run(debounced, n, "1h") for n in range(3)]
    stored = database.execute("SELECT message FROM embedq_outbox")
    assert {bytes(message)[:1] for (message,) in stored} == {row_format}
    with broker:
        wait_until(lambda: [each.args for each in broker.jobs.list()] == [[2]])
        handles.append(copy_context().run(debounced, 3, 0))
        assert [each.result(TIMEOUT_S) for each in handles] == [[3, "tenant 3"]] * 4


@pytest.mark.slow
def test_every_status_has_the_id_of_the_handle(brokers, database):
    broker, failed, running = brokers(), [], []
    other = broker.job(lambda: embedq.current_job().original_id, name="other")

    @broker.job(name="job")
    def job():
        running.append(embedq.current_job().original_id)
        if len(running) < 3:
            raise embedq.Reject("no")
        return other.using(headers=embedq.current_job().headers).enqueue().id

    job.on_failure(broker.job(lambda status: failed.append(status), name="handler"))  # noqa: PLW0108
    handle = enqueue(database, job)
    statuses = [handle.status()]
    with broker:
        for count in (1, 2):
            wait_until(lambda: len(failed) == count)  # noqa: B023
            broker.jobs.redrive([handle.id])
        copy = broker.get_job(handle.result(TIMEOUT_S))
        assert copy.result(TIMEOUT_S) == copy.status().original_id == copy.id
        statuses += [*failed, handle.status(), *broker.jobs.list(name="job")]
    assert [each.original_id for each in statuses] + running == [handle.id] * 8


def test_prepared_calls_keep_their_contexts(brokers, database):
    broker, tenant = brokers(), ContextVar("tenant")
    broker.propagate(tenant)
    job = broker.job(lambda: tenant.get(None), name="job")

    def send():
        calls = [tenant.set(name) and job.call() for name in ("a", None, "b")]
        with database.transaction() as connection:
            return broker.jobs.enqueue_many(calls, transaction=connection)

    handles = copy_context().run(send)
    with broker:
        assert [each.result(TIMEOUT_S) for each in handles] == ["a", None, "b"]


def test_relayed_row_does_not_replace_a_newer_direct_call(brokers, database):
    broker = brokers()
    job = broker.job(lambda n: n, name="job").using(unique_key="doc", debounce="1h")
    enqueue(database, job, 1)
    job.enqueue(2)
    with broker:
        wait_until(lambda: sorted(each.args for each in broker.jobs.list()) == [[1], [2]])
        assert job.enqueue(3).duplicate
        assert sorted(each.args for each in broker.jobs.list()) == [[2], [3]]


@pytest.mark.parametrize("is_async", [False, True])
def test_watch_follows_a_call_from_the_outbox_to_its_result(brokers, database, is_async):
    broker = brokers()
    handle = enqueue(database, broker.job(lambda n: 2 * n, name="double"), 21)

    def watch(timeout):
        async def collect():
            return [each async for each in handle.awatch(timeout)]

        return asyncio.run(collect()) if is_async else list(handle.watch(timeout))

    with pytest.raises(TimeoutError, match="still in the outbox"):
        watch(0.02)
    begun = handle.watch(TIMEOUT_S)
    assert (first := next(begun)).state == "queued"
    assert first.id == handle.id
    with broker:
        assert watch(TIMEOUT_S)[-1].result == 42
        assert [each.result for each in begun] == [42]


def test_handle_from_the_enqueue_to_the_result(brokers, database, path):
    broker = brokers()
    double = broker.job(lambda n: 2 * n, name="double")
    with closing(database.connect()) as connection:
        rolled_back = double.using(transaction=connection).enqueue(1)
        connection.rollback()
        handle = double.using(transaction=connection, priority=4).enqueue(21)
        for method in (handle.status, handle.result, handle.cancel, rolled_back.status):
            with pytest.raises(JobNotFound, match="still open or was rolled back"):
                method()
        connection.commit()
    status = broker.get_job(handle.id).status()
    assert (status.id, status.state, status.args, status.priority) == (
        handle.id,
        "queued",
        [21],
        4,
    )
    assert enqueue(database, double, 1, delay="1h").status().state == "delayed"
    with pytest.raises(TimeoutError, match="still in the outbox"):
        handle.result(0.02)
    with pytest.raises(JobNotFound, match="start a broker that declares the outbox"):
        Broker(path).get_job(handle.id).status()
    with pytest.raises(TimeoutError):
        asyncio.run(handle.aresult(0.02))
    with broker:
        assert handle.result(TIMEOUT_S) == 42
        assert handle.status().headers["outbox-id"] == handle.id
    assert handle.status().result == 42  # the broker is stopped
    with Broker(path) as without_outbox:
        assert without_outbox.get_job(handle.id).result(0) == 42


@only_sqlite
def test_status_while_the_row_is_being_relayed(brokers, database, monkeypatch):
    broker, find = brokers(), Table.find
    handle = enqueue(database, broker.job(lambda: 1, name="job"))
    monkeypatch.setattr(Table, "find", lambda *args: (relay(broker), find(*args))[1])
    assert handle.status().state == "queued"


@pytest.mark.parametrize("overtaken", [False, True])
def test_cancel_of_a_pending_call(brokers, database, monkeypatch, overtaken):
    broker, find, calls = brokers(), Table.find, []
    handle = enqueue(database, broker.job(lambda n: calls.extend([n]), name="job"), 1)

    def find_and_be_overtaken(*args):
        row = find(*args)
        relay(broker)
        release(broker, 0)
        return row

    if overtaken:
        monkeypatch.setattr(Table, "find", find_and_be_overtaken)
    assert handle.cancel()
    with broker:
        broker.join(TIMEOUT_S)
        with pytest.raises(JobCancelled):
            handle.result(0)
        assert [(each.state, each.args) for each in broker.jobs.list()] == [("cancelled", [1])]
    assert (calls, database.rows()) == ([], 0)


@only_sqlite
def test_run_now_relays_a_pending_call(brokers, database):
    broker = brokers()
    job = broker.job(lambda: 1, name="job")
    broker.queue("job", max_length=1)
    first, second = (enqueue(database, job, delay="1h") for _ in range(2))
    assert first.run_now()
    assert first.status().state == "queued"
    with pytest.raises(QueueFull):
        second.run_now()


@pytest.mark.slow
@only_sqlite
def test_id_of_a_relayed_call_works_in_searches_actions_commands_and_pages(
    brokers, database, path
):
    broker = brokers()
    job = broker.job(lambda: 1, name="job")
    first, second = (enqueue(database, job, delay="1h") for _ in range(2))
    relay(broker)
    stored = first.status().id
    assert [each.id for each in broker.jobs.list(search=first.id)] == [stored]
    assert broker.jobs.run_now([first.id]) == [first.id]
    assert stored in Client(embedq.web.app(broker, token=TOKEN)).page("/search", q=first.id)
    broker.stop()
    run = Command(path)
    assert run.json("jobs", "show", first.id)["id"] == stored
    assert run.json("jobs", "run-now", second.id)["changed"] == [second.id]
    assert run.json("jobs", "cancel", second.id)["state"] == "cancelled"


@only_sqlite
def test_actions_on_a_selection_include_pending_calls(brokers, database):
    broker = brokers()
    job = broker.job(lambda: 1, name="job")
    stored = job.using(delay="1h").enqueue().id
    first, second = (enqueue(database, job, delay="1h").id for _ in range(2))
    with pytest.raises(JobNotFound):
        broker.jobs.cancel([second, "nonsense"])
    assert broker.jobs.redrive([first, stored]) == []
    assert broker.jobs.cancel(iter([stored, second, second])) == [stored, second]
    assert broker.jobs.run_now([first, second]) == [first]
    assert [broker.jobs.status(id).state for id in (first, second)] == ["queued", "cancelled"]


@pytest.mark.slow
@only_sqlite
def test_dashboard_cancels_by_the_id_of_a_handle_and_explains_a_pending_one(brokers, database):
    broker = brokers()
    handle = enqueue(database, broker.job(lambda: 1, name="job"))
    broker.wait_until_served()
    client = Client(embedq.web.app(broker, token=TOKEN))
    page = client.get(f"/job?id={handle.id}")
    assert (page.status_code, "outbox" in page.text) == (404, True)
    relay(broker)
    client.post("/job/cancel", id=handle.id)
    assert handle.status().state == "cancelled"


@only_sqlite
def test_call_whose_unique_key_is_held_resolves_to_the_holder(brokers, database):
    broker = brokers()
    echo = broker.job(lambda n: n, name="echo")
    handles = [echo.using(unique_key="a").enqueue(1)]
    for number, key in ((2, "a"), (3, "b"), (4, "b")):
        handles.append(enqueue(database, echo, number, unique_key=key))
    assert enqueue(database, echo, 5, unique_key="a").cancel()  # does not cancel the holder
    relay(broker)
    with broker:
        assert [each.result(TIMEOUT_S) for each in handles] == [1, 1, 3, 3]


@only_sqlite
@pytest.mark.parametrize("released_first", [False, True])
def test_id_resolves_as_long_as_the_job_exists(brokers, database, clock, released_first):
    broker, results = brokers(clock=clock), [5]
    retry = RetryPolicy(max_attempts=1)
    job = broker.job(lambda: results[1], name="job", retry=retry, result_ttl="30d")
    handle = enqueue(database, job)
    with broker:
        with pytest.raises(JobFailed):
            handle.result(TIMEOUT_S)
        results.append(6)
        broker.queue("job").dead.redrive(all=True)
        assert handle.result(TIMEOUT_S) == 6
        wait_until(lambda: database.rows() == 0)
    broker = brokers(clock=clock)  # without a relay
    clock.advance(20 * 86_400)  # the message id from before the redrive has expired
    if released_first:
        release(broker)
    broker.backend.maintenance.run_once()
    assert broker.get_job(handle.id).result(0) == 6
    clock.advance(20 * 86_400)
    broker.backend.maintenance.run_once()
    with pytest.raises(JobNotFound):
        broker.get_job(handle.id)
    if not released_first:
        assert stored_keys(broker) == 1
        release(broker)
    wait_until(lambda: stored_keys(broker) == 0)


@only_sqlite
@pytest.mark.parametrize("method", ["purge", "delete"])
def test_key_of_a_removed_job_is_deleted(brokers, database, clock, method):
    broker = brokers(clock=clock)
    enqueue(database, broker.job(lambda: 1, name="job"))
    relay(broker)
    release(broker, 0)
    getattr(broker.queue("job"), method)()
    clock.advance(120)
    broker.backend.maintenance.run_once()
    wait_until(lambda: stored_keys(broker) == 0)


@pytest.mark.parametrize("how", ["join", "ajoin", "burst"])
def test_join_waits_for_rows_that_handlers_commit(brokers, database, how):
    broker, seen = brokers(), []

    @broker.job(name="countdown")
    def countdown(n):
        seen.append(n)
        if n:
            enqueue(database, countdown, n - 1)

    enqueue(database, countdown, 3)
    if how == "burst":
        broker.run(burst=True)
    else:
        with broker:
            broker.join(TIMEOUT_S) if how == "join" else asyncio.run(broker.ajoin(TIMEOUT_S))
    assert seen == [3, 2, 1, 0]


@only_sqlite
def test_join_notices_a_row_that_moves_between_its_checks(brokers, database, monkeypatch):
    broker, pending = brokers(), Outboxes.pending_queues
    enqueue(database, broker.job(lambda: 1, name="job"))
    monkeypatch.setattr(Outboxes, "pending_queues", lambda o: (relay(broker), pending(o))[1])
    with pytest.raises(TimeoutError):
        broker.queue("job").join(0.05)


@only_sqlite
def test_join_counts_only_the_rows_of_its_unpaused_queues(brokers, database):
    broker = brokers()
    queue = broker.queue("q")
    with database.transaction() as connection:
        queue.put(b"x", transaction=connection)
    with pytest.raises(TimeoutError, match="rows in the outbox"):
        queue.join(0.05)
    broker.queue("other").join(0)
    queue.pause()
    queue.join(0)


@only_sqlite
def test_workflow_from_the_outbox(brokers, database):
    broker = brokers()
    double = broker.job(lambda n: 2 * n, name="double")

    @broker.job(name="parent")
    def parent():
        with database.transaction() as connection, pytest.raises(InvalidOption):
            embedq.gather("refused", [double.using(transaction=connection).call(1)])
        number = embedq.wait_for("number", int)
        embedq.gather("direct", [double.using(transaction=False).call(1)], timeout=TIMEOUT_S)
        return embedq.gather("children", [double.call(number)])

    handle = enqueue(database, parent)
    assert handle.signal("number", 21)  # before any relay runs
    with broker:
        assert handle.result(TIMEOUT_S) == [42]


@only_sqlite
def test_sandbox(brokers, database):
    broker = brokers()
    double = broker.job(lambda n: 2 * n, name="double")
    chain = broker.job(lambda n: enqueue(database, double, n).id, name="chain")
    for _ in range(2):
        with Sandbox() as sandbox:
            with database.transaction() as connection:
                double.using(transaction=connection).enqueue(0)
                assert sandbox.calls(double) == []
                connection.rollback()
            delayed = enqueue(database, double, 1, delay="1h")
            assert sandbox.calls(double) == [call(1)]
            child = enqueue(database, chain, 2)
            broker.join()
            assert broker.get_job(child.result(0)).status().result == 4
            assert sandbox.advance("59m") == []
            assert len(sandbox.advance("1m")) == 1
            assert delayed.result(0) == 2
            assert asyncio.run(enqueue(database, double, 3).aresult()) == 6
            assert outbox_of(broker).status().pending == 0
            enqueue(database, double, 4)  # must not run in the next test


@pytest.mark.slow
def test_job_in_a_worker_process_enqueues_in_its_transaction(database, path, tmp_path):
    source = f"""
        import embedq
        from tests.outbox.databases import Database

        database = Database({database.url!r})
        broker = embedq.Broker({str(path)!r})
        outbox = broker.outbox(database.connect)

        @broker.job(name="child")
        def child(n):
            return 2 * n

        @broker.job(name="parent", pool="process", concurrency=1)
        def parent(n):
            with database.transaction() as connection:
                handle = child.using(transaction=connection).enqueue(n)
            return handle.result({TIMEOUT_S})

        if __name__ == "__main__":
            outbox.create_table()
            with broker:
                print(parent.enqueue(21).result({TIMEOUT_S}))
    """
    (tmp_path / "shop.py").write_text(textwrap.dedent(source))
    done = run([sys.executable, tmp_path / "shop.py"], capture_output=True, text=True)
    assert done.stdout == "42\n", done.stderr


def test_call_that_another_broker_has_received_is_explained(brokers, database, tmp_path):
    first, second = brokers(), brokers(tmp_path / "second.db")
    outbox_of(first).attach()
    handle = enqueue(database, second.job(lambda: 1, name="job"))
    relay(first)
    for method in (
        handle.status,
        handle.result,
        handle.cancel,
        handle.run_now,
        lambda: asyncio.run(handle.aresult()),
        lambda: second.jobs.cancel([handle.id]),
    ):
        with pytest.raises(JobNotFound, match=r"(?s)another embedq database.*q\.db.*tcp://"):
            method()
    assert first.get_job(handle.id).status().state == "queued"
