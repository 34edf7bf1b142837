"""Helpers for the tests of archives."""

import json
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pytest

from embedq.spark.pipelines import committed_files, storage
from embedq.spark.pipelines.batches import Dataset

START = datetime(2027, 1, 1, tzinfo=UTC)


class Killed(Exception):
    pass


@contextmanager
def before_each_write(action):
    """Call `action` between all the changes that the pipelines make to a local archive."""
    directory = storage.LocalDirectory
    write_text, sync, remove = directory._write_text, directory.sync, directory.remove

    def write_record(self, text):
        action()
        write_text(self, text)
        action()

    def delete(self):
        for entry in [*sorted(Path(self.path).rglob("*"), reverse=True), Path(self.path)]:
            action()
            if entry.exists():
                entry.rmdir() if entry.is_dir() else entry.unlink()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(directory, "_write_text", write_record)
        patch.setattr(directory, "sync", lambda self: (action(), sync(self)))
        patch.setattr(directory, "delete", delete)
        patch.setattr(directory, "remove", lambda self, name: (action(), remove(self, name)))
        yield


def kill_after(steps):
    """Return an action that raises after some calls. Like a killed process, it never recovers."""
    remaining = iter(range(steps))

    def action():
        if next(remaining, None) is None:
            raise Killed

    return action


def committed(folder, include, column):
    """Return the sorted values of a column, without Spark."""
    from pyarrow import parquet

    tables = (
        parquet.read_table(file, columns=[column]) for file in committed_files(folder, include)
    )
    return sorted(value for table in tables for value in table[column].to_pylist())


def timestamp_types(folder):
    """Return the physical types of the timestamps in all files of an archive."""
    from pyarrow import parquet

    schemas = (parquet.read_metadata(file).schema for file in Path(folder).rglob("*.parquet"))
    return {each.physical_type for schema in schemas for each in schema if each.name[-3:] == "_at"}


def write_batch(folder, number, *, manifest=True):
    """Write a batch with two messages in two files, as release 0.4.0 or an earlier one did."""
    import pyarrow as pa
    from pyarrow import parquet

    batch = folder / "messages" / f"batch={number:08}"
    batch.mkdir(parents=True)
    for seq in (2 * number, 2 * number + 1):
        row = {"seq": seq, "queue": "orders", "put_at": START + timedelta(days=number)}
        parquet.write_table(pa.Table.from_pylist([row]), batch / f"part-{seq}.parquet")
    if manifest:
        record = {
            "rows": 2,
            "columns": list(row),
            "files": sorted(f.name for f in batch.iterdir()),
        }
        (batch / "_commit").mkdir()
        (batch / "_commit/manifest.json").write_text(json.dumps(record))
    return batch


def seqs(folder):
    return committed(folder, "messages", "seq")


def dataset(folder):
    return Dataset(storage.LocalDirectory(None, f"file://{folder}/messages"))


def layout(folder):
    return [(name.first, name.last) for name in dataset(folder).names()]


def at_call(number, action):
    """Return a function that runs `action` in its nth call, and a list that records this."""
    calls, done = count(), []

    def function():
        if next(calls) == number:
            done.append(action())

    return function, done


def archived(folder, column):
    from pyarrow import parquet

    return sorted(parquet.read_table(folder)[column].to_pylist())
