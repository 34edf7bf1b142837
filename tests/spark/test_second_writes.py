"""A second write with the same `sinkId` in one batch is refused, and a retry is skipped."""

import json
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest

from embedq import Broker, InvalidOption
from embedq.spark import register, run_query, write
from embedq.spark.dependencies import spark_version
from tests.spark import direct

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True)]


def stage(queue, run, batch, *bodies, **options):
    """Run the tasks of a write, and return the function that commits it."""
    options = queue.spark_options(sinkId="etl", batchId=batch, **options)
    writer = direct.writer_of(options | {"_run": run})
    result = writer.write(direct.bodies(*bodies))
    return lambda: writer.commit([result])


@pytest.mark.parametrize("older", ["error", "skip"])
def test_second_write_is_refused_in_every_attempt(location, older):
    with Broker(location) as broker:
        queue = broker.queue("out")
        for batch in (0, 1):
            for run in ("first", "second", "third"):
                for _ in range(2):  # repeating the same rows is harmless
                    stage(queue, run, batch, run.encode(), olderBatches=older)()
                with pytest.raises(InvalidOption, match="second write"):
                    stage(queue, run, batch, b"other", olderBatches=older)()
        assert [each.body for each in queue.peek(9)] == [b"first", b"first"]


def test_write_that_loses_a_race_is_refused(broker, monkeypatch):
    from embedq.spark.datasource.writer import Sink

    def publish_first(*arguments):
        monkeypatch.undo()
        stage(queue, "run", 0, b"winner")()
        return Sink._retry_while_full(*arguments)

    queue = broker.queue("out")
    commit = stage(queue, "run", 0, b"loser")
    monkeypatch.setattr(Sink, "_retry_while_full", publish_first)
    with pytest.raises(InvalidOption, match="second write"):
        commit()


@pytest.mark.parametrize(
    ("place", "styles"),
    [
        ("thread", ("typed", "raw")),
        ("connect", ("raw", "typed")),
        ("job group", ("raw", "raw")),
        ("query", ("typed", "typed")),
    ],
    ids=["thread", "connect", "job-group", "query"],
)
def test_foreach_batch_refuses_a_second_write_and_skips_a_retry(
    request, spark, broker, tmp_path, place, styles
):
    if place == "connect":
        from pyspark.sql.connect.session import SparkSession

        # Earlier servers run the function's commands in the client's session, not the stream's.
        styles = styles if spark_version() >= (4, 3) else ("typed", "typed")
        spark = SparkSession(request.getfixturevalue("connect_url"))
        request.addfinalizer(spark.client.close)
    out = broker.queue("out")
    options = out.spark_options(sinkId="etl")
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "0.txt").write_text("a\nb\n")

    def run(*values):
        def write_one(rows, batch, style):
            if style == "raw":
                register(rows.sparkSession)
                writer = rows.selectExpr("to_json(struct(*)) AS body").write.format("embedq")
                writer.mode("append").options(**options, batchId=batch).save()
            else:
                write(rows, options, batchId=batch)

        def write_all(rows, batch):
            if place == "job group":  # it has the format of a run id, but is the same in each run
                rows.sparkSession.sparkContext.setJobGroup(str(UUID(int=1)), "etl")
            for value, style in zip(values, styles, strict=False):
                part = rows.where(rows.value == value).selectExpr("value", "uuid() AS random")
                if place == "thread":
                    with ThreadPoolExecutor(1) as pool:
                        pool.submit(write_one, part, batch, style).result()
                else:
                    write_one(part, batch, style)

        writer = spark.readStream.text(str(tmp_path / "in")).writeStream.foreachBatch(write_all)
        writer.option("checkpointLocation", str(tmp_path / "checkpoint"))
        run_query(writer.trigger(availableNow=True).start)

    for _ in range(2):  # the restart skips the first write, but must not skip the second
        with pytest.raises(Exception, match="second write with other rows"):
            run("a", "b")
    run("a")
    assert [json.loads(each.body)["value"] for each in out.peek(9)] == ["a"]


def test_repeated_write_outside_a_stream_is_skipped_in_the_same_session(spark, broker):
    out = broker.queue("out")
    for _ in range(2):
        write(spark.sql("SELECT uuid() AS random"), out, sinkId="etl", batchId=1)
    assert len(out.peek(9)) == 1
