"""Expiry of archived rows, and the period of a merged batch."""

import json
import shutil
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from embedq import InvalidOption
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.policy import QueuePolicy
from embedq.spark.pipelines import archive, compact, compaction, storage
from embedq.spark.pipelines.batches import MANIFEST, Manifest, retry_if_compacted
from embedq.spark.pipelines.periods import Period
from embedq.spark.pipelines.writing import highest_position
from tests.spark.archives import (
    START,
    Killed,
    at_call,
    before_each_write,
    committed,
    dataset,
    kill_after,
    layout,
    seqs,
)

pytestmark = pytest.mark.spark
DAY_S, TODAY = 86_400, 100
#: The days of the rows of each batch. The day of a row is also its position.
DAYS = [(0, 1), (20, 21), (40, 41), (72, 73), (80, 81), (90, 91)]
ALL = [day for days in DAYS for day in days]


class Rows:
    """A substitute for a DataFrame, so that these tests need no JVM."""

    def __init__(self, days):
        self.days = days

    def count(self):
        return len(self.days)

    def coalesce(self, _):
        return self

    sortWithinPartitions = coalesce  # noqa: N815


def ms(day):
    return day * DAY_S * 1000


def write(path, days):
    import pyarrow as pa
    from pyarrow import parquet

    path.mkdir(parents=True)
    parquet.write_table(pa.table({"seq": days}), path / "part.parquet")
    return {"put_at": (ms(min(days)), ms(max(days)))}


def add_batch(folder, number, days):
    path = folder / f"messages/batch={number:08}"
    record = {"files": ["part.parquet"], "rows": len(days), "highest": max(days)}
    record |= {"ranges": write(path, days), "queues": ["orders"]}
    (path / MANIFEST).parent.mkdir()
    (path / MANIFEST).write_text(json.dumps(record))


def stored(folder):
    """Return the rows of all files, whether or not they are committed."""
    from pyarrow import parquet

    files = folder.rglob("*.parquet")
    return sorted(day for file in files for day in parquet.read_table(file)["seq"].to_pylist())


@pytest.fixture
def new_archive(tmp_path, monkeypatch):
    from pyarrow import parquet

    def read_parquet(files):
        tables = (parquet.ParquetFile(file.path).read() for file in files)
        return Rows([day for table in tables for day in table["seq"].to_pylist()])

    def write_files(directory, rows, _):
        ranges = write(Path(directory.path), rows.days)
        return Manifest(["part.parquet"], rows.count(), ranges=ranges)

    def select(period, rows, _):
        return Rows([day for day in rows.days if period.overlaps(ms(day), ms(day))])

    original, numbers = tmp_path / "original", count()
    for number, days in enumerate(DAYS):
        add_batch(original, number, days)
    dataset(original).begin(0)
    monkeypatch.setattr(compaction, "read_parquet", read_parquet)
    monkeypatch.setattr(compaction, "write_files", write_files)
    monkeypatch.setattr(compaction, "copy_session", lambda spark: spark)
    monkeypatch.setattr(compaction, "SystemClock", Mock(time=lambda: TODAY * DAY_S))
    monkeypatch.setattr(Period, "filter", select)
    monkeypatch.setattr(storage, "_sync", lambda *_: None)
    return lambda: shutil.copytree(original, tmp_path / str(next(numbers)))


def expire(folder, before):
    return compact(None, folder, keep=f"{TODAY - before}d")


def test_merged_batch_covers_a_bounded_period(new_archive):
    folder = new_archive()
    assert compact(None, folder) == (4, 2, 8)
    assert (seqs(folder), layout(folder)) == (ALL, [(0, 1), (2, 2), (3, 4), (5, 5)])
    # The days 21 to 41 would fit, but another compaction may have read the earlier manifests.
    expire(folder, 21)
    assert compact(None, folder) == (0, 0, 0)


@pytest.mark.parametrize("before", [91, 73, 21, 99])
def test_expiry_can_be_killed_or_overtaken_at_any_step(new_archive, caplog, before):
    kept = [day for day in ALL if day >= before]

    def overtake(folder):
        add_batch(folder, 6, [100])
        add_batch(folder, 7, [101])
        compact(None, folder)

    for steps in count():
        folder = new_archive()
        with suppress(Killed), before_each_write(kill_after(steps)):
            expire(folder, before)
            break
        assert sorted({*kept, *seqs(folder)}) == seqs(folder)
        assert (highest_position(dataset(folder)), dataset(folder).last_number()) == (91, 5)
        expire(folder, before)
        assert seqs(folder) == stored(folder) == kept

        folder = new_archive()
        with before_each_write(at_call(steps, partial(overtake, folder))[0]):
            expire(folder, before)
        assert sorted({*kept, 100, 101, *seqs(folder)}) == seqs(folder)
        expire(folder, before)
        assert seqs(folder) == stored(folder) == [*kept, 100, 101]
    assert steps > 10
    assert expire(folder, before) == (0, 0, 0)
    assert not caplog.text


def test_readers_and_the_next_run_tolerate_an_expiry_at_any_step(new_archive, monkeypatch):
    def hooked(method):
        return lambda *args: (hook(), method(*args))[1]

    for name in ("_names", "_read_text", "count_rows"):
        monkeypatch.setattr(
            storage.LocalDirectory, name, hooked(getattr(storage.LocalDirectory, name))
        )
    for read, expected in [
        (lambda each: retry_if_compacted([dataset(each)], partial(seqs, each)), [91]),
        (lambda each: highest_position(dataset(each)), 91),
        (lambda each: dataset(each).last_number(), 5),
    ]:
        for step in count():
            folder = new_archive()
            hook, done = at_call(step, partial(expire, folder, 91))
            result = read(folder)
            if not done:
                break
            assert result == expected
        assert step > 1


@pytest.mark.parametrize("before", [21, 99, 0])
def test_result_counts_the_removed_rows(new_archive, before):
    folder = new_archive()
    assert expire(folder, before).removed == sum(day < before for day in ALL)
    assert expire(folder, before).removed == 0


def test_expired_batches_do_not_accumulate(new_archive):
    folder = new_archive()
    expire(folder, 99)
    add_batch(folder, 6, [200])
    add_batch(folder, 7, [201])
    expire(folder, 99)
    assert layout(folder) == [(0, 5), (6, 6), (7, 7)]
    assert dataset(folder).batches()[0].manifest.queues == ["orders"]


@pytest.mark.parametrize("keep", [0, "0s", 30, 1.5, "90", -1, True, "3M"])
def test_invalid_duration_removes_nothing(new_archive, keep):
    folder = new_archive()
    with pytest.raises(InvalidOption, match="keep must be"):
        compact(None, folder, keep=keep)
    assert stored(folder) == ALL


def test_archive_continues_after_its_rows_expire(spark, tmp_path, monkeypatch):
    from pyarrow import parquet

    folder, clock = tmp_path / "archive", VirtualClock(START.timestamp())
    source = {"path": str(tmp_path / "q.db"), "subscribe": "orders"}
    monkeypatch.setattr(compaction, "SystemClock", clock)
    with open_engine(tmp_path / "q.db", clock=clock, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy(retain_ms=ms(99)))

        def run(days, **options):
            for _ in range(days):
                engine.put_many(queue, [b"x"])
                engine.ack(*engine.claim(engine.group(queue), 1))
                clock.advance(DAY_S)
            return archive(spark, source, folder, **options).rows

        assert run(3, jobColumns=False) == 3
        assert compact(spark, folder, keep=timedelta(days=2)) == (1, 1, 2)
        days = [START + timedelta(days=n) for n in range(4)]
        assert committed(folder, "history", "ended_at") == days[1:3]
        assert compact(spark, folder, keep="1h") == (1, 1, 0)
        assert list(folder.rglob("*.parquet")) == []
        assert run(1) == 1
    assert committed(folder, "history", "ended_at") == days[3:]
    assert "job" not in parquet.read_schema(next(folder.rglob("*.parquet"))).names
