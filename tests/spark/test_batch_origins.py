"""A sink distinguishes a retry from a different batch with the same number."""

import json
import shutil

import pytest

from embedq import Broker, InvalidOption, MessagesGone, WrongVersion
from embedq.broker.puts.staging import stage_publish
from embedq.spark import run_query
from tests.spark import direct
from tests.spark.checkpoints import forget_batch, plan, suggested_start

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True)]


def stored(broker):
    return [each.body for each in broker.queue("out").peek(99)]


def publish(broker, batch, *tasks, **options):
    given = broker.queue("out").spark_options(sinkId="etl", **options)
    writer = direct.writer_of(given, streaming=True)
    writer.commit([writer.write(direct.bodies(*task.encode().split())) for task in tasks], batch)


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.system)])
def location(request, tmp_path):
    is_file = request.param == "sqlite"
    return tmp_path / "origins.db" if is_file else request.getfixturevalue("postgres_url")


@pytest.mark.parametrize("rows", ["c d", "c"])
def test_other_rows_with_the_same_offsets_are_a_retry(location, tmp_path, caplog, rows):
    for attempt in ("a b", "b a", rows):
        with Broker(location) as broker:
            publish(broker, 0, attempt, **plan(tmp_path / "query", 2))
            assert stored(broker) == [b"a", b"b"]
    assert "skipping" not in caplog.text


def test_without_offsets_only_the_same_rows_are_skipped_silently(broker, caplog):
    publish(broker, 0, "a b c")
    publish(broker, 0, "c", "b a")
    assert "skipping" not in caplog.text
    publish(broker, 0, "a b d")
    assert "skipping batch 0, whose rows may differ" in caplog.text
    assert stored(broker) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("older", ["skip", "error"])
@pytest.mark.parametrize("ends", [(1, 4), (1, 2, 4)], ids=["older", "newest"])
def test_rewound_batch_with_new_rows_fails_and_gives_the_start(broker, tmp_path, ends, older):
    for number, row in enumerate("abc"):
        publish(broker, number, row, **plan(tmp_path / "query", 1, 2, 3))
    with pytest.raises(InvalidOption, match="older checkpoint") as caught:
        publish(broker, len(ends) - 1, "d", olderBatches=older, **plan(tmp_path / "query", *ends))
    assert json.loads(suggested_start(caught.value)) == {"v": 1, "seq": 3, "db": "d", "epoch": 7}
    assert stored(broker) == [b"a", b"b", b"c"]


def test_older_batch_is_skipped_only_on_request_and_with_a_warning(broker, tmp_path, caplog):
    options = plan(tmp_path / "query", 1, 2)
    for number, row in enumerate("ab"):
        publish(broker, number, row, **options)
    with pytest.raises(InvalidOption, match="batch 1"):
        publish(broker, 0, "a", **options)
    publish(broker, 0, "a", olderBatches="skip", **options)
    assert "skipping batch 0" in caplog.text
    assert stored(broker) == [b"a", b"b"]


def test_hint_does_not_give_the_offset_of_another_query(broker, tmp_path):
    publish(broker, 0, "a", **plan(tmp_path / "one", 5))
    with pytest.raises(InvalidOption, match="startingOffsets=earliest"):
        publish(broker, 0, "b c", **plan(tmp_path / "other", 5))


def test_start_after_lost_batches_survives_the_cleanup_of_the_checkpoint(broker, tmp_path):
    options = plan(tmp_path / "query", 1, 2, 3)
    publish(broker, 0, "a", **options)
    (tmp_path / "query" / "offsets" / "0").unlink()
    with pytest.raises(MessagesGone, match="expected batch 1") as caught:
        publish(broker, 2, "c", **options)
    assert json.loads(suggested_start(caught.value))["seq"] == 1


def test_origin_is_ignored_after_a_batch_from_an_earlier_release(broker):
    publish(broker, 0, "a")
    admin = broker.backend.admin
    assert admin.batch_origin("out", "etl", 0)
    stage_publish(broker.backend, broker.backend.queues["out"], "etl", 1, [])
    assert admin.batch_origin("out", "etl", 1) is None


def test_starting_offset_keeps_the_deletions_that_its_query_had_accepted():
    offset = {"v": 1, "seq": 1, "db": "d", "epoch": 7, "gone": {"2": 9}, "queues": ["q"]}
    options = {"path": "q.db", "subscribe": "q", "startingOffsets": json.dumps(offset)}
    assert direct.stream_of(options)._options.start.to_json() == offset


def test_sink_continues_after_a_batch_without_an_origin(broker, tmp_path):
    options = plan(tmp_path / "query", 1, 2, 3)
    publish(broker, 0, "a", **options)
    engine = broker.backend
    stage_publish(engine, engine.queues["out"], "etl", 1, [])  # as releases up to 0.5.0 stored it
    assert engine.admin.batch_origin("out", "etl", 1) is None
    with pytest.raises(InvalidOption, match="startingOffsets=earliest") as caught:
        publish(broker, 0, "a", **options)
    assert "olderBatches" not in str(caught.value)
    for row in ("b", "x"):
        publish(broker, 2, row, **options)
    assert stored(broker) == [b"a", b"b"]


def test_single_use_sink_stores_no_origin(broker):
    writer = direct.writer_of(broker.queue("out").spark_options())
    result = writer.write(direct.bodies(b"a"))
    writer.commit([result])
    assert stored(broker) == [b"a"]
    assert broker.backend.admin.batch_origin("out", result.sink, 0) is None


def test_wrong_version_fails_a_commit_without_a_retry(broker, monkeypatch):
    calls = []

    def refuse(*arguments, **_):
        calls.append(arguments)
        raise WrongVersion("the host runs another release")

    monkeypatch.setattr("embedq.broker.puts.staging.PublishTask.run", refuse)
    with pytest.raises(WrongVersion):
        publish(broker, 0, "a")
    assert (len(calls), stored(broker)) == (1, [])


@pytest.mark.parametrize("foreach", [True, False], ids=["foreachBatch", "sink"])
def test_stream_retries_a_random_column_and_refuses_a_rewound_batch(
    spark, broker, tmp_path, foreach
):
    from embedq.spark import read_stream, write, write_stream

    orders, out = broker.queue("orders", retain="1d"), broker.queue("out")

    def run(name="checkpoint", start="earliest"):
        rows = read_stream(spark, orders, schema="n long", startingOffsets=start)
        rows, location = rows.selectExpr("n", "uuid() AS random"), str(tmp_path / name)
        once = {"availableNow": True}
        if foreach:
            writer = rows.writeStream.option("checkpointLocation", location).trigger(**once)
            writer.foreachBatch(lambda df, n: write(df, out, sinkId=name, batchId=n))
            run_query(writer.start)
        else:
            run_query(lambda: write_stream(rows, out, checkpoint=location, trigger=once))
        return [json.loads(body)["n"] for body in stored(broker)]

    first = orders.put({"n": 1})
    run()
    forget_batch(tmp_path, 0)
    assert run() == [1]
    for log in ("offsets", "commits"):
        shutil.rmtree(tmp_path / "checkpoint" / log)
    orders.cancel(first.id)
    orders.put({"n": 2})
    with pytest.raises(Exception, match="older checkpoint") as caught:
        run()
    assert run("new", suggested_start(caught.value)) == [1, 2]
