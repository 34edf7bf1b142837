"""An archive after data loss or the removal of its checkpoint."""

import logging
import shutil
from contextlib import contextmanager

import pytest

from embedq import Broker
from embedq.errors import InvalidOption, MessagesGone, NotRetained, QueueNotFound
from embedq.spark import pipelines
from tests.spark.archives import archived
from tests.spark.direct import expire as expire_rows


@pytest.fixture
def warnings(caplog):
    """Return and clear the warnings of embedq.spark."""
    caplog.set_level(logging.WARNING, "embedq.spark")

    def take():
        found = [each.getMessage() for each in caplog.records if each.name == "embedq.spark"]
        caplog.clear()
        return found

    return take


@contextmanager
def raises_short(kind, spark_class):
    """Expect an embedq error that is also the Spark exception of earlier releases."""
    with pytest.raises(kind) as caught:
        yield
    error = caught.value
    assert isinstance(error, spark_class)
    assert str(error) == f"embedq.errors.{kind.__name__}: {error.message}\nhint: {error.hint}"
    assert len(str(error)) < 400
    assert "SQLSTATE" not in str(error)
    error.getSqlState()


def process(path, count, *, expire=False):
    """Ack messages and, if `expire` is set, let retention delete all history."""
    from embedq.broker.host import open_engine
    from embedq.clock import VirtualClock
    from embedq.policy import QueuePolicy

    clock = VirtualClock()
    with open_engine(path, clock=clock, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy(retain_ms=1000))
        engine.put_many(queue, [b"x"] * count)
        for lease in engine.claim(engine.group(queue), count):
            engine.ack(lease)
        if expire:
            expire_rows(engine, clock)
    return {"path": str(path), "subscribe": "orders"}


@pytest.mark.long
def test_gap_is_an_error_with_the_checkpoint_and_a_warning_without(spark, tmp_path, warnings):
    from pyspark.errors.exceptions.captured import StreamingQueryException

    path, folder = tmp_path / "q.db", tmp_path / "archive"
    source = process(path, 10)
    pipelines.archive(spark, source, folder)
    process(path, 10, expire=True)
    process(path, 5)
    removed, released = (shutil.copytree(folder, tmp_path / name) for name in ("a", "b"))
    with raises_short(MessagesGone, StreamingQueryException):
        pipelines.archive(spark, source, folder)
    assert warnings() == []
    (released / "history/_archive.json").unlink(missing_ok=True)  # as written by 0.2.0
    for each in (removed, released):
        shutil.rmtree(each / "_checkpoint")
    for each, keywords in [(removed, {}), (released, {}), (folder, {"failOnDataLoss": "false"})]:
        assert pipelines.archive(spark, source, each, **keywords).rows == 5
        (warning,) = warnings()
        assert "retention deleted" in warning
        assert len(archived(each / "history", "id")) == 15

    shutil.rmtree(removed / "_checkpoint")
    assert pipelines.archive(spark, source, removed).rows == 0
    assert warnings() == [], "no further rows were lost"
    shutil.rmtree(removed / "_checkpoint")
    process(path, 1)
    pipelines.archive(spark, source, removed, startingOffsets="latest")
    assert "starts at" in warnings()[0]


def test_queues_cannot_change_without_the_checkpoint(spark, tmp_path, warnings):
    folder = tmp_path / "archive"
    with Broker(tmp_path / "q.db") as broker:
        orders, mail = broker.queue("orders"), broker.queue("mail", retain="1d")
        keywords = {"include": "messages", "group": "lake"}
        orders.put(b"x")
        assert pipelines.archive(spark, orders, folder, **keywords).rows == 1
        shutil.rmtree(folder / "_checkpoint")
        with pytest.raises(InvalidOption, match="separate folder"):
            pipelines.archive(spark, orders, folder, subscribe="orders,mail", **keywords)
        (folder / "messages/_archive.json").unlink()  # as written by 0.2.0
        with pytest.raises(InvalidOption, match="separate folder"):
            pipelines.archive(spark, mail, folder, **keywords)
        orders.group("lake").remove()
        orders.put(b"y")
        assert pipelines.archive(spark, orders, folder, **keywords).rows == 1
        assert "group 'lake'" in warnings()[0]


def test_pipelines_accept_queues_and_keyword_options(spark, tmp_path):
    from pyspark.errors import PySparkException, StreamingQueryException

    with Broker(tmp_path / "q.db") as broker:
        queue, copies = broker.queue("orders"), broker.queue("copies")
        queue.put(b"x")
        queue.get(60).reject("no")
        with raises_short(NotRetained, StreamingQueryException):
            pipelines.archive(spark, queue, tmp_path / "archive")
        with raises_short(QueueNotFound, PySparkException):
            pipelines.triage(spark, queue, subscribe="missing")
        (cause,) = pipelines.triage(spark, queue)
        assert pipelines.replay(spark, queue, copies, dead=True, minPartitions=1).put == 1
        assert pipelines.replay(spark, queue.spark_options(), copies, dead=True).put == 0
        with pytest.raises(InvalidOption, match="does not support states"):
            pipelines.report(spark, queue, tmp_path / "report", states="dead")
        assert pipelines.redrive(spark, queue, queue, [cause.fingerprint]) == 1
        for call in (
            lambda: pipelines.archive(spark, "orders", tmp_path),
            lambda: pipelines.triage(spark, 1),
            lambda: pipelines.report(spark, 1, tmp_path),
            lambda: pipelines.replay(spark, queue, "copies"),
        ):
            with pytest.raises(InvalidOption, match="must be a Queue"):
                call()
        with pytest.raises(InvalidOption, match="archive directory"):
            pipelines.report(spark, tmp_path, tmp_path, startingTimestamp=1)


@pytest.mark.long
def test_replay_distinguishes_the_messages_to_which_a_restore_gave_one_id(
    spark, tmp_path, monkeypatch
):
    # Releases up to 0.10 skipped no seqs, and their archives remain.
    monkeypatch.setattr("embedq.storage.sqlite.skip_lost_seqs", lambda reserved: reserved)
    folder, ids = tmp_path / "archive", set()
    with Broker(tmp_path / "q.db") as broker:
        broker.queue("orders", retain="1d")
    for body in (b"lost", b"new"):
        with Broker(shutil.copy(tmp_path / "q.db", tmp_path / f"{body.decode()}.db")) as broker:
            queue = broker.queue("orders", bytes)
            ids.add(queue.put(body).id)
            queue.get(60).ack() if body == b"lost" else queue.get(60).reject("no")
            for include in ("history", "messages"):
                pipelines.archive(spark, queue, folder, include=include, failOnDataLoss=False)
    assert len(ids) == 1
    with Broker(tmp_path / "copies.db") as broker:
        copies = broker.queue("copies", bytes)
        pipelines.replay(spark, folder, copies, outcomes=["dead"])
        assert [each.body for each in copies.peek(9)] == [b"new"]
