"""Streaming reads through Spark. test_offsets.py covers the offset rules without a JVM."""

from __future__ import annotations

import json
from contextlib import contextmanager

import pytest

from embedq import Broker, EmbedqError
from embedq.spark import run_query
from embedq.storage.read.readonly import ReadOnlyStore
from tests.spark import direct


@pytest.fixture
def shop(tmp_path):
    """A running broker with 25 messages in a retained queue."""
    with Broker(tmp_path / "q.db") as broker:
        broker.queue("orders", bytes, retain="1d").put_many([b"%d" % n for n in range(25)])
        yield broker


def stream(spark, tmp_path, **options):
    reader = spark.readStream.format("embedq").schema("seq long, body binary")
    given = {"path": str(tmp_path / "q.db"), "subscribe": "orders", "startingOffsets": "earliest"}
    return reader.options(**{**given, **options}).load()


def drain(frame, tmp_path, name="out"):
    """Write the available rows to Parquet and return the query's progress."""
    writer = (
        frame.writeStream.format("parquet")
        .option("path", str(tmp_path / name))
        .option("checkpointLocation", str(tmp_path / f"{name}-checkpoint"))
        .trigger(availableNow=True)
    )
    query = run_query(writer.start)
    return query.recentProgress


@contextmanager
def refused(pattern):
    from pyspark.errors import PySparkException

    with pytest.raises(PySparkException, match=pattern):
        yield


def bodies(spark, tmp_path, name="out"):
    return sorted(
        int(bytes(row.body)) for row in spark.read.parquet(str(tmp_path / name)).collect()
    )


def test_limited_batches_resume_from_the_checkpoint(spark, shop, tmp_path):
    frame = stream(spark, tmp_path, maxOffsetsPerTrigger="10")
    progress = drain(frame, tmp_path)
    assert [one.numInputRows for one in progress if one.numInputRows] == [10, 10, 5]
    last = json.loads(progress[-1].sources[0].latestOffset)
    assert last["seq"] == 25
    shop.queue("orders", bytes).put_many([b"%d" % n for n in range(25, 30)])
    drain(frame, tmp_path)
    assert bodies(spark, tmp_path) == list(range(30))


def test_group_holds_acked_messages_until_spark_has_read_them(spark, tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        queue = broker.queue("orders", bytes)
        queue.put_many([b"first", b"0", b"1"])
        queue.get(timeout=60).ack()  # creates the consumer group first
        options = {
            "path": "",
            "endpoint": str(tmp_path / "q.db"),
            "group": "lake",
        }
        frame = stream(spark, tmp_path, **options)
        drain(frame, tmp_path)
        queue.put_many([b"%d" % n for n in range(2, 12)])
        for _ in range(12):
            with queue.get(timeout=60) as delivery:
                delivery.ack()
        held = ReadOnlyStore(tmp_path / "q.db").range(1, 0, 99)
        assert len(held) >= 10  # acked by the consumers, but not read yet
        drain(frame, tmp_path)
        assert bodies(spark, tmp_path) == list(range(12))
        left = ReadOnlyStore(tmp_path / "q.db").range(1, 0, 99)
        assert len(left) < len(held)  # Spark has not committed the last batch to the source
        drain(stream(spark, tmp_path, **options), tmp_path, "again")
        assert bodies(spark, tmp_path, "again") == [int(one.body) for one in left]


@pytest.mark.spark
def test_endpoint_and_path_return_the_same_rows(shop, tmp_path):
    with shop.queue("orders", bytes).get(timeout=60) as delivery:
        delivery.ack()
    from embedq.spark.datasource.columns import COLUMNS

    path = str(tmp_path / "q.db")
    for feed in ("messages", "history"):
        options = {"subscribe": "orders", "include": feed}
        columns = " ".join(COLUMNS[feed])
        by_file = direct.read({"path": path, **options}, columns)
        by_host = direct.read({"endpoint": path, "minPartitions": 2, **options}, columns)
        assert by_host == by_file
        assert by_host


def test_stream_without_retention_or_group_is_refused(spark, tmp_path):
    with Broker(tmp_path / "q.db") as broker:
        broker.queue("orders", bytes).put(b"x")
    with refused("NotRetained"):
        drain(stream(spark, tmp_path), tmp_path)


@pytest.mark.spark
def test_invalid_endpoint_is_named():
    with pytest.raises(EmbedqError, match="nohost://x"):
        direct.read({"endpoint": "nohost://x", "subscribe": "orders"})
