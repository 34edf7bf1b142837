"""Consumers with `spark=`: labels, progress, cancellation and error handling."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from embedq import Broker, Delivery, Queue, RetryPolicy
from embedq.spark import cancel_job, register, running_jobs
from embedq.telemetry.catalogue import CATALOGUE
from embedq.telemetry.events import Notice
from tests.workers.process_app import is_running

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

TIMEOUT_S = 60.0
QUICK = RetryPolicy(max_attempts=2, base=0)


class App:
    """A running broker with one queue and a record of its events."""

    def __init__(self, path: Path) -> None:
        self.broker = Broker(path, grace="60s")
        self.orders: Queue[Any] = self.broker.queue("nightly", retry=QUICK)
        self.notices: list[Notice] = []
        self.broker.on("*", self.notices.append)
        self.broker.start()

    def events(self, event: str) -> list[Notice]:
        return [notice for notice in self.notices if notice.name == event]

    def wait_for(self, event: str) -> threading.Event:
        happened = threading.Event()
        self.broker.on(event, lambda _: happened.set())
        return happened


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    app = App(tmp_path / "q.db")
    yield app
    app.broker.stop()
    for notice in app.notices:
        assert set(notice.fields) == set(CATALOGUE[notice.name].fields), notice
        assert "None" not in notice.text.splitlines()[0]


def wait_until(condition: Callable[[], object]) -> None:
    pause = threading.Event()
    for _ in range(int(TIMEOUT_S / 0.05)):
        if condition():
            return
        pause.wait(0.05)
    raise AssertionError("timed out waiting for the condition")


def long_job(spark: SparkSession, marks: Path, attempt: int = 1) -> None:
    """Run a job for minutes. Its workers append their pid to `marks` five times a second."""
    path = str(marks)

    def work(batches):
        import os
        import time
        from pathlib import Path

        for batch in batches:
            for _ in range(1_500):
                with Path(path).open("a", encoding="utf-8") as log:
                    log.write(f"{attempt} {os.getpid()}\n")
                time.sleep(0.2)
            yield batch

    spark.range(2, numPartitions=2).mapInArrow(work, "id long").collect()


def test_handler_can_write_with_the_embedq_format(spark: SparkSession, app: App) -> None:
    """Spark looks up write formats in the active session of the calling thread."""
    results = app.broker.queue("results", str)
    options = results.spark_options()

    @app.orders.consumer(spark=lambda: spark)
    def handle(_: str) -> None:
        spark.range(3).selectExpr("cast(id AS string) AS body").write.format("embedq").options(
            **options
        ).mode("append").save()

    app.orders.put("go")
    wait_until(lambda: app.orders.stats().length == 0)
    assert sorted(message.body for message in results.peek(10)) == [b"0", b"1", b"2"]


def test_other_thread_can_write_after_register(spark: SparkSession, app: App) -> None:
    results = app.broker.queue("results", str)
    failed: list[Exception] = []

    def write() -> None:
        try:
            read = spark.read.format("embedq").options(**app.orders.spark_options())
            assert read.load().count() == 0  # reading needs no registration
            register(spark)
            rows = spark.range(3).selectExpr("cast(id AS string) AS body")
            rows.write.format("embedq").options(**results.spark_options()).mode("append").save()
        except Exception as error:  # noqa: BLE001
            failed.append(error)

    thread = threading.Thread(target=write)
    thread.start()
    thread.join(TIMEOUT_S)
    assert failed == []
    assert results.stats().length == 3


def workers_left(marks: Path) -> list[int]:
    """List the Python workers that left a mark and have not ended."""
    written = marks.read_text().splitlines() if marks.exists() else []
    return sorted(filter(is_running, {int(line.split()[1]) for line in written}))


def has_started(marks: Path) -> bool:
    return marks.exists() and marks.read_text() != ""


def test_jobs_are_labelled_per_message(app, spark):
    seen: list[dict[str, str | None]] = []
    both = threading.Event()

    @app.orders.consumer(spark=lambda: spark)
    def handle(body: int, spark: SparkSession, delivery: Delivery[int]) -> None:
        context = spark.sparkContext
        assert spark.range(body).count() == body
        properties = {name: context.getLocalProperty(f"spark.{name}") for name in NAMES}
        seen.append({**properties, "id": delivery.id, "tags": str(sorted(context.getJobTags()))})
        if len(seen) == 2:
            both.set()

    app.orders.put_many([10, 20])
    assert both.wait(TIMEOUT_S)
    for one in seen:
        assert one["jobGroup.id"] == f"embedq/nightly/default/{one['id']}/1"
        assert f"message={one['id']}" in str(one["job.description"])
        assert one["scheduler.pool"] == "nightly"
        assert one["job.interruptOnCancel"] == "true"
        assert f"embedq-{one['id']}-1-" in str(one["tags"])
        assert str(one["tags"]).count("embedq-") == 1
    tracker = spark.sparkContext.statusTracker()
    assert tracker.getJobIdsForGroup(str(seen[0]["jobGroup.id"]))
    wait_until(lambda: app.orders.stats().length == 0)


NAMES = ("jobGroup.id", "job.description", "scheduler.pool", "job.interruptOnCancel")


def test_progress_is_reported_while_a_job_runs(app, spark, tmp_path):
    shown = threading.Event()
    deliveries: list[Delivery[int]] = []

    @app.orders.consumer(spark=lambda: spark)
    def handle(body: int, delivery: Delivery[int]) -> None:
        deliveries.append(delivery)
        spark.range(4, numPartitions=4).mapInArrow(
            block_later_partitions(tmp_path), "id long"
        ).count()

    def on_progress(notice: Notice) -> None:
        if notice.fields["done"]:
            shown.set()

    app.broker.on("job_progress", on_progress)
    receipt = app.orders.put(1)
    assert shown.wait(TIMEOUT_S)
    (job,) = running_jobs()
    assert (job.queue, job.group, job.id, job.attempt) == ("nightly", "default", receipt.id, 1)
    assert (job.cancelled, job.jobs) == (None, 1)
    assert 0 < job.done < job.tasks
    assert deliveries[0].progress == (job.done, job.tasks)
    (tmp_path / "go").touch()
    wait_until(lambda: app.orders.stats().length == 0)
    assert running_jobs() == []


def block_later_partitions(folder: Path) -> Callable[[Any], Iterator[Any]]:
    """Return work that waits for a file, except in the first partitions."""
    go = str(folder / "go")

    def work(batches: Any) -> Iterator[Any]:
        import time
        from pathlib import Path

        for batch in batches:
            while batch.num_rows and batch["id"][0].as_py() >= 2 and not Path(go).exists():
                time.sleep(0.05)
            yield batch

    return work


def test_retry_after_timeout_starts_when_no_worker_is_left(app, spark, tmp_path):
    marks = tmp_path / "marks"
    done = threading.Event()
    survivors: list[int] = []

    spark.range(2, numPartitions=2).mapInArrow(lambda batches: batches, "id long").collect()

    @app.orders.consumer(spark=lambda: spark, timeout="3s")
    def handle(body: int, delivery: Delivery[int]) -> None:
        if delivery.attempt == 1:
            long_job(spark, marks)
        else:
            survivors.extend(workers_left(marks))
            done.set()

    app.orders.put(1)
    assert done.wait(TIMEOUT_S)
    assert survivors == [], "a worker of the first attempt was still running"
    (cancelled,) = app.events("job_cancelled")
    assert cancelled.fields["reason"] == "timeout"
    assert len(app.events("handler_timeout")) == 1
    assert app.events("stuck_slot") == []


def test_timeout_stops_only_the_handlers_streaming_query_before_the_retry(app, spark, tmp_path):
    (tmp_path / "empty").mkdir()
    idle = spark.readStream.text(str(tmp_path / "empty")).writeStream.format("noop")
    unrelated = idle.start()
    queries, active_at_retry = [unrelated], []

    @app.orders.consumer(spark=lambda: spark, timeout="3s")
    def handle(body: int, delivery: Delivery[int]) -> None:
        if delivery.attempt == 1:
            queries.append(idle.start())
            queries[-1].awaitTermination()
        else:
            active_at_retry.append([query.isActive for query in queries])

    try:
        app.orders.put(1)
        wait_until(lambda: active_at_retry)
    finally:
        for query in spark.streams.active:
            query.stop()
    assert active_at_retry == [[True, False]]
    assert app.events("stuck_slot") == []


def test_cancel_job_dead_letters_the_message(app, spark, tmp_path):
    marks = tmp_path / "marks"
    dead = app.wait_for("dead")

    @app.orders.consumer(spark=lambda: spark)
    def handle(body: int) -> None:
        long_job(spark, marks)

    receipt = app.orders.put(1)
    wait_until(lambda: has_started(marks))
    assert not cancel_job("f" * 32)
    assert cancel_job(receipt.id, "wrong month")
    assert dead.wait(TIMEOUT_S)
    (letter,) = app.orders.dead.list()
    assert letter.reason == "rejected"
    assert "wrong month" in letter.detail


def test_purge_cancels_the_job(app, spark, tmp_path):
    marks = tmp_path / "marks"
    ended = app.wait_for("job_cancelled")

    @app.orders.consumer(spark=lambda: spark)
    def handle(body: int) -> None:
        long_job(spark, marks)

    app.orders.put(1)
    wait_until(lambda: has_started(marks))
    assert app.orders.purge() == 1
    assert ended.wait(TIMEOUT_S)
    assert app.events("job_cancelled")[0].fields["reason"] == "lease_lost"


def test_drain_cancels_the_job_and_releases_the_message(spark, tmp_path):
    marks = tmp_path / "marks"
    app = App(tmp_path / "q.db")
    app.orders.consumer(spark=lambda: spark)(lambda body: long_job(spark, marks))
    app.orders.put(1)
    wait_until(lambda: has_started(marks))
    report = app.broker.stop(grace=0)
    assert report is not None
    assert workers_left(marks) == []
    assert (report.released, report.stuck) == (1, 0)
    assert app.events("job_cancelled")[0].fields["reason"] == "drain"
    again = App(tmp_path / "q.db")
    with again.orders.get(TIMEOUT_S) as delivery:
        assert delivery.attempt == 1
    again.broker.stop()


@pytest.mark.parametrize("query", ["SELECT nonsense FROM nowhere", "SELEC 1", "SELECT 'a' + INT"])
def test_invalid_query_is_dead_lettered_without_retry(app, spark, query):
    dead = app.wait_for("dead")
    app.orders.consumer(spark=lambda: spark)(lambda body: spark.sql(query).collect())
    app.orders.put(1)
    assert dead.wait(TIMEOUT_S)
    (letter,) = app.orders.dead.list()
    assert letter.reason == "rejected"
    assert "Exception" in letter.detail
    assert len(letter.attempts) == 1


def test_retry_on_overrides_the_classification(app, spark):
    from pyspark.errors import AnalysisException

    dead = app.wait_for("dead")
    policy = RetryPolicy(max_attempts=2, base=0, retry_on=AnalysisException)

    @app.orders.consumer(spark=lambda: spark, retry=policy)
    def handle(body: int) -> None:
        spark.table("not_yet_there").collect()

    app.orders.put(1)
    assert dead.wait(TIMEOUT_S)
    (letter,) = app.orders.dead.list()
    assert (letter.reason, len(letter.attempts)) == ("max_attempts", 2)


def test_task_error_follows_the_retry_policy(app, spark):
    dead = app.wait_for("dead")

    def broken(batches):
        raise ValueError("row 17 is broken")

    @app.orders.consumer(spark=lambda: spark)
    def handle(body: int) -> None:
        spark.range(1).mapInArrow(broken, "id long").collect()

    app.orders.put(1)
    assert dead.wait(TIMEOUT_S)
    (letter,) = app.orders.dead.list()
    assert (letter.reason, len(letter.attempts)) == ("max_attempts", 2)
    assert "row 17 is broken" in str(letter.attempts[-1].error)


@pytest.mark.long
def test_factory_failure_does_not_count_as_an_attempt(app, spark):
    attempts: list[int] = []
    calls: list[int] = []
    done = threading.Event()

    def factory() -> SparkSession:
        calls.append(1)
        if len(calls) == 1:
            raise ConnectionError("the cluster restarts")
        return spark

    @app.orders.consumer(spark=factory)
    def handle(body: int, delivery: Delivery[int]) -> None:
        attempts.append(delivery.attempt)
        done.set()

    app.orders.put_many([1, 2])
    assert done.wait(TIMEOUT_S)
    wait_until(lambda: app.orders.stats().length == 0)
    assert attempts == [1, 1]
    assert len(calls) == 2
    (lost,) = app.events("spark_lost")
    assert "the cluster restarts" in str(lost.fields["error"])


def test_a_batch_is_one_job(app, spark):
    sums: list[int] = []

    @app.orders.consumer(spark=lambda: spark, batch=10, linger="60s")
    def handle(bodies: list[int], spark: SparkSession) -> None:
        sums.append(spark.createDataFrame([(n,) for n in bodies], "n int").count())

    app.orders.put_many(list(range(10)))
    wait_until(lambda: app.orders.stats().length == 0)
    assert sums == [10]


def test_handler_failure_cancels_the_jobs_of_its_threads(app, spark, tmp_path):
    from pyspark import InheritableThread

    marks, left = tmp_path / "marks", []
    done = threading.Event()

    def expect_cancellation() -> None:
        with pytest.raises(Exception, match="cancelled"):
            long_job(spark, marks)

    @app.orders.consumer(spark=lambda: spark)
    def handle(body: int, delivery: Delivery[int]) -> None:
        if delivery.attempt == 2:
            left.extend(workers_left(marks))
            done.set()
            return
        thread = InheritableThread(target=expect_cancellation)
        thread.start()
        others.append(thread)
        wait_until(lambda: has_started(marks))
        raise ValueError("not this one")

    others: list[Any] = []
    app.orders.put(1)
    assert done.wait(TIMEOUT_S)
    others[0].join(TIMEOUT_S)
    assert left == []


def test_forced_cancellation_ends_the_tasks_of_an_interruptible_job(app, spark, tmp_path):
    marks = tmp_path / "marks"

    @app.broker.job(name="report", spark=lambda: spark, interruptible=True)
    def report(spark, is_long):
        if is_long:
            long_job(spark, marks)
        return spark.range(3).count()

    handle = report.enqueue(is_long=True)
    wait_until(lambda: has_started(marks))
    assert handle.cancel(force=True)
    assert report.enqueue(is_long=False).result(TIMEOUT_S) == 3
    wait_until(lambda: not workers_left(marks) and not app.broker.stats().stuck)
    assert handle.status().state == "cancelled"
    assert app.events("handler_failed") == app.events("handler_timeout") == []
