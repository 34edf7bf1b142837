"""Every reader of an archive uses the committed files of its period."""

import re
import shutil
from datetime import timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from embedq import Broker, InvalidOption
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import NotRetained, StorageError
from embedq.policy import QueuePolicy
from embedq.spark.pipelines import archive, committed_files, compact, replay, report, triage
from embedq.spark.pipelines.batches import MANIFEST, Dataset
from embedq.spark.pipelines.storage import open_archive, open_directory
from embedq.spark.pipelines.writing import ROW_GROUP_BYTES, append
from tests.spark.archives import START, committed, timestamp_types

DAY = timedelta(days=1)
GUIDE = Path(__file__).parents[2] / "docs/spark-pipelines.md"


@pytest.fixture(scope="module")
def original(spark, tmp_path_factory):
    """An archive of dead letters. Batch N has N + 1 rows, at the start of day N."""
    folder, clock = tmp_path_factory.mktemp("days"), VirtualClock(START.timestamp())
    source = {"path": str(folder / "q.db"), "subscribe": "orders", "include": "dead"}
    with open_engine(folder / "q.db", clock=clock, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy())
        for count in (1, 2, 3):
            engine.put_many(queue, [b"x"] * count)
            for lease in engine.claim(engine.group(queue), count):
                engine.reject(lease, "no")
            archive(spark, source, folder / "archive")
            clock.advance(DAY.total_seconds())
    return folder / "archive"


@pytest.fixture
def folder(original, tmp_path):
    return shutil.copytree(original, tmp_path / "archive")


def add_uncommitted_files(folder):
    """Leave what killed runs leave, and a stray copy of a file."""
    last = folder / "dead/batch=00000002"
    file = next(last.glob("*.parquet"))
    for name in ("00000002/x", "00000002/_temporary/0/x", "00000003/x", "00000000-00000002-1/x"):
        copy = folder / f"dead/batch={name}.parquet"
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)


@pytest.mark.long
def test_pipelines_read_the_committed_files_of_a_period(spark, folder, tmp_path, caplog):
    from pyarrow import parquet

    with Broker(tmp_path / "copies.db") as broker:
        copies = broker.queue("copies")
        readers = [
            lambda **period: report(spark, folder, tmp_path / "report", **period).letters,
            lambda **period: sum(cause.letters for cause in triage(spark, folder, **period)),
            lambda **period: replay(spark, folder, copies, dead=True, **period).put,
            lambda **period: sum(
                parquet.read_metadata(file).num_rows
                for file in committed_files(folder, "dead", **period)
            ),
        ]
        oldest = (folder / "dead/batch=00000000").rename(tmp_path / "batch")
        assert replay(spark, folder, broker.queue("recent"), dead=True).put == 5
        assert "lacks the batches before number 1" in caplog.text
        oldest.rename(folder / "dead/batch=00000000")
        add_uncommitted_files(folder)
        first = next(folder.glob("dead/batch=00000000/*.parquet"))
        late = first.rename(tmp_path / "late")
        for read in readers:
            with pytest.raises(StorageError, match=f"{first.name}' is missing"):
                read()
            assert read(since=START + DAY, until=START + 2 * DAY) == 2
        late.rename(first)
        assert readers[2]() == 6
        compactions = []

        def progress(step):
            if "dead letters" in step:
                compactions.append(compact(spark, folder))

        assert readers[0](progress=progress) == 6
        assert compactions == [(2, 1, 3), (0, 0, 0)], "the report must start again once"
        assert readers[1](since=START + DAY, states="rejected") == 5
        assert readers[3](since=START + 2 * DAY) == 3
    with pytest.raises(InvalidOption, match="states"):
        triage(spark, folder, states="lost")
    with pytest.raises(InvalidOption, match="include=history"):
        committed_files(folder)
    with pytest.raises(InvalidOption, match="only Spark"):
        committed_files("s3a://bucket/archive")


@pytest.mark.parametrize("lost", ["", MANIFEST], ids=["directory", "manifest"])
def test_missing_last_batch_is_reported_and_can_be_archived_again(
    spark, original, folder, caplog, lost
):
    source = {"path": str(original.parent / "q.db"), "subscribe": "orders", "include": "dead"}
    (folder / "dead/batch=00000002" / lost).rename(folder.parent / "lost")
    assert archive(spark, source, folder).rows == 0
    assert "ends with batch 1, expected 2" in caplog.text
    with pytest.raises(StorageError, match=r"batch=00000002.*a run has committed it"):
        committed_files(folder, "dead")
    shutil.rmtree(folder / "_checkpoint/dead")
    assert archive(spark, source, folder).rows == 3
    assert committed(folder, "dead", "number") == [1, 2, 3, 4, 5, 6]


def test_empty_period_is_reported(folder, caplog):
    assert committed_files(folder, "dead", since=DAY, until=2 * DAY) == []
    assert "the period is empty" in caplog.text


def run_recipe(spark, library, include):
    """Run the guide's recipe on the archive in the current directory, and return its rows."""
    section = GUIDE.read_text("utf-8").partition("## Reading an archive with other tools")[2]
    listing, *recipes = re.findall(r"```python no-run\n(.*?)```", section, re.DOTALL)
    (recipe,) = (each for each in recipes if f"{library}." in each)
    names = {"spark": spark}
    exec(listing.replace("history", include) + recipe, names)
    return names["rows"]


@pytest.mark.parametrize("library", ["spark", "pandas", "duckdb"])
def test_recipe_reads_each_committed_row_once(spark, folder, monkeypatch, library):
    pytest.importorskip(library.replace("spark", "pyspark"))
    add_uncommitted_files(folder)
    dataset = Dataset(open_archive(spark, folder) / "dead")
    assert append(dataset, spark.read.parquet(*committed_files(folder, "dead")), 3) == 0
    monkeypatch.chdir(folder.parent)
    for _ in range(2):
        rows = run_recipe(spark, library, "dead")
        rows = (
            rows.df() if library == "duckdb" else rows.toPandas() if library == "spark" else rows
        )
        assert sorted(rows["number"]) == [1, 2, 3, 4, 5, 6]
        compact(spark, folder)


@pytest.mark.parametrize("stored_type", ["INT64", "INT96"], ids=["new", "released"])
def test_timestamp_type_is_kept_and_the_recipes_find_an_hour_in_any_zone(
    spark, tmp_path, monkeypatch, stored_type
):
    duckdb = pytest.importorskip("duckdb")
    monkeypatch.chdir(tmp_path)
    folder, end = open_directory(spark, "archive", "folder"), START + timedelta(hours=1)

    def rows(number):
        time = f"timestamp_seconds({int(START.timestamp())} + id)"
        values = "id closed", "id seq", "'orders' queue", f"{time} ended_at", f"{time} put_at"
        return spark.range(number, number + 1, 1, 1).selectExpr(*values)

    def check(count):
        for zone in ("Asia/Tokyo", "America/New_York"):
            duckdb.sql(f"SET TimeZone = '{zone}'")
            hour = f"ended_at BETWEEN TIMESTAMPTZ '{START}' AND TIMESTAMPTZ '{end}'"
            assert len(run_recipe(spark, "duckdb", "history").filter(hour)) == count
            local = [each.astimezone(ZoneInfo(zone)) for each in (START, end)]
            assert run_recipe(spark, "pandas", "history").ended_at.between(*local).sum() == count
        found = run_recipe(spark, "spark", "history")
        assert found.where(found.ended_at.between(START, end)).count() == count

    Path("archive/history").mkdir(parents=True)
    check(0)
    if stored_type == "INT96":
        rows(0).write.parquet((folder / "history/batch=00000000").uri)
    else:
        append(Dataset(folder / "history"), rows(0), 0)
    for number in (1, 2):
        append(Dataset(folder / "history"), rows(number), number)
    append(Dataset(folder / "messages"), rows(0), 0)
    assert compact(spark, "archive") == (2, 1, 2)
    assert timestamp_types("archive") == {stored_type}
    assert spark.conf.get("spark.sql.parquet.outputTimestampType") == "INT96"
    check(3)


def test_row_groups_are_bounded_by_their_uncompressed_size(spark, tmp_path):
    """The bodies compress well. They are distinct in one batch and equal in the other."""
    from pyarrow import parquet

    dataset, size = Dataset(open_archive(spark, tmp_path) / "messages"), 200_000

    def largest_group():
        files = map(parquet.read_metadata, committed_files(tmp_path, "messages"))
        return max(
            each.row_group(n).num_rows for each in files for n in range(each.num_row_groups)
        )

    for number, (count, prefix) in enumerate([(120, "string(id)"), (120, "''"), (1, "''")]):
        body = f"binary({prefix} || repeat('x', {size})) body"
        values = "id seq", "'pages' queue", "timestamp_millis(id) put_at", body
        rows = spark.range(number * 120, number * 120 + count, 1, 1).selectExpr(*values)
        append(dataset, rows, number)
    assert 0.5 < largest_group() * size / ROW_GROUP_BYTES < 1.1
    assert compact(spark, tmp_path) == (2, 1, 240)
    assert 0.5 < largest_group() * size / ROW_GROUP_BYTES < 1.1


@pytest.mark.long
def test_report_says_if_no_run_has_succeeded(spark, tmp_path, caplog):
    def has_notice():
        caplog.clear()
        page = report(spark, tmp_path / "archive", tmp_path / "report").page.read_text("utf-8")
        assert ("has succeeded" in page) == ("has succeeded" in caplog.text)
        return "has succeeded" in page

    with Broker(tmp_path / "q.db") as broker, pytest.raises(NotRetained):
        archive(spark, broker.queue("orders"), tmp_path / "archive")
    assert has_notice()
    with Broker(tmp_path / "q.db") as broker:
        assert archive(spark, broker.queue("orders", retain="1d"), tmp_path / "archive").rows == 0
    assert not has_notice()
