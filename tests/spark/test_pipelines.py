"""The archive, triage and redrive pipelines."""

from __future__ import annotations

import shutil

import pytest

from embedq import Broker
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import InvalidOption
from embedq.message import ErrorInfo
from embedq.policy import QueuePolicy
from tests.polling import wait_until
from tests.spark.archives import archived

FRAME = 'File "/srv/app.py", line {n}, in {name}\n'


@pytest.fixture
def path(tmp_path):
    """A closed database with five acked messages and six dead letters of two causes."""
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy(retain_ms=86_400_000))
        engine.put_many(queue, [b"%d" % n for n in range(11)])
        for n, lease in enumerate(engine.claim(engine.group(queue), 11)):
            if n < 5:
                engine.ack(lease)
            elif n < 9:
                text = FRAME.format(n=n, name="ship")
                engine.reject(lease, "no", ErrorInfo("ValueError", f"order {n}", text))
            else:
                engine.reject(
                    lease, "no", ErrorInfo("KeyError", "x", FRAME.format(n=1, name="pay"))
                )
    return path


def options(path, **more):
    return {"path": str(path), "subscribe": "orders", **more}


def test_archive_contains_each_delivery_once_after_an_interrupted_batch(spark, path, tmp_path):
    from pyarrow import dataset

    from embedq.spark.dependencies import spark_version
    from embedq.spark.pipelines import archive

    progress = []
    folder = tmp_path / "archive"
    first = archive(
        spark,
        options(path, maxOffsetsPerTrigger="6" if spark_version() >= (4, 2) else ""),
        folder,
        progress=lambda batches, rows: progress.append((batches, rows)),
    )
    assert first.rows == 11
    assert sum(rows for _, rows in progress) == 11
    with pytest.raises(InvalidOption, match="'mail,orders'"):
        archive(spark, options(path, subscribe="orders, mail"), folder)

    # Simulate a kill after the last batch was written but before Spark committed it.
    commits = folder / "_checkpoint" / "history" / "commits"
    last = max(
        (file for file in commits.iterdir() if file.name.isdigit()), key=lambda f: int(f.name)
    )
    last.unlink()
    (commits / f".{last.name}.crc").unlink(missing_ok=True)
    with Broker(path) as broker:
        broker.queue("orders").put(b"later")
        broker.queue("orders").get(60).ack()
    again = archive(spark, options(path), folder)
    assert again[:2] == (2, 1), "the repeated batch must add no rows"
    rows = dataset.dataset(folder / "history", partitioning="hive").to_table().to_pylist()
    assert len(rows) == len({row["id"] for row in rows}) == 12
    assert [row["outcome"] for row in rows].count("acked") == 6


def test_triage_counts_causes_and_redrive_moves_the_selected_ones(spark, path):
    from embedq.spark.pipelines import redrive, triage

    causes = triage(spark, options(path))
    assert [(c.type, c.place, c.letters) for c in causes] == [
        ("ValueError", "app:ship", 4),
        ("KeyError", "app:pay", 2),
    ]
    assert [len(c.ids) for c in causes] == [3, 2]
    assert causes[0].first <= causes[0].last
    assert causes[0].message.startswith("order ")

    with Broker(path) as broker:
        queue = broker.queue("orders")
        moved = redrive(spark, options(path), queue.dead, [causes[1].fingerprint])
        assert moved == 2
        again = [one.body for one in queue.peek(20) if "redriven-from" in (one.headers or {})]
        assert sorted(again) == [b"10", b"9"]
        assert {letter.id for letter in queue.dead.list()} >= set(causes[0].ids)
        assert queue.stats().dead == 4


def test_redrive_moves_the_messages_of_an_ordering_key_in_put_order(spark, tmp_path):
    from embedq.spark.pipelines import redrive, triage

    with Broker(tmp_path / "orders.db") as broker:
        queue = broker.queue("orders")
        queue.put(b"created", ordering_key="a")
        queue.put(b"paid", ordering_key="a", ttl="100ms")
        created = queue.get(timeout=0)
        wait_until(lambda: queue.stats().dead)
        queue.put(b"child")
        queue.get(timeout=0).reject("failed")
        created.reject("failed")
        assert [letter.body for letter in queue.dead.list()] == [b"paid", b"child", b"created"]

        redrive(spark, queue, queue.dead, [each.fingerprint for each in triage(spark, queue)])
        assert [message.body for message in queue.peek(3)] == [b"child", b"created", b"paid"]


def test_redrive_does_not_count_a_job_whose_unique_key_is_held(spark, tmp_path):
    from embedq.spark.pipelines import redrive, triage

    broker = Broker(tmp_path / "jobs.db")
    job, queue = broker.job(lambda: None, name="orders"), broker.queue("orders")
    try:
        for _ in range(2):
            job.using(unique_key="k").enqueue()
            queue.get(timeout=0).reject("failed")
        (cause,) = triage(spark, queue)
        assert redrive(spark, queue, queue.dead, [cause.fingerprint]) == 1
        assert queue.stats().dead == 1
    finally:
        broker.stop()


def test_triage_breaks_timestamp_ties_by_id(spark, tmp_path):
    from embedq.spark.pipelines import triage

    path = tmp_path / "once.db"
    with open_engine(path, clock=VirtualClock(), maintenance=False) as engine:
        queue = engine.queue("orders")
        engine.put_many(queue, [b""] * 40)
        for n, lease in enumerate(engine.claim(engine.group(queue), 40)):
            trace = f'File "/srv/app.py", line {n}, in ship\n'
            engine.reject(lease, "no", ErrorInfo("ValueError", f"order {n}", trace))
    (cause,) = triage(spark, options(path))
    assert (cause.letters, cause.first) == (40, cause.last)
    assert cause.message == "order 0"


def test_invalid_arguments(spark, path):
    from embedq.spark.pipelines import archive, redrive

    with pytest.raises(InvalidOption, match="fingerprint"):
        redrive(spark, options(path), Broker(path).queue("orders").dead, [])
    with pytest.raises(InvalidOption, match="s3://bucket/x"):
        archive(spark, options(path), "s3://bucket/x")


def test_archive_commits_its_group_and_detects_a_recreated_database(spark, tmp_path):
    from embedq.spark.pipelines import archive

    with Broker(tmp_path / "q.db") as broker:
        queue = broker.queue("orders")
        queue.put_many([b"a", b"b", b"c"])
        given = queue.spark_options(group="lake", include="messages")
        assert archive(spark, given, tmp_path / "archive").rows == 3
        assert queue.group("lake").stats().waiting == 0
    with Broker(tmp_path / "new.db") as broker:
        queue = broker.queue("orders", retain="1d")
        queue.put_many([b"x"] * 8)
        with pytest.raises(Exception, match="MessagesGone"):
            archive(spark, queue.spark_options(include="messages"), tmp_path / "archive")
        shutil.rmtree(tmp_path / "archive/_checkpoint")  # as the error suggests
        for rows in (8, 1):
            done = archive(spark, queue.spark_options(include="messages"), tmp_path / "archive")
            assert done.rows == rows
            queue.put(b"y")
    assert archived(tmp_path / "archive/messages", "body") == [b"a", b"b", b"c", *[b"x"] * 8, b"y"]


def test_archive_contains_each_row_once_after_restoring_a_checkpoint(spark, path, tmp_path):
    from embedq.spark.pipelines import archive

    folder = tmp_path / "archive"
    archive(spark, options(path), folder)
    shutil.copytree(folder / "_checkpoint", tmp_path / "backup")
    with Broker(path) as broker:
        queue = broker.queue("orders")
        for restore in (False, True):
            queue.put(b"later")
            queue.get(60).ack()
            if restore:
                shutil.rmtree(folder / "_checkpoint")
                shutil.copytree(tmp_path / "backup", folder / "_checkpoint")
            files = set(folder.rglob("*.parquet"))
            assert archive(spark, options(path), folder).rows == 1
            assert files < set(folder.rglob("*.parquet"))
    ids = archived(folder / "history", "id")
    assert len(ids) == len(set(ids)) == 13


@pytest.mark.parametrize("finished", [True, False])
def test_repeated_batch_is_rewritten_only_if_it_was_unfinished(spark, path, tmp_path, finished):
    from embedq.spark.pipelines import archive

    folder = tmp_path / "archive"
    archive(spark, options(path, include="dead"), folder)
    shutil.rmtree(folder / "_checkpoint/dead/commits")
    if finished:
        with Broker(path) as broker:
            broker.queue("orders").dead.redrive(all=True)
    else:
        shutil.rmtree(folder / "dead")
        (folder / "dead/batch=00000000/_temporary").mkdir(parents=True)
    archive(spark, options(path, include="dead"), folder)
    assert archived(folder / "dead", "number") == [1, 2, 3, 4, 5, 6]
