"""Streams whose queues change between runs. Only the last tests need a JVM."""

import json
import random

import pytest

from embedq import Broker, InvalidOption, MessagesGone
from embedq.broker.host import open_engine
from embedq.policy import QueuePolicy
from embedq.spark import run_query
from tests.spark import direct
from tests.spark.checkpoints import forget_batch
from tests.spark.direct import Query, expire, put_and_ack

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True, durability="normal")]

admission_control = pytest.mark.parametrize("api", [(4, 2)], ids=["api-4.2"], indirect=True)


def flat(batches):
    return sorted(seq for batch in batches for seq in batch)


def without_subscription(offset):
    """Return an offset as releases up to 0.10.0 stored it."""
    return {key: value for key, value in offset.items() if key not in {"queues", "pattern"}}


@pytest.mark.parametrize(
    ("include", "group"),
    [("messages", "lake"), ("messages", None), ("history", None), ("dead", None)],
)
@pytest.mark.parametrize("seed", range(3))
def test_each_row_is_read_once_however_the_queues_change(api, location, include, group, seed):
    choices, added, read = random.Random(seed), {}, []
    with Broker(location, durability="normal") as broker:
        query = Query(**broker.queue("other").spark_options(include=include, group=group))
        del query.options["subscribe"]
        limited = hasattr(
            direct.stream_of(query.options | {"subscribe": "a"}), "prepareForTriggerAvailableNow"
        ) and choices.choice([True, True, False])
        for _ in range(8):
            for name in choices.choices("abcd", k=4):
                queue = broker.queue(name, retain="1d")
                added.setdefault(name, []).append(queue.put(b"x").seq)
                queue.get(60).reject("no")
            names = choices.sample(sorted(added), choices.randint(1, len(added)))
            options = choices.choice(
                [{"subscribe": ",".join(names)}, {"subscribePattern": "|".join(names)}]
            )
            if limited and choices.random() < 0.7:
                options["maxOffsetsPerTrigger"] = 2
            batches = query.run(**options)
            assert "maxOffsetsPerTrigger" not in options or all(len(b) <= 2 for b in batches)
            assert set(flat(batches)) == {s for name in names for s in added[name]} - set(read)
            read += flat(batches)
        assert len(read) == len(set(read))


@pytest.mark.parametrize("include", ["messages", "history", "dead"])
def test_first_offset_after_a_restart_keeps_the_position_of_a_removed_queue(api, broker, include):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    refunds.put(b"x")
    refunds.get(60).reject("no")
    query = Query(**orders.spark_options(include=include))
    assert query.run(subscribe="orders,refunds") == [[1]]
    position = query.offset["seq"]
    for _ in range(2):
        orders.put(b"x")
        orders.get(60).reject("no")
        assert len(query.run()) == 1  # before Spark 4.2, availableNow runs only one batch
        assert query.offset["behind"] == {"refunds": position}
    assert flat(query.run(subscribe="orders,refunds")) == []


@pytest.mark.parametrize("api", [(4, 0)], indirect=True)
@pytest.mark.parametrize(("start", "rows"), [("earliest", [1]), ("latest", [])])
def test_first_batch_is_repeated_if_the_driver_dies_before_it_is_planned(api, broker, start, rows):
    orders = broker.queue("orders")
    orders.put(b"x")
    options = orders.spark_options(group="lake", startingOffsets=start)
    end = direct.stream_of(options).latestOffset()
    reader = direct.restarted(options, end)
    assert direct.seqs(reader, reader.partitions(reader.initialOffset(), end)) == rows


def test_new_stream_starts_at_the_oldest_message(api, broker):
    queue = broker.queue("orders", retain="1d")
    queue.put_many([b"x"] * 3)
    assert Query(**queue.spark_options()).run() == [[1, 2, 3]]


def test_checkpoint_that_started_at_latest_continues_there(api, broker):
    queue = broker.queue("orders", retain="1d")
    queue.put(b"skipped")
    query = Query(**queue.spark_options())
    assert query.run(startingOffsets="latest") == [[]]
    query.offset = without_subscription(query.offset)
    queue.put(b"x")
    assert query.run() == [[2]]


@admission_control
def test_group_holds_the_backlog_of_an_added_queue_until_it_is_read(api, broker):
    orders, refunds = broker.queue("orders"), broker.queue("refunds")
    refunds.put_many([b"x"] * 3)
    orders.put(b"x")
    query = Query(**orders.spark_options(group="lake", maxOffsetsPerTrigger=1))
    assert query.run() == [[4]]
    query.options["subscribe"] = "orders,refunds"
    for seq in (1, 2, 3):  # the driver dies after each batch
        reader = direct.stream_of(query.options)
        end = reader.latestOffset(query.offset, reader.getDefaultReadLimit())
        reader.commit(query.offset)
        assert [message.seq for message in refunds.peek(9)] == [*range(seq, 4)]
        assert direct.seqs(reader, reader.partitions(query.offset, end)) == [seq]
        query.offset = end
    assert query.run() == []


def test_stream_with_a_group_can_replace_its_only_queue(api, broker):
    orders, refunds = broker.queue("orders"), broker.queue("refunds")
    refunds.put(b"x")
    orders.put(b"x")
    query = Query(**orders.spark_options(group="lake"))
    assert query.run() == [[2]]
    assert flat(query.run(subscribe="refunds")) == [1]
    assert orders.peek(9) == []


def test_new_checkpoint_starts_each_queue_at_its_own_committed_offset(api, broker):
    orders, refunds = broker.queue("orders", retain="1d"), broker.queue("refunds")
    refunds.put(b"x")
    query = Query(**orders.spark_options(group="lake"))
    for _ in range(2):
        orders.put(b"x")
        query.run()
    assert Query(**query.options).run(subscribe="orders,refunds") == [[1, 3]]


@pytest.mark.parametrize(
    ("before", "after"), [("orders", "orders,refunds"), ("orders,refunds", "orders")]
)
def test_unfinished_batch_is_repeated_with_its_queues(api, broker, before, after):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    query = Query(**orders.spark_options(group="lake", subscribe=before))
    query.run()
    start = query.offset
    refunds.put(b"x")
    orders.put(b"x")
    (rows,) = query.run()
    reader = direct.stream_of(query.options | {"subscribe": after})
    assert direct.seqs(reader, reader.partitions(start, query.offset)) == rows
    assert sorted(rows + flat(query.run(subscribe="orders,refunds"))) == [1, 2]


@pytest.mark.parametrize("api", [(4, 0)], indirect=True)
def test_group_keeps_the_position_of_a_queue_that_leaves_in_an_unfinished_batch(api, broker):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    orders.put(b"x")
    refunds.put(b"x")
    query = Query(**orders.spark_options(group="lake", subscribe="orders,refunds"))
    assert query.run() == [[1, 2]]
    # The driver dies after it has logged this offset, so Spark never commits the previous one.
    end = direct.restarted(query.options | {"subscribe": "orders"}, query.offset).latestOffset()
    direct.restarted(query.options, end).partitions(query.offset, end)
    query.offset = end
    assert flat(query.run()) == []


@pytest.mark.parametrize("include", ["messages", "history"])
def test_rows_that_expired_before_a_queue_was_added_are_not_a_loss(api, path, clock, include):
    with open_engine(path, clock=clock, maintenance=False) as engine:
        for name in ("orders", "other"):
            engine.group(engine.queue(name, QueuePolicy(retain_ms=1000)))
        query = Query(path=path, subscribe="orders", include=include)
        put_and_ack(engine, 1)
        assert query.run() == [[1]]
        put_and_ack(engine, 1, "other")
        expire(engine, clock)
        put_and_ack(engine, 1, "other")
        assert flat(query.run(subscribe="orders,other")) == [3]
        put_and_ack(engine, 1, "other")
        expire(engine, clock)
        with pytest.raises(MessagesGone, match="'other'"):
            query.run(subscribe="orders,other")


def test_queue_that_returns_after_a_restore_skips_no_new_row(api, tmp_path):
    query = Query(path=tmp_path / "q.db", subscribe="orders,refunds")
    with Broker(tmp_path / "q.db") as broker:
        orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
        refunds.put(b"saved")
        broker.backup(tmp_path / "backup.db")
        refunds.put_many([b"lost"] * 2)
        assert query.run() == [[1, 2, 3]]
        orders.put(b"lost")
        assert flat(query.run(subscribe="orders")) == [4]
    with Broker(tmp_path / "backup.db") as broker:
        new = [each.seq for each in broker.queue("refunds").put_many([b"new"] * 5)]
    assert flat(query.run(path=tmp_path / "backup.db", failOnDataLoss="false")) == new


@pytest.mark.parametrize("dies", [True, False])
def test_group_reveals_a_queue_that_is_added_to_an_offset_without_queues(api, broker, dies):
    orders, refunds = broker.queue("orders"), broker.queue("refunds")
    refunds.put(b"x")
    orders.put(b"x")
    query = Query(**orders.spark_options(group="lake"))
    assert query.run() == [[2]]
    query.offset = start = without_subscription(query.offset)
    query.options["subscribe"] = "orders,refunds"
    if dies:  # after it has created the group
        direct.restarted(query.options, start).partitions(start, start)
    assert flat(query.run()) == [1]


def test_added_queue_does_not_release_an_unfinished_batch_without_queues(api, broker):
    orders, refunds = broker.queue("orders"), broker.queue("refunds")
    refunds.put(b"x")
    query, offsets = Query(**orders.spark_options(group="lake")), []
    for _ in range(2):
        orders.put(b"x")
        query.run()
        offsets.append(without_subscription(query.offset))
    reader = direct.restarted(query.options | {"subscribe": "orders,refunds"}, offsets[1])
    assert direct.seqs(reader, reader.partitions(*offsets)) == [3]
    query.offset = offsets[1]
    assert flat(query.run(subscribe="orders,refunds")) == [1]


def test_offset_without_queues_records_them_in_its_next_batch(api, broker):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    refunds.put(b"x")
    orders.put(b"x")
    query = Query(**orders.spark_options())
    query.run()
    query.offset = without_subscription(query.offset)
    assert query.run() == [[]]
    assert query.run(subscribe="orders,refunds") == [[1]]


def test_max_hold_does_not_make_a_queue_of_an_offset_without_queues_look_added(api, broker):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    orders.put(b"x")
    refunds.put(b"x")
    query = Query(**orders.spark_options(group="lake", subscribe="orders,refunds", maxHold="1h"))
    assert query.run() == [[1, 2]]  # Spark has not committed this batch to the group
    query.offset = without_subscription(query.offset)
    broker.backend.admin.feed_commit("orders", "lake", 1)  # as maxHold does
    assert flat(query.run()) == []


@admission_control
def test_batch_read_between_two_offsets_of_a_stream_has_the_rows_of_that_batch(api, broker):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    refunds.put_many([b"x"] * 3)
    orders.put(b"x")
    query = Query(**orders.spark_options())
    query.run()
    options, start = query.options | {"subscribe": "orders,refunds"}, query.offset
    reader = direct.stream_of(options | {"maxOffsetsPerTrigger": 2})
    for expected in ([1, 2], [3]):
        end = reader.latestOffset(start, reader.getDefaultReadLimit())
        bounds = {"startingOffsets": json.dumps(start), "endingOffsets": json.dumps(end)}
        assert [row["seq"] for row in direct.read(options | bounds)] == expected
        start = end


def test_batch_read_applies_the_offset_of_a_stream_to_another_queue(api, broker):
    orders, refunds = (broker.queue(name, retain="1d") for name in ("orders", "refunds"))
    refunds.put(b"before")
    orders.put(b"x")
    query = Query(**orders.spark_options())
    query.run()
    refunds.put(b"after")
    options = refunds.spark_options(startingOffsets=json.dumps(query.offset))
    assert direct.read(options) == [{"seq": 3}]


def test_stream_refuses_an_ending_offset_at_which_its_queues_differ(api):
    end = json.dumps({"seq": 5, "queues": ["a", "b"], "behind": {"b": 2}})
    direct.stream_of({"path": "q.db", "subscribe": "a", "endingOffsets": end})
    with pytest.raises(InvalidOption, match="endingOffsets"):
        direct.stream_of({"path": "q.db", "subscribe": "a,b", "endingOffsets": end})


@pytest.mark.parametrize("keys", [{"queues": "a"}, {"pattern": "("}, {"behind": {"a": -1}}])
def test_invalid_subscription_in_an_offset_is_refused(keys):
    start = json.dumps({"seq": 1} | keys)
    with pytest.raises(InvalidOption, match="startingOffsets"):
        direct.stream_of({"path": "q.db", "subscribe": "a", "startingOffsets": start})


def test_spark_reads_an_added_queue_once_and_repeats_its_batch(spark, broker, tmp_path):
    def run(names):
        options = orders.spark_options(group="lake", subscribe=names)
        rows = spark.readStream.format("embedq").options(**options).load().select("body")
        writer = rows.writeStream.format("embedq").trigger(availableNow=True)
        checkpoint = str(tmp_path / "checkpoint")
        run_query(writer.options(**copies.spark_options(), checkpointLocation=checkpoint).start)
        return sorted(each.body for each in copies.peek(9))

    orders, refunds, copies = (broker.queue(name) for name in ("orders", "refunds", "copies"))
    refunds.put(b"refund")
    orders.put(b"order")
    assert run("orders") == [b"order"]
    assert run("orders,refunds") == [b"order", b"refund"]
    forget_batch(tmp_path, 1)
    assert run("orders,refunds") == [b"order", b"refund"]


def test_spark_continues_a_queue_that_returns_without_a_group(spark, broker, tmp_path):
    def run(names):
        options = orders.spark_options(subscribe=names)
        rows = spark.readStream.format("embedq").options(**options).load().select("body")
        writer = rows.writeStream.format("embedq").trigger(availableNow=True)
        checkpoint = str(tmp_path / "checkpoint")
        run_query(writer.options(**copies.spark_options(), checkpointLocation=checkpoint).start)
        return sorted(each.body for each in copies.peek(9))

    orders, refunds, copies = (
        broker.queue(name, retain="1d") for name in ("orders", "refunds", "copies")
    )
    refunds.put(b"1")
    run("orders,refunds")
    refunds.put(b"2")
    orders.put(b"3")
    assert run("orders") == [b"1", b"3"]
    assert run("orders,refunds") == [b"1", b"2", b"3"]
