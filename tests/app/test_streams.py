"""The supervision of streams, with simulated queries. tests/spark/test_streams.py uses Spark."""

import asyncio
import logging
import threading
from datetime import UTC, datetime
from hashlib import sha256

import pytest
from prometheus_client import CollectorRegistry

from embedq import Broker, InvalidOption, RetryPolicy, StreamNotFound, UsageError
from embedq.broker.dispositions import Nack
from embedq.envelope.lifecycle import Outcome
from embedq.metrics import Collector
from embedq.spark.streams import guard, supervision
from embedq.testing import Sandbox
from tests.polling import wait_until
from tests.streams import InvalidQueryError, Streams, wait_for

QUEUE = "@stream:totals"


@pytest.fixture
def streams(monkeypatch):
    return Streams(monkeypatch)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.system)])
def location(request, path):
    return path if request.param == "sqlite" else request.getfixturevalue("postgres_url")


def fail(error):
    return lambda query: query.stop(error)


def test_one_of_the_processes_runs_a_stream_and_the_other_takes_over(streams, location):
    host, client = Broker(location), Broker(location)
    streams.declare(host)
    streams.declare(client, prepare=lambda _: overlaps.append(len(streams.active)))
    overlaps = []
    with host:
        wait_for(host, state="running")
        with client:
            assert wait_for(client, state="running").starts == 1
            report = host.stop(grace="1h")
            assert report.is_clean
            wait_for(client, state="running", starts=2, failures=0)
            assert overlaps == [1]
    assert streams.active == []
    with Broker(location) as other:
        assert other.streams.status("totals").state == "waiting"


def test_pause_resume_and_restart_from_a_process_without_the_stream(streams, location):
    worker, other = Broker(location), Broker(location)
    streams.declare(worker)
    with other, worker:
        wait_for(other, state="running")
        other.streams.pause("totals")
        wait_for(other, state="paused", worker=None)
        assert streams.active == []
    with worker, other:
        assert wait_for(other, state="paused").starts == 1
        other.streams.resume("totals")
        wait_for(other, state="running", starts=2)
        other.streams.restart("totals")
        wait_for(other, state="running", starts=3, failures=0, last_error=None)
        assert streams.active == streams.queries[-1:]


def test_a_checkpoint_belongs_to_one_of_the_declared_streams(streams, location):
    first, second = Broker(location), Broker(location)
    streams.declare(first, "old", checkpoint="checkpoints/totals")
    streams.declare(second, "new", checkpoint="./checkpoints//totals/")
    with first:
        wait_for(first, "old", state="running")
        with second:
            status = wait_for(first, "new", 10, state="failed")
            assert "its checkpoint belongs to stream 'old'" in status.last_error
            first.streams.pause("old")  # the other stream would take its rows
            wait_for(first, "old", state="paused")
            first.streams.restart("new")
            wait_for(first, "new", state="failed", starts=6)
            assert len(streams.queries) == 1
    with second:  # the function was renamed
        wait_for(second, "new", state="running")
        with first:
            first.streams.resume("old")
            assert "belongs to stream 'new'" in wait_for(first, "old", state="failed").last_error


def test_a_renamed_stream_waits_for_the_query_of_a_dead_worker(streams, path, monkeypatch):
    before, after, waits = Broker(path), Broker(path), []
    streams.declare(before, "old", checkpoint="totals")
    streams.declare(after, "new", checkpoint="totals")
    with monkeypatch.context() as patch, before:
        patch.setattr(guard.QueryGuard, "release", lambda _: False)
        wait_for(before, "old", state="running")
        lock = before.backend.admin.stream_request_run("old").lock
        before.stop()

    def wait_for_run(lock, stopped, _on_delay):
        waits.append((lock, len(streams.queries)))
        return len(waits) > 1 or not stopped.wait()

    monkeypatch.setattr(supervision, "wait_for_run", wait_for_run)
    with after:
        wait_until(lambda: waits, 10)
        after.streams.restart("new")  # the next run must still wait
        wait_for(after, "new", state="running", failures=0, last_error=None)
    assert waits == [(lock, 1)] * 2


def test_a_successor_reports_a_query_that_does_not_stop(streams, broker, monkeypatch):
    unlocked = threading.Event()
    monkeypatch.setattr(guard.QueryGuard, "release", lambda _: unlocked.is_set())
    monkeypatch.setattr(guard, "try_lock", lambda _: unlocked.is_set())
    streams.declare(broker)
    wait_for(broker, state="running")
    guard._lock_path(broker.backend.admin.stream_request_run("totals").lock).touch()
    broker.streams.restart("totals")
    try:
        status = wait_for(broker, timeout=10, state="starting", failures=1)
    finally:
        unlocked.set()
    assert "the previous query has not stopped" in status.last_error
    wait_for(broker, state="running", starts=2)


def test_the_guard_is_armed_before_the_first_report_of_a_query(streams, broker, monkeypatch):
    states = []

    def renew(_guard, _age):
        states.append(broker.streams.status("totals").state)
        return True

    monkeypatch.setattr(guard.QueryGuard, "renew", renew)
    streams.declare(broker)
    assert wait_until(lambda: states)[0] == "starting"  # a report blocks while there is no host


def test_async_variants(streams, broker):
    async def main():
        await broker.streams.apause("totals")
        await asyncio.to_thread(wait_for, broker, state="paused")
        await broker.streams.aresume("totals")
        await asyncio.to_thread(wait_for, broker, state="running")
        await broker.streams.arestart("totals")
        await asyncio.to_thread(wait_for, broker, state="running", starts=3)
        assert await broker.streams.alist() == [await broker.streams.astatus("totals")]

    streams.declare(broker)
    wait_for(broker, state="running")
    asyncio.run(main())


def test_a_failure_that_repeats_without_progress_is_final_until_a_restart(streams, path, caplog):
    broker = Broker(path, redact=["hunter2"])
    streams.declare(broker, prepare=fail(OSError("cannot log in with hunter2")))
    with broker:
        status = wait_for(broker, state="failed")
        assert (status.starts, status.failures) == (3, 3)
        assert status.last_error.startswith("OSError: cannot log in with ")
        assert [each.levelno for each in caplog.records] == [logging.WARNING] * 2 + [logging.ERROR]
        assert "hunter2" not in status.last_error + caplog.text
        broker.streams.restart("totals")
        wait_for(broker, state="failed", starts=6)
    with broker:  # as after a deployment of the fix
        wait_for(broker, state="failed", starts=9)
        assert broker.backend.admin.dead_count(QUEUE) == 0
        wait_until(lambda: broker.backend.admin.queue_stats(QUEUE).stored == 0)


def test_progress_resets_the_failures(streams, broker):
    def prepare(query):
        query.complete_batch(len(streams.queries), 1)
        if len(streams.queries) < 8:
            query.stop(OSError("the sink is down"))

    streams.declare(broker, prepare=prepare)
    status = wait_for(broker, state="running", starts=8, failures=0)
    assert status.last_error == "OSError: the sink is down"


def test_a_stream_waits_for_its_backoff_unless_it_is_restarted(streams, broker):
    policy = RetryPolicy(base="1h", jitter="none")
    streams.declare(broker, prepare=fail(OSError()), retry=policy)
    status = wait_for(broker, state="retrying", starts=1)
    assert (status.retry_at - status.last_error_at).total_seconds() == pytest.approx(3600, abs=60)
    broker.streams.restart("totals")
    wait_for(broker, state="retrying", starts=2, failures=1)


@pytest.mark.parametrize(("retry_on", "starts"), [((), 1), (Exception, 2)])
def test_an_invalid_query_fails_at_once_unless_the_policy_lists_it(
    streams, broker, retry_on, starts
):
    def prepare(_query):
        raise InvalidQueryError("no column 'cent'")

    streams.declare(broker, prepare=prepare, retry=RetryPolicy(2, base=0, retry_on=retry_on))
    status = wait_for(broker, state="failed")
    assert (status.starts, status.last_error) == (starts, "InvalidQueryError: no column 'cent'")


def test_a_function_that_returns_no_query_fails(streams, broker):
    broker.stream(spark=list, name="totals")(lambda _spark: None)
    assert "must be a StreamingQuery, got None" in wait_for(broker, state="failed").last_error


def test_the_error_of_the_session_factory_is_shown(streams, broker):
    streams.declare(broker, spark=lambda: 1 / 0)
    assert wait_for(broker, state="failed").last_error == "ZeroDivisionError: division by zero"


def test_a_query_that_ends_is_finished_until_the_next_start(streams, path):
    broker = Broker(path)
    streams.declare(broker, prepare=lambda query: query.stop())
    for starts in (1, 2):
        with broker:
            wait_for(broker, state="finished", starts=starts)
            broker.streams.resume("totals")
            assert not broker.backend.admin.stream_request_run("totals").is_due(2**60)


def test_a_function_that_waits_for_its_query_can_be_paused(streams, broker):
    streams.declare(broker, prepare=lambda query: query.awaitTermination())
    wait_until(lambda: streams.active)
    broker.streams.pause("totals")
    wait_for(broker, state="paused", failures=0)


def test_a_restart_takes_precedence_over_the_failure_of_the_stopped_run(streams, broker):
    def prepare(_query):
        if len(streams.queries) == 1:
            broker.streams.restart("totals")
            raise InvalidQueryError

    streams.declare(broker, prepare=prepare)
    wait_for(broker, state="running", starts=2, failures=0)


def test_crashes_are_not_counted_and_leave_no_suspect(streams, broker):
    streams.declare(broker)
    for starts in range(1, 8):
        wait_for(broker, state="running", starts=starts, failures=0)
        [lease] = broker.backend.queues[QUEUE].groups[0].leases.values()
        assert (lease.attempt, len(streams.active)) == (1, 1)
        broker.backend.settle([(lease, Nack(outcome=Outcome.CRASHED))])


def test_status_and_metrics_have_the_last_batch_the_rate_and_the_lag(streams, path, clock):
    broker, registry = Broker(path, clock=clock), CollectorRegistry()
    registry.register(Collector(broker))
    clicks = broker.queue("clicks")
    streams.declare(broker)
    with broker:
        assert wait_for(broker, state="running").lag_s is None
        database = sha256(broker.backend.admin.feed_survey("messages").key).hexdigest()[:16]
        offset = {"v": 1, "db": database, "queues": ["clicks"], "seq": clicks.put("read").seq}
        for number, unknown in enumerate([offset | {"feed": "dead"}, offset | {"db": "other"}, 7]):
            streams.active[0].complete_batch(number, 0, unknown)
            assert wait_for(broker, last_batch=number).lag_s is None
        clock.advance(2)
        streams.active[0].complete_batch(3, 10, offset)
        streams.active[0].complete_batch(4, 30, offset)
        status = wait_for(broker, last_batch=4, last_batch_rows=30, rows_per_second=20, lag_s=0)
        assert status.last_batch_at == datetime(2027, 1, 2, 3, 4, 6, tzinfo=UTC)
        broker.streams.pause("totals")
        wait_for(broker, state="paused", rows_per_second=0)
        clicks.put("unread")
        broker.queue("other").put("unrelated")
        clock.advance(7)
        value, labels = registry.get_sample_value, {"stream": "totals"}
        assert value("embedq_stream_lag_seconds", labels) == 7
    registry = CollectorRegistry()
    registry.register(Collector(Broker(path)))  # without a host
    value = registry.get_sample_value
    assert value("embedq_stream_state", labels | {"state": "paused"}) == 1
    assert value("embedq_stream_last_batch", labels) == 4
    assert value("embedq_stream_starts_total", labels) == 1


@pytest.mark.broker(file=True)
def test_a_running_stream_is_no_backlog_and_no_job(streams, broker):
    streams.declare(broker)
    wait_for(broker, state="running")
    broker.join(timeout=0)
    with Broker(broker.settings.path) as client:
        client.join(timeout=0)
    assert (broker.queues, broker.stats().queues, broker.jobs.list()) == ((), (), [])
    assert broker.backend.admin.stored_counts().counts.queues == []
    assert broker.backend.admin.feed_survey("messages").queues == {}  # as for a pattern in Spark


@pytest.mark.parametrize("ends", [True, False])
def test_a_burst_waits_for_the_streams_and_the_jobs_that_they_enqueue(streams, path, ends):
    broker, handled = Broker(path), []
    job = broker.job(lambda: handled.append(1), name="report")

    def prepare(query):
        job.enqueue()
        query.complete_batch(0, 1)
        if ends:
            query.stop()

    streams.declare(broker, prepare=prepare)
    assert broker.run(burst=True).is_clean
    assert (handled, broker.streams.status("totals").last_batch) == ([1], 0)


def test_a_burst_waits_for_the_next_trigger_if_messages_are_unread(streams, path, monkeypatch):
    broker, polls = Broker(path), []
    clicks = broker.queue("clicks")

    def prepare(query):
        database = sha256(broker.backend.admin.feed_survey("messages").key).hexdigest()[:16]
        offset = {"v": 1, "db": database, "queues": ["clicks"], "seq": clicks.put("read").seq}
        query.complete_batch(0, 1, offset)
        polls.append(offset | {"seq": clicks.put("unread").seq})

    def poll():
        if polls:
            polls.append(None)
        if len(polls) == 100:
            streams.active[0].complete_batch(1, 1, polls[0])
        return listed()

    listed = broker.streams.list
    monkeypatch.setattr(broker.streams, "list", poll)
    monkeypatch.setattr("embedq.app.streams._POLL_S", 0.01)
    streams.declare(broker, prepare=prepare)
    broker.run(burst=True)
    assert broker.streams.status("totals").last_batch == 1


def test_a_sandbox_runs_no_stream(streams, path):
    broker = Broker(path)
    streams.declare(broker)
    with Sandbox():
        broker.run()
        broker.join()
        assert (broker.streams.list(), streams.queries) == ([], [])


def test_a_stream_can_be_removed_once_it_is_no_longer_declared(streams, path):
    before, after = Broker(path), Broker(path)
    streams.declare(before)
    with before:
        wait_for(before, state="running")
        with pytest.raises(UsageError, match="a running process declares it"):
            before.streams.remove("totals")
    with after:
        assert after.streams.status("totals").state == "waiting"
        after.streams.remove("totals")
        assert (after.streams.list(), [*after.backend.queues]) == ([], [])
        for method in (after.streams.status, after.streams.pause, after.streams.remove):
            with pytest.raises(StreamNotFound):
                method("totals")


def test_a_redefinition_replaces_the_running_query(streams, broker):
    streams.declare(broker)
    wait_for(broker, state="running")
    streams.declare(broker, prepare=lambda query: query.complete_batch(5, 1))
    wait_for(broker, state="running", starts=2, last_batch=5)
    assert len(streams.active) == 1


@pytest.mark.parametrize(
    ("options", "function", "message"),
    [
        ({}, lambda _: None, "already used"),
        ({"name": "new"}, lambda: None, "function of the session"),
        ({"name": ""}, lambda _: None, "name must be"),
        ({"name": "a\nb"}, lambda _: None, "name must be"),
        ({"name": "new", "retry": 3}, lambda _: None, "a RetryPolicy"),
        ({"name": "new", "retry": RetryPolicy(max_age=1)}, lambda _: None, "without max_age"),
    ],
)
def test_invalid_declarations(streams, options, function, message):
    broker = Broker(":memory:")
    streams.declare(broker)
    with pytest.raises(InvalidOption, match=message):
        broker.stream(**{"spark": list, "name": "totals", **options})(function)
