"""Generate a latency and failure report as an HTML page, plots and tables."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from embedq.clock import SystemClock
from embedq.platform.retry import remove_file, replace_file
from embedq.spark.datasource.options import QueueOrOptions, resolve_source
from embedq.spark.dependencies import require
from embedq.spark.pipelines.batches import Dataset, retry_if_compacted
from embedq.spark.pipelines.periods import Period, TimeBound
from embedq.spark.pipelines.storage import (
    RemoteDirectory,
    local_path,
    open_archive,
    open_directory,
)
from embedq.spark.sessions import expose_embedq_errors, register

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from embedq.spark.pipelines.reports.model import ReportData

PAGE: Final = "report.html"
Progress = Callable[[str], None]


class Reported(NamedTuple):
    """The result of `report`. Local files are `Path` objects, and other files are URIs.

    Attributes:
        page: The HTML file.
        plots: The PNG files.
        tables: The CSV and Parquet files.
        deliveries: The number of deliveries analyzed.
        letters: The number of dead letters analyzed.
    """

    page: Path | str
    plots: tuple[Path | str, ...]
    tables: tuple[Path | str, ...]
    deliveries: int
    letters: int


@expose_embedq_errors()
def report(
    spark: SparkSession,
    source: str | Path | QueueOrOptions,
    folder: str | Path,
    *,
    title: str = "Queue report",
    since: TimeBound | None = None,
    until: TimeBound | None = None,
    progress: Progress | None = None,
    **overrides: object,
) -> Reported:
    """Write a latency and failure report for the history of one or more queues.

    Creates a self-contained `report.html`, `plots/*.png`, `tables/*.csv` and `tables/*.parquet`,
    replacing any earlier report.

    Args:
        spark: The session.
        source: The path or URI of an archive, a queue, or read options.
        folder: The path or URI of the output directory. Spark Connect can write only to a local
            path or to the default file system of its server.
        title: The page title.
        since: Include deliveries that ended, and messages that were dead-lettered, at or after
            this time. A timedelta means that long ago.
        until: Include only those before this time.
        progress: Called with a description of each step before it starts.
        **overrides: Read options to add or replace, such as `minPartitions`.

    Returns:
        The paths of the files and the number of rows analyzed.

    Raises:
        MissingExtra: PySpark 4.0 or later, matplotlib or Jinja is not installed.
        InvalidOption: `source` is not an archive, a URI is inaccessible, or an option is invalid.
        StorageError: A committed file of the archive is missing or has the wrong number of rows.
    """
    require("pyspark", "pyarrow", "matplotlib", "jinja2")
    register(spark)
    from embedq.spark.pipelines.reports.aggregation import aggregate  # noqa: PLC0415
    from embedq.spark.pipelines.reports.loading import load_archive, load_queues  # noqa: PLC0415

    target = local_path(folder) or cast("RemoteDirectory", open_directory(spark, folder, "folder"))
    if isinstance(target, RemoteDirectory):
        target.check_uploads()
    notify = progress or (lambda _: None)
    period, given = Period.of(since, until), resolve_source(source, overrides)
    if isinstance(given, dict):
        data = aggregate(load_queues(spark, given | period.read_options()), notify)
    else:
        archive = open_archive(spark, given)
        datasets = [Dataset(archive / "history"), Dataset(archive / "dead")]
        data = retry_if_compacted(
            datasets, lambda: aggregate(load_archive(archive, period), notify)
        )
    notify("writing tables, plots and the page")
    if isinstance(target, Path):
        return write_report(data, target, title=title)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        return _upload(write_report(data, Path(temporary), title=title), target)


def _upload(local: Reported, folder: RemoteDirectory) -> Reported:
    """Copy a report, the page last, and return it with the URIs of the copies."""

    def copy(directory: RemoteDirectory, *files: Path | str) -> tuple[str, ...]:
        for file in files:
            directory.upload(Path(file))
        return tuple((directory / Path(file).name).uri for file in files)

    images = folder / "plots"
    for name in images.names():
        if name.endswith(".png"):
            images.remove(name)
    tables, plots = copy(folder / "tables", *local.tables), copy(images, *local.plots)
    return local._replace(page=copy(folder, local.page)[0], plots=plots, tables=tables)


def write_report(data: ReportData, folder: Path, *, title: str) -> Reported:
    """Write the tables and plots, and then the page."""
    from embedq.spark.pipelines.reports import page, plots, tables  # noqa: PLC0415  # matplotlib

    folder.mkdir(parents=True, exist_ok=True)
    written = tables.write_tables(data, folder / "tables")
    images = folder / "plots"
    images.mkdir(exist_ok=True)
    for old in images.glob("*.png"):
        remove_file(old)
    pictures, paths = [], []
    for plot in plots.plots(data):
        light = plot.draw(plots.LIGHT)
        paths.append(images / f"{plot.name}.png")
        paths[-1].write_bytes(light)
        pictures.append(page.Picture(plot.title, plot.alt, light, plot.draw(plots.DARK)))
    created_at = datetime.fromtimestamp(SystemClock.time(), UTC)
    html = page.page(data, pictures, title=title, created_at=created_at)
    # Replace the page atomically.
    temporary = folder / f".{PAGE}.{os.getpid()}"
    temporary.write_text(html, encoding="utf-8", errors="backslashreplace")
    replace_file(temporary, folder / PAGE)
    return Reported(
        folder / PAGE,
        tuple(paths),
        written,
        data.total.deliveries,
        data.letter_count,
    )
