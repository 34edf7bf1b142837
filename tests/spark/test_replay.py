"""The replay pipeline."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.errors import InvalidOption, MessagesGone, NotRetained, QueueNotFound
from embedq.message import ErrorInfo
from embedq.spark.pipelines import replaying
from embedq.support.fingerprints import fingerprint
from tests.polling import wait_until

FRAME = 'File "/srv/app.py", line 7, in ship\n'
BODIES = [b"acked", b"\xff\x00\xfe", b"failed once", b"", "dead ü".encode(), b"waits"]

pytestmark = pytest.mark.broker(file=True)


@pytest.fixture
def path(tmp_path):
    """Six retained messages: acked, acked, failed, delayed, dead and ready."""
    path = tmp_path / "q.db"
    with Broker(path) as broker:
        queue = broker.queue("orders", bytes, retain="1d", max_attempts=5)
        broker.queue("unretained", bytes)
        queue.put_many(BODIES[:2])
        queue.put(BODIES[2], headers={"trace": "t1", "replayed-from": "elsewhere/1"})
        queue.put(BODIES[3], priority=7, delay="1h", headers={"a": "ä"})
        queue.put(BODIES[4], ordering_key="k", headers={"b": ""})
    with open_engine(path, maintenance=False) as engine:
        state = engine.existing_queue("orders")
        group = engine.group(state)
        acked, raw, failed, dying = engine.claim(group, 4)
        engine.ack(acked, raw)
        engine.fail(failed, ErrorInfo("OSError", "later", FRAME))
        engine.reject(dying, "no", ErrorInfo("ValueError", "order 4", FRAME))
        engine.put(state, BODIES[5])
    return path


def target(broker, name="again"):
    return broker.queue(name, bytes).spark_options()


def copies(broker, name="again"):
    return broker.queue(name, bytes).peek(100)


def test_copies_match_the_originals_and_a_rerun_adds_only_new_messages(spark, broker, monkeypatch):
    orders = broker.queue("orders", bytes)
    progress = []
    monkeypatch.setattr(replaying, "BATCH_ROWS", 4)
    done = replaying.replay(
        spark,
        orders.spark_options(),
        target(broker),
        progress=lambda *counts: progress.append(counts),
    )
    assert (done.found, done.put, done.batches, done.gone) == (6, 6, 2, 0)
    assert progress == [(4, 4 + 2), (6, 6)]
    origins = orders.peek(100)
    for origin, copy in zip(origins, copies(broker), strict=True):
        assert (copy.body, copy.kind, copy.priority, copy.ordering_key) == (
            origin.body,
            origin.kind,
            origin.priority,
            origin.ordering_key,
        )
        headers = {**(origin.headers or {}), "replayed-from": f"orders/{origin.id}"}
        assert copy.headers == headers
    # The original is delayed by an hour, its copy is not.
    assert broker.queue("again", bytes).get(0).body == BODIES[3]

    orders.put(b"new")
    again = replaying.replay(spark, orders.spark_options(), target(broker))
    assert (again.found, again.put, again.name) == (7, 1, done.name)
    assert [copy.body for copy in copies(broker)] == [*BODIES, b"new"]


def test_filters(spark, broker):
    orders = broker.queue("orders", bytes)
    given = orders.spark_options()

    def replayed(**choice):
        name = f"to-{len(list(broker.queues))}"
        done = replaying.replay(spark, given, target(broker, name), **choice)
        found = [copy.body for copy in copies(broker, name)]
        assert len(found) == done.put
        return found

    assert replayed(outcomes=["failed"]) == [b"failed once"]
    ship = fingerprint("ValueError", "order 4", FRAME)
    assert replayed(fingerprints=[ship]) == [BODIES[4]]
    now = datetime.now(UTC)
    assert replayed(since=now - timedelta(hours=1), until=now + timedelta(hours=1)) == BODIES
    assert replayed(until=timedelta(hours=1)) == []


def test_repeated_replay_copies_failures_that_were_too_recent(spark, broker, monkeypatch):
    queue = broker.queue("failing", bytes)
    for body in (b"1", b"2", b"3"):
        queue.put(body)
        stored_at = time.time()
        wait_until(lambda at=stored_at: time.time() > at + 0.002)  # distinct put times
    second = queue.peek()[1].put_at_ms / 1000
    for delivery in reversed(queue.get_many(3, 0)):
        delivery.reject()

    def replay(hours, **options):
        clock = SimpleNamespace(time=lambda: second + hours * 3600)
        options |= {"dead": True, "until": timedelta(hours=1), "clock": clock}
        return replaying.replay(spark, queue, target(broker), **options).put

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(replaying, "BATCH_ROWS", 1)
    assert replay(1) == 1
    with pytest.raises(KeyboardInterrupt):
        replay(2, progress=interrupt)
    queue.put(b"4")
    queue.get(0).reject()
    assert (replay(2), replay(3)) == (2, 0)
    assert [copy.body for copy in copies(broker)] == [b"1", b"2", b"3", b"4"]


def test_interrupted_replay_resumes(spark, broker, monkeypatch):
    monkeypatch.setattr(replaying, "BATCH_ROWS", 4)
    given = broker.queue("orders").spark_options()

    def interrupt(done, _):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        replaying.replay(spark, given, target(broker), progress=interrupt)
    assert len(copies(broker)) == 4
    again = replaying.replay(spark, given, target(broker))
    assert (again.found, again.put) == (6, 2)
    assert [copy.body for copy in copies(broker)] == BODIES


@pytest.mark.long
def test_replay_from_an_archive_and_into_the_source_queue(spark, broker, tmp_path):
    from embedq.spark.pipelines import archive

    orders = broker.queue("orders", bytes)
    folder = tmp_path / "archive"
    for feed in ("messages", "history"):
        archive(spark, orders.spark_options(include=feed, startingOffsets="earliest"), folder)
    with pytest.raises(InvalidOption, match="same_queue"):
        replaying.replay(spark, folder, orders.spark_options())
    done = replaying.replay(spark, folder, target(broker), outcomes=["failed"])
    assert [copy.body for copy in copies(broker)] == [b"failed once"]
    with pytest.raises(InvalidOption, match="include=dead"):
        replaying.replay(spark, folder, target(broker), dead=True)
    assert done.gone == 0

    def into_itself(**more):
        given = orders.spark_options()
        return replaying.replay(spark, given, given, same_queue=True, **more).put

    # One original already has the header, so it counts as a copy. Copies are not copied again.
    assert into_itself(name="twice") == 5
    assert into_itself(name="twice") == 0


def test_invalid_arguments_put_nothing(spark, broker, tmp_path):
    given = broker.queue("orders").spark_options()
    unretained = broker.queue("unretained").spark_options()
    for source, to, choice, error, text in (
        (given, given, {}, InvalidOption, "same_queue"),
        (given, {**given, "queue": "nobody"}, {}, QueueNotFound, "nobody"),
        ({**given, "subscribe": "nobody"}, unretained, {}, QueueNotFound, "nobody"),
        (unretained, given, {}, NotRetained, "unretained"),
        (unretained, given, {"outcomes": ["failed"]}, NotRetained, "unretained"),
        (given, unretained, {"outcomes": ["lost"]}, InvalidOption, "'lost'"),
        (given, unretained, {"queues": "orders"}, InvalidOption, "'orders'"),
        (given, unretained, {"queues": ["mail"]}, InvalidOption, "'mail'"),
        (given, unretained, {"since": datetime(2030, 1, 1)}, InvalidOption, "since"),  # noqa: DTZ001
        (given, unretained, {"dead": True, "outcomes": ["dead"]}, InvalidOption, "outcomes"),
        (given, {"endpoint": given["endpoint"]}, {}, InvalidOption, "to="),
        (tmp_path / "none", given, {}, InvalidOption, "/none"),
        (tmp_path, given, {}, InvalidOption, "include=messages"),
    ):
        with pytest.raises(error, match=text):
            replaying.replay(spark, source, to, **choice)
    assert broker.queue("unretained").stats().stored == 0


@pytest.mark.parametrize("archived", [False, True], ids=["database", "archive"])
def test_recurring_replay_detects_a_restore(spark, broker, tmp_path, archived):
    from embedq.spark.pipelines import archive

    def add_and_replay(path, body):
        with Broker(tmp_path / path) as source:
            queue = source.queue("events", bytes, retain="1d")
            queue.put(body)
            queue.get(60).reject()
            if body == b"saved":
                source.backup(tmp_path / "backup.db")
                queue.put(b"lost")
                queue.get(60).reject()
        options = {"path": str(tmp_path / path), "subscribe": "events"}
        if archived:
            archive(spark, options, tmp_path / "archive", include="dead", failOnDataLoss=False)
        given = tmp_path / "archive" if archived else options
        replaying.replay(spark, given, target(broker), dead=True, name="daily")

    add_and_replay("source.db", b"saved")
    if archived:
        with pytest.raises(MessagesGone, match="restored") as caught:
            add_and_replay("backup.db", b"new")
        since = datetime.fromisoformat(caught.value.hint.split("'")[-2])
        replaying.replay(spark, tmp_path / "archive", target(broker), dead=True, since=since)
    else:
        add_and_replay("backup.db", b"new")
        add_and_replay("backup.db", b"later")
    expected = [b"saved", b"lost", b"new"] + [b"later"] * (not archived)
    assert [copy.body for copy in copies(broker)] == expected


@pytest.mark.parametrize("choice", [{"dead": True}, {"outcomes": ["dead"]}], ids=str)
def test_replay_from_an_archive_detects_an_old_message_that_fails_after_a_restore(
    spark, broker, tmp_path, choice
):
    from embedq.spark.pipelines import archive

    folder, until = tmp_path / "archive", datetime.fromisoformat("2200-01-01T00:00:00+00:00")

    def archive_and_replay(path):
        options = {"path": str(tmp_path / path), "subscribe": "events", "failOnDataLoss": "false"}
        for include in ["dead"] if "dead" in choice else ["history", "messages"]:
            archive(spark, options, folder, include=include)
        return replaying.replay(spark, folder, target(broker), until=until, **choice)

    with Broker(tmp_path / "source.db") as source:
        queue = source.queue("events", bytes, retain="1d")
        queue.put_many([b"old", b"other"])
        source.backup(tmp_path / "backup.db")
        queue.get(60).ack()
        queue.get(60).reject()
    assert archive_and_replay("source.db").put == 1
    with Broker(tmp_path / "backup.db") as source:
        source.queue("events", bytes).get(60).reject()
    try:
        archive_and_replay("backup.db")
    except MessagesGone as error:
        since = datetime.fromisoformat(error.hint.split("'")[-2])
        replaying.replay(spark, folder, target(broker), since=since, **choice)
    assert b"old" in [copy.body for copy in copies(broker)]
