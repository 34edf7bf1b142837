"""The rules that commit and replace batches. pyarrow writes the files, so no JVM is needed."""

import re
import shutil
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from embedq.errors import SparkFailed, StorageError
from embedq.spark.pipelines import compact, compaction, storage
from embedq.spark.pipelines.batches import MANIFEST, Manifest, retry_if_compacted
from tests.spark.archives import (
    Killed,
    at_call,
    before_each_write,
    dataset,
    kill_after,
    layout,
    seqs,
    write_batch,
)

pytestmark = pytest.mark.spark
ALL = list(range(10))


@pytest.fixture
def new_archive(tmp_path, monkeypatch):
    """Return a function that creates five batches. Compaction merges up to three of them."""
    import pyarrow as pa
    from pyarrow import parquet

    def read_parquet(files):
        rows = Mock(table=pa.concat_tables(parquet.ParquetFile(f.path).read() for f in files))
        rows.coalesce.return_value = rows.sortWithinPartitions.return_value = rows
        return rows

    def write_files(directory, rows, _):
        Path(directory.path).mkdir()
        parquet.write_table(rows.table, Path(directory.path, "part.parquet"))
        return Manifest(["part.parquet"], len(rows.table), ranges={})

    original, numbers = tmp_path / "original", count()
    for number in range(5):
        batch = write_batch(original, number, manifest=number > 1)
    size = sum(file.stat().st_size for file in batch.glob("*.parquet"))
    monkeypatch.setattr(compaction, "MERGED_BYTES", int(3.5 * size))
    monkeypatch.setattr(compaction, "read_parquet", read_parquet)
    monkeypatch.setattr(compaction, "write_files", write_files)
    monkeypatch.setattr(storage, "_sync", lambda *_: None)
    return lambda: shutil.copytree(original, tmp_path / str(next(numbers)))


def test_compaction_can_be_killed_or_overtaken_at_any_step(new_archive):
    def overtake(folder):
        write_batch(folder, 5)
        compact(None, folder)

    for steps in count():
        folder = new_archive()
        with suppress(Killed), before_each_write(kill_after(steps)):
            compact(None, folder)
            break
        assert seqs(folder) == ALL
        compact(None, folder)
        assert (seqs(folder), layout(folder)) == (ALL, [(0, 2), (3, 3), (4, 4)])

        folder = new_archive()
        with before_each_write(at_call(steps, partial(overtake, folder))[0]):
            compact(None, folder)
        assert (seqs(folder), layout(folder)) == ([*ALL, 10, 11], [(0, 2), (3, 4), (5, 5)])
    assert steps > 20
    assert compact(None, folder) == (0, 0, 0)


@pytest.mark.parametrize("writes", [7, 10, 100], ids=["files-deleted", "batch-deleted", "done"])
def test_reader_sees_each_row_once_whenever_a_compaction_runs(new_archive, monkeypatch, writes):
    def run_compaction():
        with suppress(Killed), before_each_write(kill_after(writes)):
            compact(None, folder)

    def hooked(method):
        return lambda *args: (hook(), method(*args))[1]

    for name in ("_names", "_read_text", "count_rows"):
        monkeypatch.setattr(
            storage.LocalDirectory, name, hooked(getattr(storage.LocalDirectory, name))
        )
    for step in count():
        folder = new_archive()
        hook, done = at_call(step, run_compaction)
        assert retry_if_compacted([dataset(folder)], partial(seqs, folder)) == ALL
        if not done:
            break
    assert step > 10


DAMAGE = {
    "is missing": lambda batch: min(batch.glob("*.parquet")).unlink(),
    "unreadable": lambda batch: min(batch.glob("*.parquet")).write_bytes(b"PAR1"),
    "rows, expected 3": lambda batch: (batch / MANIFEST).write_text(
        (batch / MANIFEST).read_text().replace('"rows": 2', '"rows": 3')
    ),
    "manifest is invalid": lambda batch: (batch / MANIFEST).write_text('{"rows": 2}'),
    "has no manifest": lambda batch: (batch / MANIFEST).unlink(),
    "batch 4 follows": shutil.rmtree,
}
#: The rows of batch 3 that each kind of damage destroys.
LOST = {"is missing": {6}, "unreadable": {6}, "batch 4 follows": {6, 7}}


def follow_hint(error):
    """Write the manifest that an error suggests, and return its path."""
    text, path = re.fullmatch(r".* write (\{.*\}) to '(.*)'", error.hint).groups()
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)
    return Path(path)


@pytest.mark.parametrize("evidence", DAMAGE)
def test_damage_is_reported_with_a_remedy(new_archive, evidence):
    folder = new_archive()
    batch = folder / "messages/batch=00000003"
    dataset(folder).begin(2)
    DAMAGE[evidence](batch)
    for read in (seqs, lambda folder: compact(None, folder)):
        with pytest.raises(StorageError, match=evidence) as raised:
            read(folder)
    assert follow_hint(raised.value) == batch / MANIFEST
    compact(None, folder)
    assert seqs(folder) == [seq for seq in ALL if seq not in LOST.get(evidence, ())]


def test_remedy_does_not_commit_a_file_that_the_manifest_omits(new_archive):
    folder = new_archive()
    batch = folder / "messages/batch=00000003"
    shutil.copy(batch / "part-7.parquet", batch / "copy.parquet")
    (batch / "part-6.parquet").unlink()
    with pytest.raises(StorageError) as raised:
        seqs(folder)
    follow_hint(raised.value)
    assert seqs(folder) == [0, 1, 2, 3, 4, 5, 7, 8, 9]


@pytest.mark.parametrize("is_merged", [True, False])
@pytest.mark.parametrize("deleted", [3, None, 4])
def test_remedies_keep_the_files_of_batches_without_manifests(new_archive, is_merged, deleted):
    folder = new_archive()
    messages = folder / "messages"
    dataset(folder).begin(0)
    for number in (0, 1):
        shutil.rmtree(messages / f"batch={number:08}")
        write_batch(folder, number)
    if is_merged:
        compact(None, folder)
        (messages / "batch=00000000-00000002-fffffffffff").mkdir()  # of a killed compaction
    write_batch(folder, 5)
    for manifest in sorted(messages.glob(f"*/{MANIFEST}"))[:-1]:
        manifest.unlink()
    if deleted:
        shutil.rmtree(next(messages.glob(f"batch={deleted:08}*")))
    for _ in range(3 if is_merged else 5):
        with pytest.raises(StorageError, match="has no manifest") as raised:
            seqs(folder)
        follow_hint(raised.value)
    compact(None, folder)
    assert seqs(folder) == [seq for seq in range(12) if seq // 2 != deleted]


def test_uncommitted_files_are_ignored_and_a_wrong_merge_is_not_committed(new_archive, caplog):
    folder = new_archive()
    batch = folder / "messages/batch=00000003"
    shutil.copy(batch / "part-6.parquet", batch / "copy.parquet")
    shutil.copytree(batch, batch.with_name(f"{batch.name} (copy)"))
    with pytest.MonkeyPatch.context() as patch:
        read = compaction.read_parquet
        patch.setattr(compaction, "read_parquet", lambda files: read(files[1:]))
        with pytest.raises(SparkFailed, match="read 5 rows"):
            compact(None, folder)
    assert seqs(folder) == ALL
    assert "(copy)" in caplog.text
    compact(None, folder)
    assert seqs(folder) == ALL
    (merged,) = folder.glob("messages/batch=00000000-*")
    (merged / MANIFEST).unlink()
    with pytest.raises(StorageError, match="batch=00000000-00000002"):
        seqs(folder)
