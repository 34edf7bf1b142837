"""Merge the small batches of an archive, and remove expired rows.

No lock is needed. Each attempt writes a directory of its own, and only replaced directories are
deleted. The groups depend only on the sizes and times that the batches had when archived, so the
merged batches of two compactions either replace each other or have no batch in common.
Expired batches are replaced by empty ones, so a missing number always means damage.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from datetime import timedelta
from functools import partial, reduce
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from embedq.clock import SystemClock, parse_duration, to_ms
from embedq.errors import InvalidOption, SparkFailed, invalid_value
from embedq.spark.dependencies import require, spark_version
from embedq.spark.pipelines.batches import (
    COLUMNS,
    Batch,
    Dataset,
    Manifest,
    files_of,
    retry_if_compacted,
)
from embedq.spark.pipelines.periods import Period
from embedq.spark.pipelines.reading import has_dataset, verify
from embedq.spark.pipelines.storage import ManagedDirectory, open_archive, read_parquet
from embedq.spark.pipelines.writing import commit, write_files
from embedq.spark.sessions import copy_session, expose_embedq_errors

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: The total size and period up to which consecutive batches are merged. Concurrent compactions
#: must use the same values.
MERGED_BYTES: Final = 32 << 20
MERGED_PERIOD_MS: Final = 30 * 86_400_000
#: The low bits of a version are random, so that concurrent attempts have different directories.
_RANDOM_BITS: Final = 32


class _Counts(NamedTuple):
    merged: int
    written: int
    rows: int


class Compacted(_Counts):
    """The result of `compact`.

    Attributes:
        merged: The number of batches that were replaced.
        written: The number of batches that replace them.
        rows: The number of rows in those batches.
        removed: The number of rows that were older than `keep`. It is not an item of the tuple.
    """

    removed: int = 0

    def __repr__(self) -> str:
        return f"{super().__repr__()[:-1]}, removed={self.removed})"


@expose_embedq_errors()
def compact(
    spark: SparkSession,
    folder: str | os.PathLike[str],
    *,
    keep: str | timedelta | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> Compacted:
    """Merge consecutive small batches in each dataset of an archive, and delete the originals.

    A merged batch is verified and committed by a manifest before anything is deleted, so the call
    can be killed at any point, and can run beside other pipelines. It covers at most 30 days, and
    the newest batch is not merged. Batches of earlier releases are rewritten whatever their size,
    to record their periods.

    Args:
        spark: The session.
        folder: The path or URI of the archive. Spark Connect requires a plain path.
        keep: Permanently remove the rows that are older than this duration, such as "90d". It
            must have a unit. The age of a row is that of its `ended_at`, `put_at` or `died_at`,
            by dataset.
        progress: Called after each commit with the numbers of written batches and rows so far.

    Returns:
        The numbers of replaced and written batches, and of written and removed rows.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: `keep` is not a positive duration, or `folder` is not an archive, is not
            shared, or is a URI and `spark` is a Spark Connect session.
        StorageError: A committed file is missing or has the wrong number of rows.
        SparkFailed: Spark did not report the row count of a batch within five minutes.
    """
    require("pyspark", "pyarrow")
    cutoff = None if keep is None else max(to_ms(SystemClock.time()) - check_keep(keep), 0)
    if spark_version() < (4, 2):  # the timestamp type is then a setting of the session
        spark = copy_session(spark)
    archive = open_archive(spark, folder, "folder")
    if not isinstance(archive, ManagedDirectory):
        raise InvalidOption(
            f"cannot compact {str(archive)!r}: Spark Connect cannot delete files",
            hint="use a classic session, such as that of `embedq pipeline compact FOLDER`",
            argument="folder",
        )
    directories = [archive / include for include in COLUMNS if has_dataset(archive, include)]
    if not directories:
        raise InvalidOption(
            f"{str(archive)!r} is not an archive: it contains no history/, messages/ or dead/",
            hint="pass the folder that was given to archive(), not one of its subdirectories",
            argument="folder",
        )
    done, removed = Compacted(0, 0, 0), 0

    def merge_groups(directory: ManagedDirectory, dataset: Dataset) -> None:
        nonlocal done, removed
        for group in _groups_to_write(directory, dataset, cutoff):
            before = _count_rows(dataset, group.batches)
            rows = _merge(dataset, group, cutoff)
            removed += before - rows
            done = Compacted(done.merged + len(group.batches), done.written + 1, done.rows + rows)
            if progress is not None:
                progress(done.written, done.rows)

    for directory in directories:
        dataset = Dataset(directory)
        retry_if_compacted([dataset], partial(merge_groups, directory, dataset))
        # Deleting last makes a concurrent reader start again only once per dataset.
        _delete_replaced(directory, dataset)
    done.removed = removed
    return done


def check_keep(keep: object) -> int:
    """Return `keep` in ms. Raises InvalidOption, also for a number, which could mean days."""
    if isinstance(keep, str | timedelta) and (ms := to_ms(parse_duration(keep, "keep"))):
        return ms
    hint = 'use a duration such as "90d", or omit it to keep all rows'
    raise invalid_value("keep", keep, "a positive duration with a unit", hint)


class _Group(NamedTuple):
    """Consecutive batches, with the size and the time range that they had when archived."""

    batches: list[Batch]
    size: int
    times: list[int]

    @classmethod
    def of(cls, directory: ManagedDirectory, batch: Batch, column: str) -> _Group:
        manifest = batch.manifest
        size, times = manifest.merged_bytes, manifest.merged_times
        if size is None:
            sizes = (directory / batch.name.text).sizes()
            size = sum(sizes.get(name, 0) for name in manifest.files)
        if times is None:
            times = list((manifest.ranges or {}).get(column, ()))
        return cls([batch], size, times)

    def join(self, other: _Group) -> _Group:
        times = sorted(self.times + other.times)
        return _Group(self.batches + other.batches, self.size + other.size, times[:1] + times[-1:])

    def fits(self) -> bool:
        period = self.times[-1] - self.times[0] if self.times else 0
        return self.size <= MERGED_BYTES and period <= MERGED_PERIOD_MS


def _groups_to_write(
    directory: ManagedDirectory, dataset: Dataset, cutoff: int | None
) -> list[_Group]:
    """Return the groups that have several batches, expired rows, or no recorded period."""
    column = dataset.columns.time
    singles = [_Group.of(directory, batch, column) for batch in dataset.batches()]
    groups: list[_Group] = []
    for single in singles[:-1]:
        if groups and (joined := groups[-1].join(single)).fits():
            groups[-1] = joined
        else:
            groups.append(single)
    # One empty batch replaces the oldest groups. The last group can still grow, so it is omitted.
    if empty := list(takewhile(lambda each: not _remaining(each, column, cutoff), groups[:-1])):
        groups[: len(empty)] = [reduce(_Group.join, empty)]
    # The next run continues from the columns and the highest position of the newest batch.
    groups += [each for each in singles[-1:] if each.batches[0].manifest.highest is not None]

    def is_outdated(batch: Batch) -> bool:
        return bool(batch.files) and batch.may_contain(column, lambda low, _: low < (cutoff or 0))

    return [each for each in groups if len(each.batches) > 1 or is_outdated(each.batches[0])]


def _remaining(group: _Group, column: str, cutoff: int | None) -> list[Batch]:
    """Return the batches that may have rows which have not expired."""
    batches, overlaps = [batch for batch in group.batches if batch.files], Period(cutoff).overlaps
    return [batch for batch in batches if cutoff is None or batch.may_contain(column, overlaps)]


def _count_rows(dataset: Dataset, batches: list[Batch]) -> int:
    uncounted = files_of(batch for batch in batches if batch.manifest.rows is None)
    counted = sum(batch.manifest.rows or 0 for batch in batches)
    return counted + dataset.directory.count_rows(uncounted)


def _merge(dataset: Dataset, group: _Group, cutoff: int | None) -> int:
    """Write and commit the batch that replaces a group, and return its row count."""
    column, newest = dataset.columns.time, group.batches[-1]
    batches = _remaining(group, column, cutoff)
    verify(batches)
    count = max(name.version for name in dataset.names()) >> _RANDOM_BITS
    version = (count + 1) << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)
    first, last = group.batches[0].name.first, newest.name.last
    directory = dataset.directory / f"batch={first:08}-{last:08}-{version:x}"
    expected = _count_rows(dataset, batches)
    manifest = Manifest([], 0, newest.manifest.columns, ranges={})
    if batches:
        rows = read_parquet(files_of(batches))
        if cutoff is not None:
            expected -= Period(until=cutoff).filter(rows, column).count()
        rows = Period(cutoff).filter(rows, column).coalesce(group.size // MERGED_BYTES + 1)
        ordered = rows.sortWithinPartitions(dataset.columns.position)
        manifest = write_files(directory, ordered, dataset)
    if manifest.rows != expected:
        raise SparkFailed(
            f"Spark read {manifest.rows:,} rows from the batches {first} to {last} of "
            f"{str(dataset.directory)!r}, expected {expected:,}; the batches are unchanged",
            hint="check that the driver and all executors share the directory, and compact again",
        )
    manifests = [manifest, *(batch.manifest for batch in group.batches)]
    queues = sorted({name for each in manifests for name in each.queues or ()})
    manifest = replace(manifest, queues=queues, highest=newest.manifest.highest)
    commit(directory, replace(manifest, merged_bytes=group.size, merged_times=group.times))
    return expected


def _delete_replaced(directory: ManagedDirectory, dataset: Dataset) -> None:
    """Delete the replaced batches, but not a manifest that a running archive may have listed."""
    merged, newest = dataset.merged(), dataset.last_number()
    for name in dataset.names():
        batch, is_replaced = directory / name.text, any(each.replaces(name) for each in merged)
        if is_replaced and name.last < newest:
            batch.delete()
        elif is_replaced:
            for file in batch.names():
                batch.remove(file)
