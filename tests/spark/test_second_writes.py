"""A second write with the same `sinkId` in one batch is refused, and a retry is skipped."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import product
from uuid import UUID

import pytest

from embedq import Broker, InvalidOption
from embedq.spark import register, run_query, write
from embedq.spark.dependencies import spark_version
from tests.spark import direct
from tests.spark.checkpoints import plan

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True)]


def stage(queue, run, batch, *bodies, session=None, **options):
    """Run the tasks of a write, and return the function that commits it.

    `run` is the id that `write()` finds, and `session` the one that the tasks find.
    """
    options = queue.spark_options(sinkId="etl", batchId=batch, **options)
    writer = direct.writer_of(options | ({"_run": run} if run else {}))
    result = replace(writer.write(direct.bodies(*bodies)), run=session)
    return lambda: writer.commit([result])


def stored(queue):
    return [each.body for each in queue.peek(9)]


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


@pytest.mark.parametrize("has_offsets", [True, False])
def test_no_attempt_drops_a_second_write_whichever_ids_are_known(broker, tmp_path, has_offsets):
    options = plan(tmp_path / "query", 2) if has_offsets else {}
    known = [(), ("run",), ("session",), ("run", "session")]

    def write_one(queue, attempt, kinds, body):
        run, session = (kind + attempt if kind in kinds else None for kind in ("run", "session"))
        stage(queue, run, 0, body, session=session, **options)()

    for number, (first, second) in enumerate(product(known, repeat=2)):
        queue = broker.queue(f"out{number}")
        for attempt in "12":
            write_one(queue, attempt, first, b"first")
            with pytest.raises(InvalidOption, match="second write") as caught:
                write_one(queue, attempt, second, b"second")
            assert "its own sinkId" in caught.value.hint
        if first:  # the retry has a nondeterministic column
            write_one(queue, "3", first, b"other")
        assert stored(queue) == [b"first"]


@pytest.mark.parametrize("rows", [[b"x", b"y"], [b"x"]])
def test_unrecognized_retry_with_other_rows_is_skipped_on_request(broker, rows):
    queue = broker.queue("out")
    stage(queue, None, 0, b"a", b"b")()
    stage(queue, None, 0, b"b", b"a")()
    with pytest.raises(InvalidOption, match="retry or a second write") as caught:
        stage(queue, None, 0, *rows)()
    assert "olderBatches=skip" in caught.value.hint
    stage(queue, None, 0, *rows, olderBatches="skip")()
    stage(queue, None, 1, b"c")()
    assert stored(queue) == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    ("origin", "run"), [('{"digest": 1}', "run"), (None, "run"), (None, None)]
)
def test_batch_of_an_earlier_release_can_be_retried(broker, origin, run):
    queue = broker.queue("out")
    writer = direct.writer_of(queue.spark_options(sinkId="etl", batchId=0))
    parts = [writer.write(direct.bodies(b"a")).part]
    broker.backend.admin.stage_publish("out", "etl", 0, parts, "error", None, origin)
    stage(queue, run, 0, b"b")()
    assert stored(queue) == [b"a"]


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
        ("other session", ("typed", "raw")),
        ("job group", ("raw", "raw")),
        ("query", ("typed", "typed")),
    ],
    ids=["thread", "connect", "other-session", "job-group", "query"],
)
def test_foreach_batch_refuses_a_second_write_and_skips_a_retry(
    request, spark, broker, tmp_path, place, styles
):
    if place == "connect":
        from pyspark.sql.connect.session import SparkSession

        spark = SparkSession(request.getfixturevalue("connect_url"))
        request.addfinalizer(spark.client.close)
    out = broker.queue("out")
    options = out.spark_options(sinkId="etl")
    (tmp_path / "in").mkdir()
    (tmp_path / "in" / "0.txt").write_text("a\nb\n")

    # Earlier servers run the function's commands in the client's session, not the stream's.
    is_recognized = place != "other session" and (place != "connect" or spark_version() >= (4, 3))
    other = spark if place == "other session" else None

    def run(*values, **extra):
        def write_one(rows, batch, style):
            if style == "raw":
                register(rows.sparkSession)
                writer = rows.selectExpr("to_json(struct(*)) AS body").write.format("embedq")
                writer.mode("append").options(**options, **extra, batchId=batch).save()
            else:
                write(rows, options, **extra, batchId=batch)

        def write_all(rows, batch):
            if place == "job group":  # it has the format of a run id, but is the same in each run
                rows.sparkSession.sparkContext.setJobGroup(str(UUID(int=1)), "etl")
            for value, style in zip(values, styles, strict=False):
                source = rows if other is None else other.read.text(str(tmp_path / "in"))
                part = source.where(f"value = '{value}'").selectExpr("value", "uuid() AS random")
                if place in {"thread", "other session"}:
                    with ThreadPoolExecutor(1) as pool:
                        pool.submit(write_one, part, batch, style).result()
                else:
                    write_one(part, batch, style)

        writer = spark.readStream.text(str(tmp_path / "in")).writeStream.foreachBatch(write_all)
        writer.option("checkpointLocation", str(tmp_path / "checkpoint"))
        run_query(writer.trigger(availableNow=True).start)

    for _ in range(2):  # the restart skips the first write, but must not skip the second
        with pytest.raises(Exception, match="second write"):
            run("a", "b")
    run("a", **({} if is_recognized else {"olderBatches": "skip"}))
    assert [json.loads(each.body)["value"] for each in out.peek(9)] == ["a"]


def test_repeated_write_outside_a_stream_must_have_the_same_rows(spark, broker):
    out = broker.queue("out")
    for _ in range(2):
        write(spark.sql("SELECT 1 AS n"), out, sinkId="etl", batchId=1)
    with pytest.raises(Exception, match="retry or a second write"):
        write(spark.sql("SELECT 2 AS n"), out, sinkId="etl", batchId=1)
    assert stored(out) == [b'{"n":1}']


def test_later_batch_of_a_stream_with_the_same_batch_id_is_not_a_retry(spark, broker, tmp_path):
    def run(name):
        (tmp_path / "in" / name).write_text(name)
        writer = spark.readStream.text(str(tmp_path / "in")).writeStream
        writer.foreachBatch(lambda rows, _: write(rows, out, sinkId="etl", batchId=20270105))
        writer.option("checkpointLocation", str(tmp_path / "checkpoint"))
        run_query(writer.trigger(availableNow=True).start)

    out = broker.queue("out")
    (tmp_path / "in").mkdir()
    run("a")
    with pytest.raises(Exception, match="second write"):
        run("b")
