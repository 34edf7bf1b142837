"""The batches of an archive, and the rules that determine which of them are committed.

A dataset is the directory `history`, `messages` or `dead` of an archive. Its batches are numbered
consecutively. `batch=N` holds batch N, and `batch=F-L-VERSION` is a merged batch that holds the
rows of batches F to L.

- A directory is committed by its manifest, which names its files and is never changed.
- A committed directory replaces those whose numbers it includes. Of two with the same numbers,
  the one with the higher version replaces the other. Only replaced directories are deleted.
- Releases up to 0.3.0 wrote no manifests. Their batches are committed if Spark finished them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple, TypeVar

import msgspec

from embedq.errors import StorageError
from embedq.spark.pipelines.storage import Directory

T = TypeVar("T")

MANIFEST: Final = "_commit/manifest.json"
#: The record of a dataset's subscription, and of the end offset and the last batch of its latest
#: complete run. It remains when the checkpoint is removed. Releases up to 0.2.0 did not write it.
SUMMARY: Final = "_archive.json"
#: In stored data of release 0.4.0, only this record shows that the last batch is uncommitted.
_STARTED: Final = "_started/batch.json"
#: The number from which all committed batches have manifests.
_MANIFESTS_FROM: Final = "_started/manifests.json"
#: Exists if the timestamps are marked as UTC. Releases up to 0.5.0 used the type of the session.
_UTC: Final = "_started/utc.json"
_NAME: Final = re.compile(r"batch=([0-9]{8,})(?:-([0-9]{8,})(?:-([0-9a-f]+))?)?")
_READ_ATTEMPTS: Final = 10


class Columns(NamedTuple):
    """The columns of a dataset that the archive interprets.

    Attributes:
        position: The column that offsets refer to.
        time: The time at which a row received its position.
        keys: The columns that identify a row, also across databases and restored backups.
    """

    position: str
    time: str
    keys: tuple[str, ...]


COLUMNS: Final = {
    "history": Columns("closed", "ended_at", ("id", "group", "attempt", "closed", "ended_at")),
    "messages": Columns("seq", "put_at", ("id", "put_at")),
    "dead": Columns("number", "died_at", ("id", "number", "died_at")),
}


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """The record that commits a batch. Release 0.4.0 wrote only the first three fields.

    Attributes:
        files: The names of the Parquet files.
        rows: Their total row count, or None for a batch without a manifest.
        columns: The column names.
        queues: The queues that have rows, or had rows that expired.
        ranges: The lowest and highest position and times by column, unless all values are NULL.
            Times are in ms.
        highest: The highest position in this and all earlier batches, or -1.
        merged_bytes: For a merged batch, the size that its batches had before any merge.
        merged_times: For a merged batch, the range of their times before any row expired.
    """

    files: list[str]
    rows: int | None = None
    columns: list[str] | None = None
    queues: list[str] | None = None
    ranges: dict[str, tuple[int, int]] | None = None
    highest: int | None = None
    merged_bytes: int | None = None
    merged_times: list[int] | None = None


class BatchName(NamedTuple):
    """The name of a directory that holds the batches `first` to `last`."""

    text: str
    first: int
    last: int
    version: int

    @classmethod
    def parse(cls, text: str) -> BatchName | None:
        """Return None if a name is not that of a batch."""
        if (match := _NAME.fullmatch(text)) is None:
            return None
        return cls(text, int(match[1]), int(match[2] or match[1]), int(match[3] or "0", 16))

    @property
    def is_merged(self) -> bool:
        """Whether the name is a range, which no release without manifests wrote."""
        return "-" in self.text

    def replaces(self, other: BatchName) -> bool:
        """Return whether this directory replaces another once it is committed."""
        return self.first <= other.first and other.last <= self.last and self.rank < other.rank

    @property
    def rank(self) -> tuple[int, int, int, bool]:
        """The sort key that puts a directory before those that it replaces."""
        return self.first, -self.last, -self.version, not self.is_merged


class Batch(NamedTuple):
    """A committed batch."""

    name: BatchName
    directory: Directory
    manifest: Manifest

    @property
    def files(self) -> list[Directory]:
        """The committed Parquet files."""
        return [self.directory / name for name in self.manifest.files]

    def may_contain(self, column: str, overlaps: Callable[[int, int], bool]) -> bool:
        """Return whether `overlaps` accepts the range of a column, or the range is unknown."""
        ranges = self.manifest.ranges
        return ranges is None or (column in ranges and overlaps(*ranges[column]))


class Dataset:
    """The batches of one kind of row."""

    def __init__(self, directory: Directory) -> None:
        self.directory = directory
        self._manifests: dict[str, Manifest] = {}

    @property
    def columns(self) -> Columns:
        """The columns that the archive interprets."""
        return COLUMNS[self.directory.name.lower()]

    def is_utc(self) -> bool:
        """Return whether the files mark their timestamps as UTC."""
        return self.directory.read_record(_UTC) is not None

    def names(self) -> list[BatchName]:
        """Return the committed and uncommitted directories, each before those that it replaces."""
        found = filter(None, map(BatchName.parse, self.directory.names()))
        return sorted(found, key=lambda name: name.rank)

    def batches(self, *, is_appending: bool = False) -> list[Batch]:
        """Return the batches that hold each committed row once, in ascending order.

        With `is_appending`, the last batches may be missing, so that they can be written again.

        Raises:
            StorageError: A batch after the oldest is missing or has no manifest.
        """
        summary = None if is_appending else self.directory.read_record(SUMMARY)
        last = (summary or {}).get("batch", -1)
        for _ in range(_READ_ATTEMPTS):
            names = self.names()
            for text, record in self.directory.prefetch_records(MANIFEST).items():
                self._manifests[text] = self._parse(text, record)
            batches = list(self._current(names))
            # A compaction commits a merged batch before it deletes anything.
            if [each.name for each in batches if each.name.is_merged] == self.merged():
                self._check_consecutive(batches, names[0].first if names else last + 1, last)
                return batches
        raise StorageError(
            f"{str(self.directory)!r} was compacted during each of {_READ_ATTEMPTS} listings",
            hint="try again when the compaction has finished",
        )

    def merged(self) -> list[BatchName]:
        """Return the names of the merged batches that are committed and not replaced."""
        return [each.name for each in self._current([n for n in self.names() if n.is_merged])]

    def newest_first(self) -> Iterator[Batch]:
        """Yield the committed batches from the last one back, without checking for gaps."""
        names = sorted(self.names(), key=lambda name: -name.last)
        return filter(None, map(self._loader(names), names))

    def last_number(self) -> int:
        """Return the number of the last committed batch, or -1."""
        return next((batch.name.last for batch in self.newest_first()), -1)

    def begin(self, number: int) -> Directory:
        """Record that a new batch is uncommitted until it has a manifest. Return its directory."""
        if not self.names():  # all datasets of an archive have the same timestamp type
            datasets = (Dataset(self.directory / f"../{name}") for name in COLUMNS)
            if all(not each.names() or each.is_utc() for each in datasets):
                self.directory.write_record(_UTC, {"utc": True})
        recorded = self.directory.read_record(_MANIFESTS_FROM)
        if recorded is None or number < recorded["batch"]:
            self.directory.write_record(_MANIFESTS_FROM, {"batch": number})
        return self.directory / f"batch={number:08}"

    def _current(self, names: Sequence[BatchName]) -> Iterator[Batch]:
        """Yield the committed batches that are not replaced, without opening the others."""
        load, last = self._loader(names), -1
        for name in names:
            if name.last > last and (batch := load(name)):
                last = name.last
                yield batch

    def _loader(self, names: Sequence[BatchName]) -> Callable[[BatchName], Batch | None]:
        """Return a function that loads a listed directory, or returns None if uncommitted."""
        newest = max((name.last for name in names), default=-1)
        read_record = cache(self.directory.read_record)

        def predates_manifests(name: BatchName) -> bool:
            recorded = read_record(_MANIFESTS_FROM)
            if name.is_merged or (recorded is not None and name.first >= recorded["batch"]):
                return False
            return name.last < newest or not (
                read_record(_STARTED) == {"batch": name.last}
                or (self.directory / name.text / "_temporary").exists()
            )

        def load(name: BatchName) -> Batch | None:
            directory = self.directory / name.text
            if name.text not in self._manifests and (record := directory.read_record(MANIFEST)):
                self._manifests[name.text] = self._parse(name.text, record)
            if manifest := self._manifests.get(name.text):
                return Batch(name, directory, manifest)
            if not predates_manifests(name):
                return None
            files = [each for each in directory.names() if each.endswith(".parquet")]
            return Batch(name, directory, Manifest(files)) if files else None

        return load

    def _parse(self, name: str, record: object) -> Manifest:
        try:
            return msgspec.convert(record, Manifest)
        except msgspec.ValidationError as error:
            raise damaged(self.directory / name, f"its manifest is invalid ({error})") from error

    def _check_consecutive(self, batches: Iterable[Batch], expected: int, last: int) -> None:
        for batch in batches:
            first = batch.name.first
            if first > expected:
                raise self._missing(expected, first - 1, f"batch {first} follows it")
            if first < expected:
                raise StorageError(
                    f"{str(batch.directory)!r} repeats batch {first}, which an earlier directory "
                    "also holds",
                    hint="restore the archive from one backup, without the files of other copies",
                )
            expected = batch.name.last + 1
        if expected <= last:
            raise self._missing(expected, last, "a run has committed it")

    def _missing(self, first: int, last: int, evidence: str) -> StorageError:
        """Create the error for the first directory of a gap.

        A manifest for the whole gap would replace the directories in it that still have files.
        """
        present = [name for name in self.names() if first <= name.first and name.last <= last]
        if found := [self.directory / name.text for name in present if name.first == first]:
            # The others were left by interrupted compactions.
            batch = max(found, key=lambda each: sum(_readable_files(each).values()))
        else:
            last = present[0].first - 1 if present else last
            batch = self.directory / (
                f"batch={first:08}" + (f"-{last:08}" if last > first else "")
            )
        return damaged(batch, f"it is missing or has no manifest, although {evidence}")


def files_of(batches: Iterable[Batch]) -> list[Directory]:
    """Return the committed Parquet files of batches."""
    return [file for batch in batches for file in batch.files]


def damaged(batch: Directory, evidence: str, files: Sequence[str] | None = None) -> StorageError:
    """Create the error for a batch whose committed `files`, if known, cannot all be read."""
    readable = _readable_files(batch, files)
    manifest = json.dumps({"files": list(readable), "rows": sum(readable.values())})
    return StorageError(
        f"the archived batch {str(batch)!r} is incomplete: {evidence}",
        hint="restore it from a backup, or wait until the archive is fully copied; to keep its "
        "readable files and accept the loss of any other rows, create any missing directories "
        f"and write {manifest} to {str(batch / MANIFEST)!r}",
    )


def _readable_files(batch: Directory, files: Sequence[str] | None = None) -> dict[str, int]:
    """Return the row count of each readable file among `files`, or among all Parquet files."""
    counts = {}
    for name in batch.names():
        if name.endswith(".parquet") if files is None else name in files:
            with suppress(Exception):  # each file system and Parquet reader has its own errors
                counts[name] = batch.count_rows([batch / name])
    return counts


def retry_if_compacted(datasets: Sequence[Dataset], read: Callable[[], T]) -> T:
    """Call `read`, and again if it fails after a compaction has replaced batches."""
    for _ in range(_READ_ATTEMPTS - 1):
        before = [dataset.merged() for dataset in datasets]
        try:
            return read()
        except Exception:
            if [dataset.merged() for dataset in datasets] == before:
                raise
    return read()
