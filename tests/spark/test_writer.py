"""Writing DataFrames and streams to a queue through Spark."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from embedq import Broker, EmbedqError
from embedq.broker.engine import Engine
from embedq.spark import run_query
from tests.spark import direct
from tests.spark.checkpoints import forget_batch


@pytest.fixture
def broker(tmp_path):
    with Broker(tmp_path / "q.db") as opened:
        opened.queue("orders").put("before")
        yield opened


def engine_of(broker) -> Engine:
    assert isinstance(broker.backend, Engine)
    return broker.backend


def stored(broker, queue="orders"):
    """Return what was put after the first message."""
    engine = engine_of(broker)
    return engine.peek(engine.queues[queue], 100_000)[1:]


def file_of(broker) -> str:
    return str(broker.settings.path)


def write(rows, broker, **options):
    given = {"endpoint": file_of(broker), "queue": "orders", **options}
    rows.write.format("embedq").mode("append").options(**given).save()


def numbers(spark, count, partitions=3):
    return spark.range(0, count, 1, partitions).selectExpr("cast(id as string) as body")


def test_all_columns_are_stored(spark, broker):
    due = datetime.now(UTC).replace(microsecond=123_456) + timedelta(days=2)
    expires = due + timedelta(days=1)
    rows = spark.sql(
        "SELECT X'00ff' AS body, map('a', 'b') AS headers, 'k' AS key, 7 AS priority, "
        f"timestamp'{due}' AS due_at, timestamp'{expires}' AS expires_at, 'd' AS dedup_key, "
        "3 AS max_attempts, 'application/json' AS kind"
    )
    write(rows, broker)
    (message,) = stored(broker)
    assert (message.body, message.kind, message.key) == (b"\x00\xff", 2, "k")
    assert (message.priority, message.max_attempts) == (7, 3)
    assert message.headers == b"\x81\xa1a\xa1b"
    assert message.due == int(due.timestamp() * 1000)
    assert message.expires == int(expires.timestamp() * 1000)
    write(rows, broker)  # the same dedup key
    assert len(stored(broker)) == 1


def test_null_columns_use_defaults(spark, broker):
    columns = ("headers", "key", "priority", "delay_s", "expires_at", "dedup_key", "max_attempts")
    kinds = ("map<string,string>", "string", "int", "double", "timestamp", "string", "int")
    nulls = ", ".join(
        f"cast(NULL AS {kind}) AS {name}" for name, kind in zip(columns, kinds, strict=True)
    )
    write(spark.sql(f"SELECT 'text' AS value, {nulls}"), broker)
    (message,) = stored(broker)
    assert (message.body, message.kind, message.priority) == (b"text", 1, 0)
    assert (message.headers, message.key, message.due, message.expires) == (None,) * 4


def test_delay_starts_at_publish(spark, broker):
    write(spark.sql("SELECT 'x' AS body, 3600.5 AS delay_s"), broker)
    (message,) = stored(broker)
    assert message.due == message.put_at + 3_600_500


def test_all_tasks_are_published_in_one_transaction(spark, broker):
    write(numbers(spark, 25_000), broker)
    found = stored(broker)
    assert sorted(int(message.body) for message in found) == list(range(25_000))
    assert len({message.put_at for message in found}) == 1
    assert engine_of(broker).store.staged() == []


def test_large_bodies_go_in_several_chunks(spark, broker):
    rows = spark.range(0, 12, 1, 1).selectExpr("repeat(cast(id % 10 as string), 1000000) as body")
    write(rows, broker)
    assert [len(message.body) for message in stored(broker)] == [1_000_000] * 12


def test_empty_dataframe_publishes_nothing(spark, broker):
    write(numbers(spark, 10).where("body = 'none'"), broker)
    assert stored(broker) == []


def test_direct_writing_puts_everything(spark, broker):
    write(numbers(spark, 25_000), broker, mode="direct")
    assert sorted(int(message.body) for message in stored(broker)) == list(range(25_000))


def test_invalid_column_fails_before_any_task_runs(spark, broker):
    with pytest.raises(Exception, match="InvalidPayload") as caught:
        write(spark.sql("SELECT 1 AS body"), broker)
    assert "'body'" in str(caught.value)
    assert "Job aborted" not in str(caught.value)


def test_invalid_value_fails_the_write_and_leaves_nothing(spark, broker):
    rows = spark.sql("SELECT 'x' AS body, if(id = 5, 99, 1) AS priority FROM range(0, 9, 1, 1)")
    with pytest.raises(Exception, match="InvalidOption") as caught:
        write(rows, broker)
    assert "priority" in str(caught.value)
    assert stored(broker) == []
    assert engine_of(broker).store.staged() == []


def test_batch_over_max_length_publishes_nothing(spark, broker):
    small = broker.queue("small", max_length=5, when_full="reject")
    small.put("before")
    with pytest.raises(Exception, match="QueueFull"):
        write(numbers(spark, 6), broker, queue="small")
    assert small.stats().stored == 1
    assert engine_of(broker).store.staged() == []


def fail_once(flag):
    """Return a function for mapInArrow whose first attempt fails after its first batch."""

    def run(batches):
        from pathlib import Path as File

        for number, batch in enumerate(batches):
            yield batch
            if number == 0 and not File(flag).exists():
                File(flag).touch()
                raise RuntimeError("planted")

    return run


def test_retried_task_adds_its_rows_once(spark, broker, tmp_path):
    flag = tmp_path / "failed"
    rows = numbers(spark, 40_000, 1).mapInArrow(fail_once(str(flag)), "body string")
    write(rows, broker)
    assert flag.exists()
    assert sorted(int(message.body) for message in stored(broker)) == list(range(40_000))
    assert engine_of(broker).store.staged() == []


@pytest.mark.spark
def test_repeated_batch_id_adds_nothing(broker):
    def publish(batch, count, **options):
        writer = direct.writer_of(
            broker.queue("orders").spark_options(sinkId="s", batchId=batch, **options)
        )
        writer.commit([writer.write(direct.bodies(*[b"x"] * count))])

    for batch, count in ((0, 10), (1, 20), (1, 20), (2, 5)):
        publish(batch, count)
    with pytest.raises(EmbedqError, match="sinkId"):
        publish(0, 10)
    publish(0, 10, olderBatches="skip")
    assert len(stored(broker)) == 35


def writer_of(spark, folder: Path, batches: int):
    """Create a stream writer over text files, with two rows per batch."""
    source = folder / "in"
    source.mkdir(exist_ok=True)
    for batch in range(batches):
        (source / f"{batch}.txt").write_text(f"{batch}a\n{batch}b\n")
    lines = spark.readStream.option("maxFilesPerTrigger", 1).text(str(source))
    writer = lines.selectExpr("value as body").writeStream.trigger(availableNow=True)
    return writer.option("checkpointLocation", str(folder / "checkpoint"))


def test_repeated_foreach_batch_writes_once_to_each_queue(spark, broker, tmp_path):
    broker.queue("audit").put("before")
    batches: list[int] = []

    def both(rows, batch: int) -> None:
        batches.append(batch)
        for name in ("orders", "audit"):
            write(rows, broker, queue=name, sinkId=f"shop-{name}", batchId=str(batch))

    writer = writer_of(spark, tmp_path, 2).foreachBatch(both)
    run_query(writer.start)
    forget_batch(tmp_path, 1)
    run_query(writer.start)
    assert batches[-2:] == [1, 1]
    for name in ("orders", "audit"):
        assert len(stored(broker, name)) == 4


def test_stream_deduplicates_batches_by_query_id(spark, broker, tmp_path):
    options = {"endpoint": file_of(broker), "queue": "orders"}
    writer = writer_of(spark, tmp_path, 3).format("embedq").options(**options)
    query = run_query(writer.start)
    assert len(stored(broker)) == 6
    engine = engine_of(broker)
    queue = engine.queues["orders"].id
    newest = engine.store.sink(queue, f"query:{query.id}")
    assert newest is not None
    assert (newest.batch, newest.messages) == (2, 2)
    forget_batch(tmp_path, 2)
    run_query(writer.start)
    assert (tmp_path / "checkpoint" / "commits" / "2").exists()
    assert len(stored(broker)) == 6
    assert engine.store.sink(queue, f"query:{query.id}") == newest


@pytest.mark.parametrize("foreach", [False, True], ids=["sink", "foreachBatch"])
def test_sink_id_cannot_repeat_a_batch_from_a_new_checkpoint(spark, broker, tmp_path, foreach):
    def run(folder, sink):
        (tmp_path / folder).mkdir(exist_ok=True)
        writer = writer_of(spark, tmp_path / folder, 1)
        if foreach:
            writer.foreachBatch(lambda rows, n: write(rows, broker, sinkId=sink, batchId=n))
        else:
            writer.format("embedq").options(**broker.queue("orders").spark_options(sinkId=sink))
        run_query(writer.start)

    run("first", "etl")
    with pytest.raises(Exception, match="use a new sinkId"):
        run("second", "etl")
    run("second", "etl-2")
    assert len(stored(broker)) == 4


@pytest.mark.spark
def test_rows_with_one_kind_and_no_options_are_encoded_as_plain_bodies():
    import msgspec
    import pyarrow as pa

    from embedq.broker.puts.staging import MessageSpec, MessageSpecs, PlainBodies
    from embedq.spark.datasource.writer import encode_chunks

    def batch(kinds, priority=0):
        kinds = pa.array(kinds, pa.string())
        return pa.record_batch({"body": ["1", "2"], "kind": kinds, "priority": [None, priority]})

    json = "application/json"
    batches = [batch([json] * 2), batch([None] * 2), batch([json, None]), batch([json] * 2, 3)]
    chunks = encode_chunks(batches, "body", ["body", "kind", "priority"])
    rows = [(b"1", 2), (b"2", 1), (b"1", 2), (b"2", 2, None, 3)]
    assert [msgspec.msgpack.decode(c.data, type=PlainBodies | MessageSpecs) for c in chunks] == [
        PlainBodies(2, [b"1", b"2"]),
        PlainBodies(1, [b"1", b"2"]),
        MessageSpecs([MessageSpec(*row) for row in rows]),
    ]
