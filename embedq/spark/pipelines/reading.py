"""Read the committed rows of an archive: the files that its manifests name, and no others."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from embedq.errors import InvalidOption
from embedq.spark.datasource.options import invalid_option
from embedq.spark.dependencies import require
from embedq.spark.pipelines.batches import (
    COLUMNS,
    Batch,
    BatchName,
    Dataset,
    damaged,
    files_of,
    retry_if_compacted,
)
from embedq.spark.pipelines.periods import Period, TimeBound
from embedq.spark.pipelines.storage import Directory, first_line, open_archive, read_parquet

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

_log = logging.getLogger("embedq.spark")


def committed_files(
    folder: str | os.PathLike[str],
    include: str = "history",
    *,
    since: TimeBound | None = None,
    until: TimeBound | None = None,
    spark: SparkSession | None = None,
) -> list[str]:
    """List the Parquet files that hold each committed row of an archive once.

    Pass the list to pandas, DuckDB or Spark. A later compaction can delete listed files.

    Args:
        folder: The path or URI of the archive.
        include: "history", "messages" or "dead".
        since: Omit files that have only earlier rows. A timedelta means that long ago.
        until: Omit files that have only rows at or after this time.
        spark: A session, which only a URI requires.

    Returns:
        Absolute paths for a local archive, and otherwise URIs.

    Raises:
        MissingExtra: pyarrow is not installed.
        InvalidOption: `folder` has no such dataset, or another argument is invalid.
        StorageError: A committed file is missing or has the wrong number of rows.
    """
    require("pyarrow")
    period = Period.of(since, until)
    dataset = require_dataset(open_archive(spark, folder, "folder"), include, "folder")

    def list_files() -> list[str]:
        batches = select_batches(dataset, period, dataset.columns.time)
        return [str(file) for file in files_of(batches)]

    return retry_if_compacted([dataset], list_files)


def has_dataset(folder: Directory, include: str) -> bool:
    """Return whether a dataset has been archived, even if it has no rows."""
    return (folder / include).exists() or (folder / "_checkpoint" / include).exists()


def require_dataset(folder: Directory, include: str, argument: str) -> Dataset:
    """Return a dataset that has been archived. Raises InvalidOption, which names `argument`."""
    if include not in COLUMNS:
        raise invalid_option("include", include, f"must be one of {', '.join(COLUMNS)}")
    if not has_dataset(folder, include):
        raise no_batches(folder, include, argument)
    return Dataset(folder / include)


def no_batches(folder: Directory, include: str, argument: str) -> InvalidOption:
    """Create the error for an archive that lacks a dataset."""
    return InvalidOption(
        f"the archive {folder} has no batches for include={include}",
        hint=f'run archive() with the option include="{include}", or pass the directory that '
        f"contains {include}/",
        argument=argument,
    )


def select_batches(dataset: Dataset, period: Period, column: str) -> list[Batch]:
    """Return the verified batches that may have rows whose time `column` is in a period."""
    batches = dataset.batches()
    if batches and (first := batches[0].name.first) and period.since is None:
        _log.warning(
            "%r lacks the batches before number %d, so their rows are omitted; if they were "
            "deleted on purpose, pass since= (--since), and otherwise restore them and give a "
            "replay a new name",
            *(str(dataset.directory), first),
        )
    if others := [name for name in dataset.directory.names() if not BatchName.parse(name)]:
        _log.warning(
            "ignoring the entries of %r that are not batches: %s", str(dataset.directory), others
        )
    if period != Period():
        batches = [batch for batch in batches if batch.may_contain(column, period.overlaps)]
    verify(batches)
    return batches


def read_batches(spark: SparkSession, batches: Sequence[Batch], schema: str) -> DataFrame:
    """Read the columns `schema`. A column that a file lacks is NULL."""
    files = files_of(batches)
    return read_parquet(files, schema) if files else spark.createDataFrame([], schema)


def read_period(dataset: Dataset, period: Period, schema: str) -> DataFrame:
    """Verify and read the rows of a period. Raises StorageError."""
    column = dataset.columns.time
    batches = select_batches(dataset, period, column)
    return period.filter(read_batches(dataset.directory.spark, batches, schema), column)


def archived_queues(dataset: Dataset) -> set[str]:
    """Return the names of the queues that have committed rows."""
    batches = dataset.batches()
    names = {name for batch in batches for name in batch.manifest.queues or ()}
    if unknown := [batch for batch in batches if batch.manifest.queues is None]:
        verify(unknown)
        rows = read_batches(dataset.directory.spark, unknown, "queue string")
        names.update(row[0] for row in rows.distinct().collect())
    return names


def verify(batches: Sequence[Batch]) -> None:
    """Raise StorageError unless the files of the batches have the rows that were committed."""
    counted = [batch for batch in batches if batch.manifest.rows is not None]
    if not counted:
        return
    # A remote file system needs a Spark job to count rows, so all files are counted together.
    files = files_of(counted)
    expected = sum(batch.manifest.rows or 0 for batch in counted)
    try:
        if counted[0].directory.count_rows(files) == expected:
            return
    except Exception as error:  # noqa: BLE001  # the check of each batch raises it again
        _log.debug("cannot count the archived rows: %s", error)
    for batch in counted:
        _verify_batch(batch)


def _verify_batch(batch: Batch) -> None:
    directory, manifest = batch.directory, batch.manifest
    incomplete = partial(damaged, directory, files=manifest.files)
    if missing := set(manifest.files) - set(directory.names()):
        raise incomplete(f"the file {min(missing)!r} is missing")
    try:
        rows = directory.count_rows(batch.files)
    except Exception as error:
        raise incomplete(f"a file is unreadable ({first_line(error)})") from error
    if rows != manifest.rows:
        raise incomplete(f"its files have {rows:,} rows, expected {manifest.rows:,}")
