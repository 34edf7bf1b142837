"""Merge the small batches of an archive.

No lock is needed. Each attempt writes a directory of its own, and only replaced directories are
deleted. The groups depend only on the sizes that the batches had when they were archived, so the
merged batches of two compactions either replace each other or have no batch in common.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from embedq.errors import InvalidOption, SparkFailed
from embedq.spark.dependencies import require
from embedq.spark.pipelines.batches import (
    COLUMNS,
    Batch,
    Dataset,
    Manifest,
    files_of,
    retry_if_compacted,
)
from embedq.spark.pipelines.reading import has_dataset, verify
from embedq.spark.pipelines.storage import ManagedDirectory, open_archive, read_parquet
from embedq.spark.pipelines.writing import commit, write_files
from embedq.spark.sessions import expose_embedq_errors

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: The total size up to which consecutive batches are merged. Concurrent compactions must use
#: the same value.
MERGED_BYTES: Final = 32 << 20
#: The low bits of a version are random, so that concurrent attempts have different directories.
_RANDOM_BITS: Final = 32


class Compacted(NamedTuple):
    """The result of `compact`.

    Attributes:
        merged: The number of batches that were replaced.
        written: The number of batches that replace them.
        rows: The number of rows in those batches.
    """

    merged: int
    written: int
    rows: int


@expose_embedq_errors()
def compact(
    spark: SparkSession,
    folder: str | os.PathLike[str],
    *,
    progress: Callable[[int, int], None] | None = None,
) -> Compacted:
    """Merge consecutive small batches in each dataset of an archive, and delete the originals.

    A merged batch is verified and committed by a manifest before anything is deleted, so the call
    can be killed at any point, and can run beside other pipelines. The newest batch is not merged.
    Batches of earlier releases are rewritten whatever their size, to record their periods.

    Args:
        spark: The session.
        folder: The path or URI of the archive. Spark Connect requires a plain path.
        progress: Called after each commit with the numbers of written batches and rows so far.

    Returns:
        The number of replaced and written batches.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: `folder` is not an archive, is not shared, or is a URI and `spark` is a
            Spark Connect session.
        StorageError: A committed file is missing or has the wrong number of rows.
        SparkFailed: Spark did not report the row count of a batch within five minutes.
    """
    require("pyspark", "pyarrow")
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
    done = Compacted(0, 0, 0)

    def merge_groups(directory: ManagedDirectory, dataset: Dataset) -> None:
        nonlocal done
        # A running archive continues from the manifest of the newest batch.
        for group, size in _groups(directory, dataset.batches()[:-1]):
            if len(group) > 1 or (group[0].files and group[0].manifest.ranges is None):
                rows = _merge(dataset, group, size)
                done = Compacted(done.merged + len(group), done.written + 1, done.rows + rows)
                if progress is not None:
                    progress(done.written, done.rows)

    for directory in directories:
        dataset = Dataset(directory)
        retry_if_compacted([dataset], partial(merge_groups, directory, dataset))
        # Deleting last makes a concurrent reader start again only once per dataset.
        merged = dataset.merged()
        for name in dataset.names():
            if any(each.replaces(name) for each in merged):
                (directory / name.text).delete()
    return done


def _groups(
    directory: ManagedDirectory, batches: Sequence[Batch]
) -> Iterator[tuple[list[Batch], int]]:
    """Split batches into consecutive groups, and yield each with its size."""
    group: list[Batch] = []
    total = 0
    for batch in batches:
        size = batch.manifest.merged_bytes
        if size is None:
            sizes = (directory / batch.name.text).sizes()
            size = sum(sizes.get(name, 0) for name in batch.manifest.files)
        if group and total + size > MERGED_BYTES:
            yield group, total
            group, total = [], 0
        group.append(batch)
        total += size
    if group:
        yield group, total


def _merge(dataset: Dataset, group: Sequence[Batch], size: int) -> int:
    """Write and commit the batch that replaces a group, and return its row count."""
    verify(group)
    files = files_of(group)
    count = max(name.version for name in dataset.names()) >> _RANDOM_BITS
    version = (count + 1) << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)
    first, last = group[0].name.first, group[-1].name.last
    directory = dataset.directory / f"batch={first:08}-{last:08}-{version:x}"
    manifest = Manifest([], 0, queues=[], ranges={})
    if files:
        rows = read_parquet(files).coalesce(size // MERGED_BYTES + 1)
        ordered = rows.sortWithinPartitions(dataset.columns.position)
        manifest = write_files(directory, ordered, dataset.columns)
    uncounted = files_of(batch for batch in group if batch.manifest.rows is None)
    expected = sum(batch.manifest.rows or 0 for batch in group) + directory.count_rows(uncounted)
    if manifest.rows != expected:
        raise SparkFailed(
            f"Spark read {manifest.rows:,} rows from the batches {first} to {last} of "
            f"{str(dataset.directory)!r}, expected {expected:,}; the batches are unchanged",
            hint="check that the driver and all executors share the directory, and compact again",
        )
    commit(directory, replace(manifest, merged_bytes=size))
    return expected
