"""Archives and reports in any file system, and the commit of a batch."""

import json
import threading
from itertools import count
from pathlib import Path

import pytest

from embedq import Broker, InvalidOption
from embedq.errors import SparkFailed, StorageError
from embedq.spark import pipelines
from embedq.spark.pipelines import storage, writing
from embedq.spark.pipelines.batches import Dataset
from tests.spark import report_samples
from tests.spark.archives import archived

#: Hadoop caches a file system by its authority.
_authorities = (f"lake{n}" for n in count())
KINDS = (storage.LocalDirectory, storage.HadoopDirectory, storage.ConnectDirectory)


@pytest.fixture
def lake(spark, tmp_path):
    """The URI of a non-local Hadoop file system whose files are in `tmp_path / "lake"`."""
    authority = next(_authorities)
    (tmp_path / "lake").mkdir()
    mount = f"fs.viewfs.mounttable.{authority}.linkFallback"
    spark.conf.set(mount, (tmp_path / "lake").as_uri())
    yield f"viewfs://{authority}"
    spark.conf.unset(mount)


@pytest.mark.parametrize(
    ("location", "path"),
    [
        ("archive", "archive"),
        ("a:/b", "a:/b"),
        ("old:/b", "old:/b"),
        ("./dbfs:/b", "dbfs:/b"),
        (Path("hdfs:/b"), "hdfs:/b"),
        ("file:///a%20b/", "/a%20b"),
        ("FILE:/a", "/a"),
        ("file://host/a", None),
        ("dbfs:/b", None),
        ("hdfs:///b", None),
        ("old://b", None),
        ("s3a://bucket", None),
    ],
)
def test_location_is_a_path_or_a_uri(location, path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old:").mkdir()
    assert storage.local_path(location) == (path and tmp_path.resolve() / path)


def test_every_kind_of_directory_reads_what_the_others_wrote(spark, tmp_path):
    uri = f"file://{tmp_path}/a b%20[c]+é"
    local, hadoop, connect = every = [kind(spark, uri) for kind in KINDS]
    for each in every:
        assert (each.exists(), each.names(), each.read_record("x")) == (False, [], None)
    # Each kind replaces the record of each other kind.
    for number, writer in enumerate([local, hadoop, connect, local, connect, hadoop, local]):
        writer.write_record("_state/record.json", {"é": number})
        assert [each.read_record("_state/record.json") for each in every] == [{"é": number}] * 3
    spark.range(0, 5, 1, 2).selectExpr("string(id) id").write.parquet((local / "rows").uri)
    for each in every:
        names = (each / "rows").names()
        assert names == sorted(p.name for p in tmp_path.rglob("part-*.parquet"))
        assert (each.exists(), each.names()) == (True, ["rows"])
        assert each.count_rows([each / "rows" / name for name in names]) == 5
    local.write_record("rows/_commit/x.json", {"a": 1})
    assert connect.prefetch_records("_commit/x.json") == {"rows": {"a": 1}}
    assert connect.prefetch_records("_commit/y.json") == {}
    assert (hadoop / "rows").sizes().items() >= (local / "rows").sizes().items()
    for each in (hadoop, local, hadoop):
        (each / "rows").delete()
        assert each.names() == []


class Interrupted(Exception):
    pass


def messages(spark, first, last):
    columns = "string(id) id", "id seq", "'orders' queue", "timestamp_millis(id) put_at"
    return spark.range(first, last, 1, 2).selectExpr(*columns)


@pytest.mark.parametrize("kind", KINDS)
def test_batch_is_invisible_until_its_last_step(spark, tmp_path, monkeypatch, kind):
    """Interrupt a batch before its verification and its commit. The first has no manifest."""
    folder = tmp_path / "messages"
    dataset, second = Dataset(kind(spark, f"file://{folder}")), messages(spark, 4, 8)
    messages(spark, 0, 4).write.parquet(str(folder / "batch=00000000"))

    def interrupt(*_):
        raise Interrupted

    for name in ("count_rows", "sync"):
        with monkeypatch.context() as patch:
            patch.setattr(kind, name, interrupt)
            with pytest.raises(Interrupted):
                writing.append(dataset, second, 1)
        assert [batch.name.last for batch in dataset.batches()] == [0]
    assert writing.append(dataset, messages(spark, 2, 8), 1) == 4
    assert [batch.manifest.rows for batch in dataset.batches()] == [None, 4]
    assert archived(folder, "id") == list("01234567")


def test_group_advances_only_past_verified_rows(spark, lake, tmp_path, monkeypatch):
    """One executor's file is missing, and then a file is duplicated."""
    folder, uri = tmp_path / "lake/archive/messages", f"{lake}/archive"
    count_rows = storage.HadoopDirectory.count_rows
    with Broker(tmp_path / "q.db") as broker:
        queue, copies = broker.queue("orders"), broker.queue("copies")
        queue.put_many([b"a", b"b", b"c", b"d"])
        options = {"include": "messages", "group": "lake", "minPartitions": 2}
        for seen, damage in [
            (2, Path.unlink),
            (6, lambda file: file.with_name("copy.parquet").write_bytes(file.read_bytes())),
        ]:

            def damaged(batch, _, damage=damage):
                damage(max(folder.rglob("*.parquet")))
                return count_rows(batch, [batch / name for name in batch.names()])

            with monkeypatch.context() as patch:
                patch.setattr(storage.HadoopDirectory, "count_rows", damaged)
                with pytest.raises(InvalidOption, match=f"wrote 4 rows to .* sees {seen}"):
                    pipelines.archive(spark, queue, uri, **options)
            assert queue.stats().stored == queue.group("lake").stats().waiting == 4
            with pytest.raises(InvalidOption, match="has no batches"):
                pipelines.replay(spark, uri, copies)
        assert pipelines.archive(spark, queue, uri, **options).rows == 4
        assert queue.group("lake").stats().waiting == 0
    assert archived(folder, "body") == [b"a", b"b", b"c", b"d"]
    manifest = json.loads((folder / "batch=00000000/_commit/manifest.json").read_text())
    assert manifest["rows"] == 4
    assert manifest["files"] == sorted(file.name for file in folder.rglob("*.parquet"))


@pytest.mark.long
@pytest.mark.parametrize("aggregates", [False, True], ids=["sample", "aggregation"])
def test_plain_path_is_local_whatever_the_default_file_system(
    spark, lake, tmp_path, monkeypatch, aggregates
):
    from embedq.spark.pipelines.reports import aggregation

    def count_deliveries(rows, *args):
        counts.append(rows.deliveries.count())
        if aggregates:
            return aggregate(rows, *args)
        return report_samples.first_attempts(orders=[(9, 1)] * 2)

    counts, aggregate = [], aggregation.aggregate
    monkeypatch.setattr(aggregation, "aggregate", count_deliveries)
    with Broker(tmp_path / "q.db") as broker:
        queue = broker.queue("orders", retain="1d")
        queue.put_many([1, 2, 3])
        queue.get(0).ack()
        spark.conf.set("fs.defaultFS", lake)
        try:
            assert pipelines.archive(spark, queue, tmp_path / "archive").rows == 1
            assert list((tmp_path / "lake").iterdir()) == []
            # An archive that was moved to another file system continues.
            (tmp_path / "archive").rename(tmp_path / "lake/archive")
            for _ in range(2):
                queue.get(0).ack()
                assert pipelines.archive(spark, queue, f"{lake}/archive").rows == 1
            assert pipelines.compact(spark, f"{lake}/archive") == (2, 1, 2)
            (tmp_path / "lake/report/plots").mkdir(parents=True)
            (tmp_path / "lake/report/plots/old.png").touch()
            done = pipelines.report(spark, f"{lake}/archive", f"{lake}/report")
        finally:
            spark.conf.unset("fs.defaultFS")
    assert len(list(tmp_path.glob("lake/archive/history/batch=*"))) == 2
    with monkeypatch.context() as patch:
        patch.setattr(storage, "is_connect", lambda _: True)
        with pytest.raises(InvalidOption, match="cannot delete"):
            pipelines.compact(spark, f"{lake}/archive")
    next(tmp_path.glob("lake/archive/history/batch=00000002/*.parquet")).unlink()
    with pytest.raises(StorageError, match="is missing"):
        pipelines.committed_files(f"{lake}/archive", spark=spark)
    assert done.plots
    if aggregates:
        assert done.deliveries == 3
    assert (counts, done.page) == ([3], f"{lake}/report/report.html")
    files = (tmp_path / "lake/report").rglob("[!.]*.*")
    assert {f"{lake}/{file.relative_to(tmp_path / 'lake')}" for file in files} == {
        done.page,
        *done.plots,
        *done.tables,
    }


@pytest.mark.parametrize(
    ("names", "committed"),
    [
        (["part-0.parquet"], True),
        (["part-0.parquet", "_temporary"], False),
        (["_SUCCESS"], False),
        (["_SUCCESS", "desktop.ini"], False),
    ],
)
def test_batch_of_a_release_is_committed_by_the_rule_of_that_release(tmp_path, names, committed):
    (tmp_path / "batch=00000000").mkdir()
    for name in names:
        (tmp_path / "batch=00000000" / name).touch()
    assert len(Dataset(storage.LocalDirectory(None, f"file://{tmp_path}")).batches()) == committed


def test_batch_stays_uncommitted_if_spark_never_reports_its_row_count(
    spark, tmp_path, monkeypatch
):
    from pyspark.sql import Observation

    dataset = Dataset(storage.LocalDirectory(spark, f"file://{tmp_path}/messages"))
    rows, released = messages(spark, 0, 2), threading.Event()
    # A classic session waits for a lost event, and Spark Connect returns no metrics.
    for get in (lambda _: released.wait() and {}, lambda _: {}):
        with monkeypatch.context() as patch:
            patch.setattr(Observation, "get", property(get))
            patch.setattr(writing, "_COUNT_TIMEOUT_S", 0.05)
            with pytest.raises(SparkFailed):
                writing.append(dataset, rows, 0)
        released.set()
        assert dataset.batches() == []
    assert writing.append(dataset, rows, 0) == 2
