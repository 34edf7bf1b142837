"""Offsets and data loss detection, with Spark's call sequence but without a JVM."""

import json
import shutil
import subprocess
import sys

import pytest

from embedq import Broker, InvalidOption
from embedq.broker.host import open_engine
from embedq.errors import MessagesGone, NotRetained
from embedq.policy import QueuePolicy
from embedq.storage.read.readonly import ReadOnlyStore
from tests.spark import direct
from tests.spark.direct import Query, expire, put_and_ack

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True)]


admission_control = pytest.mark.parametrize("api", [(4, 2)], ids=["api-4.2"], indirect=True)


@pytest.fixture
def engine(path, clock):
    with open_engine(path, clock=clock, maintenance=False) as opened:
        for name in ("orders", "other"):
            opened.group(opened.queue(name, QueuePolicy(retain_ms=1000)))
        yield opened


def test_recreated_database_fails_and_releases_nothing(api, tmp_path):
    folder = tmp_path / "data"
    folder.mkdir()
    with Broker(folder / "q.db") as broker:
        broker.queue("orders").put_many([b"x"] * 5)
        query = Query(**broker.queue("orders").spark_options(group="lake"))
        assert query.run() == [[1, 2, 3, 4, 5]]
        snapshot = direct.batch_of(query.options)
        planned = snapshot.partitions()
    shutil.rmtree(folder)
    folder.mkdir()
    with Broker(folder / "q.db") as broker:
        broker.queue("orders").put_many([b"y"] * 8)
        Query(**query.options).run()  # creates the group that a wrong commit would advance
        with pytest.raises(MessagesGone, match=query.offset["db"]):
            query.run()
        with pytest.raises(MessagesGone):
            direct.read(query.options | {"startingOffsets": json.dumps(query.offset)})
        with pytest.raises(MessagesGone):
            direct.seqs(snapshot, planned)
        assert query.run(failOnDataLoss="false") == [list(range(1, 9))]


def test_offset_without_database_id_resumes_unless_it_is_beyond_the_end(api, engine, path):
    put_and_ack(engine, 3)
    query = Query(path=path, subscribe="orders")
    query.offset = {"v": 1, "seq": 2}
    assert query.run() == [[3]]
    assert "db" in query.offset
    query.offset = {"v": 1, "seq": 3_000_000}
    with pytest.raises(MessagesGone, match="3000000"):
        query.run()


@pytest.mark.parametrize("include", ["messages", "history"])
def test_retention_fails_the_query_only_for_unread_rows(api, engine, clock, path, include, caplog):
    query = Query(path=path, subscribe="orders", startingOffsets="earliest", include=include)
    put_and_ack(engine, 2)
    assert query.run() == [[1, 2]]
    put_and_ack(engine, 1, "other")
    expire(engine, clock)
    assert not any(query.run())
    put_and_ack(engine, 2)
    expire(engine, clock)
    with pytest.raises(MessagesGone, match="'orders'"):
        query.run()
    put_and_ack(engine, 1)
    assert query.run(failOnDataLoss="false") == [[6]]
    assert "failOnDataLoss" in caplog.text
    assert query.run() == []


def test_retention_between_planning_and_reading_fails_the_task(engine, clock, path):
    put_and_ack(engine, 2)
    reader = direct.stream_of({"path": path, "subscribe": "orders"})
    planned = reader.partitions({"v": 1, "seq": 1}, {"v": 1, "seq": 2})
    expire(engine, clock)
    with pytest.raises(MessagesGone):
        direct.seqs(reader, planned)


@admission_control
def test_new_query_reads_rows_below_ones_that_retention_deleted(api, engine, clock, path):
    queue = engine.existing_queue("orders")
    engine.put_many(queue, [b"x"] * 5)
    engine.ack(engine.claim(engine.group(queue), 4)[3])
    expire(engine, clock)
    query = Query(path=path, subscribe="orders", startingOffsets="earliest")
    assert query.run(maxOffsetsPerTrigger=2) == [[1, 2], [3, 5]]


def test_new_matching_queue_starts_at_its_beginning(api, broker, path):
    broker.queue("shop-a").put(b"old")
    query = Query(
        endpoint=path, subscribePattern="shop-.*", group="lake", startingOffsets="latest"
    )
    assert query.run() == [[]]
    broker.queue("shop-b").put_many([b"x", b"y"])
    assert query.run() == [[2, 3]]
    broker.queue("shop-a").put(b"new")
    assert query.run() == [[4]]


def test_latest_starts_in_a_drained_queue(api, broker):
    queue = broker.queue("orders")
    queue.put(b"x")
    queue.get(60).ack()
    query = Query(**queue.spark_options(group="lake", startingOffsets="latest"))
    assert query.run() == [[]]
    queue.put(b"y")
    assert query.run() == [[2]]


@pytest.mark.parametrize(("settings", "remaining"), [({}, [3]), ({"retain": "1d"}, [1, 2, 3])])
def test_used_group_serves_a_new_checkpoint_but_not_an_old_one(api, broker, settings, remaining):
    queue = broker.queue("orders", **settings)
    options = queue.spark_options(group="lake", startingOffsets="earliest")
    query, offsets = Query(**options), []
    for _ in range(3):
        queue.put(b"x")
        query.run()
        offsets.append(query.offset)
    assert Query(**options).run() == [remaining]
    query.offset = offsets[0]
    with pytest.raises(MessagesGone, match="'lake'"):
        query.run()


def test_removed_group_fails_tasks_and_running_and_restarted_queries(api, broker):
    queue = broker.queue("orders")
    queue.put(b"x")
    query = Query(**queue.spark_options(group="lake"))
    query.run()
    running = direct.stream_of(query.options)
    planned = running.partitions(running.initialOffset(), query.offset)
    queue.group("lake").remove()
    queue.put(b"y")
    with pytest.raises(MessagesGone):
        direct.seqs(running, planned)
    with pytest.raises(MessagesGone, match="'lake'"):
        running.partitions(query.offset, query.offset)
    with pytest.raises(MessagesGone, match="'lake'"):
        query.run()
    assert query.run(failOnDataLoss="false") == [[2]]
    broker.queue("orders", retain="1d").group("lake").remove()
    queue.put(b"z")
    assert query.run() == [[3]]


def test_deleting_the_newest_rows_of_another_queue_is_not_data_loss(api, broker):
    orders, other = broker.queue("orders"), broker.queue("other")
    orders.put(b"x")
    other.put(b"y")
    query = Query(**orders.spark_options(group="lake"))
    assert query.run() == [[1]]
    other.get(60).ack()
    assert not any(query.run())
    orders.put(b"z")
    assert query.run() == [[3]]


@admission_control
def test_limit_ignores_rows_of_other_queues(api, engine, path):
    for _ in range(4):
        put_and_ack(engine, 1)
        put_and_ack(engine, 99, "other")
    for include in ("messages", "history"):
        query = Query(path=path, subscribe="orders", startingOffsets="earliest", include=include)
        assert query.run(maxOffsetsPerTrigger=2) == [[1, 101], [201, 301]]


@admission_control
def test_limit_ignores_the_seq_gap_after_a_kill(api, path):
    program = (
        "import embedq, os, sys; broker = embedq.Broker(sys.argv[1]);"
        "broker.queue('orders', retain='1d').put(b'x'); os.kill(os.getpid(), 9)"
    )
    assert subprocess.run([sys.executable, "-c", program, path], check=False).returncode == -9
    with Broker(path) as broker:
        seq = broker.queue("orders").put(b"y").seq
    assert seq > 2000
    query = Query(path=path, subscribe="orders", startingOffsets="earliest")
    assert query.run(maxOffsetsPerTrigger=1000) == [[1, seq]]


def test_limit_names_the_spark_version_it_needs(monkeypatch):
    monkeypatch.setattr("embedq.spark.datasource.streaming.spark_version", lambda: (4, 1))
    with pytest.raises(InvalidOption, match=r"maxOffsetsPerTrigger.*4\.2"):
        direct.stream_of({"path": "q.db", "subscribe": "orders", "maxOffsetsPerTrigger": 1})


def test_range_is_split_evenly_and_an_empty_range_has_one_partition(engine, path):
    put_and_ack(engine, 60)
    options = {"path": path, "subscribe": "orders", "maxRecordsPerPartition": 25}
    ranges = [(part.after, part.through) for part in direct.batch_of(options).partitions()]
    assert ranges == [(0, 20), (20, 40), (40, 60)]
    assert len(direct.batch_of(options | {"startingOffsets": "latest"}).partitions()) == 1


@pytest.mark.parametrize(
    "start",
    [{"startingOffsets": "latest"}, {"startingOffsets": {"seq": 3}}, {"startingTimestamp": 2**50}],
)
def test_group_keeps_the_backlog_that_it_skips(api, broker, path, start):
    queue = broker.queue("orders")
    queue.put_many([b"backlog"] * 3)
    query = Query(**queue.spark_options(group="lake", **start))
    assert query.run() == [[]]
    for seq in (4, 5):
        queue.put(b"x")
        assert query.run() == [[seq]]
    assert ReadOnlyStore(path).counts(alive=True).queues[0].stranded == 0
    assert [delivery.seq for delivery in queue.get_many(9, 0)] == [1, 2, 3, 5]
    assert broker.backend.events.count("stranded") == 0


@pytest.mark.parametrize("api", [(4, 0)], indirect=True)
def test_put_between_the_latest_and_the_initial_offset_is_read(api, broker):
    queue = broker.queue("orders")
    queue.put(b"backlog")
    query = Query(**queue.spark_options(group="lake", startingOffsets="latest"))
    reader = direct.stream_of(query.options)
    query.offset = reader.latestOffset()
    queue.put(b"x")
    assert direct.seqs(reader, reader.partitions(reader.initialOffset(), query.offset)) == []
    assert query.run() == [[2]]


@pytest.mark.parametrize("group", [None, "lake"])
def test_history_requires_retention(api, broker, group):
    queue = broker.queue("orders")
    query = Query(**queue.spark_options(include="history", group=group))
    with pytest.raises(NotRetained) as caught:
        query.run()
    assert "retain=" in caught.value.hint
    assert "group" not in caught.value.hint
    queue.put(b"x")
    queue.get(60).ack()
    assert queue.stats().stored == 0
    broker.queue("orders", retain="1d").put(b"y")
    queue.get(60).ack()
    assert query.run(startingOffsets="earliest") == [[2]]


def test_history_pattern_with_a_group_warns_about_unretained_queues(api, broker, path, caplog):
    for queue in (broker.queue("kept", retain="1d"), broker.queue("plain")):
        queue.put(b"x")
        queue.get(60).ack()
    query = Query(endpoint=path, subscribePattern=".*", include="history", group="lake")
    assert query.run() == [[1]]
    assert "'plain'" in caplog.text


def test_dead_letter_stream_ignores_the_message_offset_of_its_group(api, broker):
    queue = broker.queue("orders")
    queue.put(b"x")
    queue.get(60).reject("no")
    messages = Query(**queue.spark_options(group="lake"))
    for _ in range(2):
        queue.put(b"y")
        messages.run()
    assert Query(**queue.spark_options(group="lake", include="dead")).run() == [[1]]


@pytest.mark.parametrize("transport", ["path", "endpoint"])
@pytest.mark.parametrize("include", ["messages", "history", "dead"])
def test_other_queues_cause_no_batch(api, broker, path, include, transport):
    def reject(name):
        queue = broker.queue(name, retain="1d")
        queue.put(b"x")
        queue.get(60).reject("no")

    query = Query(subscribe="quiet", include=include, startingOffsets="earliest")
    query.options[transport] = path
    for seq in (1, 4):
        reject("quiet")
        reject("busy")
        assert query.run() == [[seq]]
        reject("busy")
        assert query.run() == []
