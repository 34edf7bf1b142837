"""`embedq pipeline`: Spark pipelines on queue history and dead letters.

Arguments are validated before Spark starts, because starting it takes several seconds.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click

from embedq.cli import database, output
from embedq.cli.database import find_queue
from embedq.cli.exits import stop_at_sigterm
from embedq.cli.formatting import ABSENT, iso, number, pluralize, table, timestamp, truncate
from embedq.cli.options import GlobalOptions, combine, db_option, json_option, pass_global_options
from embedq.cli.output import Steps
from embedq.cli.values import UserPath, parse_period
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import InvalidOption
from embedq.ipc.address import is_key_variable
from embedq.names import check_queue_name
from embedq.spark import pipelines
from embedq.support.printable import escape_controls
from embedq.support.spark_errors import headline

if TYPE_CHECKING:
    from embedq.message import Receipt
    from embedq.spark.pipelines import Cause

F = TypeVar("F", bound=Callable[..., Any])


def _with_master(command: F) -> F:
    """Pass --master to the command as part of `conf`."""

    @wraps(command)
    def with_master(
        *args: object, master: str | None, conf: Sequence[str], **more: object
    ) -> object:
        settings = conf if master is None else (*conf, f"spark.master={master}")
        return command(*args, conf=settings, **more)

    return cast("F", with_master)


#: Adds --master, --conf, --quiet and the global options, and passes the GlobalOptions.
_pipeline_options = combine(
    db_option,
    json_option,
    click.option(
        "--master",
        metavar="URL",
        help="The Spark master, such as spark://host:7077. By default, Spark runs locally.",
    ),
    click.option(
        "--conf",
        metavar="NAME=VALUE",
        multiple=True,
        help="A Spark setting, such as spark.driver.memory=4g. Repeatable.",
    ),
    click.option("--quiet", is_flag=True, help="Do not show progress."),
    _with_master,
    pass_global_options,
)


_folder_option = partial(
    click.option, "--to", "folder", metavar="FOLDER", type=UserPath(), required=True
)
_archive_option = click.option(
    "--from",
    "source",
    metavar="FOLDER",
    type=UserPath(),
    help="Read the archive at this path or URI instead of the database.",
)


def _period_options(rows: str) -> Callable[[F], F]:
    """Add --since and --until. `rows` describes what they select, such as "messages put"."""
    since = click.option(
        "--since",
        metavar="TIME",
        help=f"Only {rows} at or after this time: 2027-01-31T08:00, or 1h for an hour ago.",
    )
    until = click.option("--until", metavar="TIME", help=f"Only {rows} before this time.")
    return combine(since, until)


@contextmanager
def _spark_session(
    common: GlobalOptions, conf: Sequence[str], *, quiet: bool
) -> Iterator[tuple[Any, Steps]]:
    """Yield a Spark session and a progress display. Ctrl-C and SIGTERM also stop Spark."""
    from embedq.spark.sessions import temporary_session  # noqa: PLC0415

    settings = _parse_conf(conf)
    with stop_at_sigterm(), Steps(as_json=common.json or quiet) as steps:
        steps("starting Spark")
        with temporary_session("embedq pipeline", settings) as spark:
            yield spark, steps


def _parse_conf(conf: Sequence[str]) -> dict[str, str]:
    settings: dict[str, str] = {}
    for each in conf:
        name, equals, value = each.partition("=")
        if not equals or not name.startswith("spark."):
            raise InvalidOption(
                f"--conf must have the form spark.NAME=VALUE, got {each!r}",
                hint="for example, --conf spark.driver.memory=4g",
                argument="conf",
            )
        settings[name] = value
    return settings


def _source_options(common: GlobalOptions, queues: Sequence[str]) -> dict[str, str]:
    """Check that `queues` exist and return their Spark source options. Empty means all."""
    from embedq.spark.dependencies import require  # noqa: PLC0415

    require("pyspark", "pyarrow")
    return {**_location_options(common, queues), **_subscribe_options(queues)}


def _archive_or_queues(
    common: GlobalOptions, source: str | None, queues: Sequence[str]
) -> str | dict[str, str]:
    """Return the archive of --from, or else the Spark source options of `queues`."""
    if source is not None and queues:
        raise click.UsageError("QUEUE cannot be used with --from, which reads all archived queues")
    return source if source is not None else _source_options(common, queues)


def _location_options(common: GlobalOptions, queues: Sequence[str]) -> dict[str, str]:
    settings = database.load_settings(common)
    if not settings.location.is_remote:
        view = database.open_readonly(common)
        for name in queues:
            find_queue(view, name)
        return {"endpoint" if settings.location.is_postgres else "path": view.store.path}
    with database.open_backend(common) as backend:
        for name in queues:
            database.require_queue(backend, name)
    keys = os.fspath(settings.keys or "")
    return {
        "endpoint": settings.path,
        "keys": keys if is_key_variable(keys) else os.path.realpath(keys),
    }


def _subscribe_options(queues: Sequence[str]) -> dict[str, str]:
    if queues and all("," not in name and name == name.strip() for name in queues):
        return {"subscribe": ",".join(queues)}
    return {"subscribePattern": "|".join(map(re.escape, queues)) or "(?s:.*)"}


@contextmanager
def _collect_warnings() -> Iterator[list[str]]:
    """Collect a pipeline's warnings for its JSON result, because --json does not print them."""
    warnings: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            warnings.append(record.getMessage())
        return True

    logger = logging.getLogger("embedq.spark")
    logger.addFilter(collect)
    try:
        yield warnings
    finally:
        logger.removeFilter(collect)


_DATASETS = ("history", "messages", "dead")


@click.command()
@click.argument("queues", metavar="[QUEUE]...", nargs=-1)
@_folder_option(help="The archive directory: a path, or a URI such as s3a://bucket/archive.")
@click.option(
    "--include",
    type=click.Choice(_DATASETS),
    multiple=True,
    default=("history",),
    show_default=True,
    help="What to archive: delivery history, messages with bodies, or dead letters. Repeatable.",
)
@click.option("--allow-data-loss", is_flag=True, help="Continue if unarchived rows were deleted.")
@click.option(
    "--job-columns/--no-job-columns",
    default=None,
    help="Add job names, steps and due times to the history. By default, a new archive has them "
    "and an existing one keeps its columns.",
)
@_pipeline_options
def archive(
    common: GlobalOptions,
    queues: tuple[str, ...],
    folder: str,
    include: tuple[str, ...],
    conf: tuple[str, ...],
    *,
    quiet: bool,
    allow_data_loss: bool,
    job_columns: bool | None,
) -> None:
    """Append new rows of QUEUE, or of all queues, to a Parquet archive.

    Files are written to FOLDER/history, FOLDER/messages and FOLDER/dead. History and messages
    require queues declared with retain=; an archive of all queues skips the others with a
    warning. Each row is archived once, so an interrupted command can be repeated. It can run while
    the database is in use.

    \b
    Examples:
      embedq pipeline archive orders --to archive
      embedq pipeline archive --include history --include messages --to archive
    """  # noqa: D301
    from embedq.spark.pipelines.storage import is_uri  # noqa: PLC0415

    options = _source_options(common, queues)
    if allow_data_loss:
        options["failOnDataLoss"] = "false"
    if job_columns is not None:
        options["jobColumns"] = str(job_columns)
    done = {}
    with (
        _spark_session(common, conf, quiet=quiet) as (spark, steps),
        _collect_warnings() as warnings,
    ):
        for dataset in dict.fromkeys(include):
            label = f"archiving {dataset}: rows"
            steps(label)
            rows = 0

            def show(_: int, more: int, label: str = label) -> None:
                nonlocal rows
                rows += more
                steps(label, rows)

            done[dataset] = pipelines.archive(
                spark, {**options, "include": dataset}, folder, progress=show
            )
    if common.json:
        data = {
            dataset: {"batches": result.batches, "rows": result.rows}
            for dataset, result in done.items()
        }
        absolute = folder if is_uri(folder) else os.path.abspath(folder)  # noqa: PTH100
        output.print_json({"folder": absolute, "written": data, "warnings": warnings})
        return
    for dataset, result in done.items():
        where = escape_controls(os.path.join(folder, dataset))  # noqa: PTH118
        output.echo(f"{pluralize(result.rows, 'new row')} in {where}")


@click.command()
@click.argument("folder", type=UserPath())
@click.option(
    "--keep", metavar="DURATION", help="Permanently remove the rows older than this, such as 90d."
)
@_pipeline_options
def compact(
    common: GlobalOptions, folder: str, keep: str | None, conf: tuple[str, ...], *, quiet: bool
) -> None:
    """Merge the small batches of the archive at the path or URI FOLDER, so that it reads faster.

    The originals are deleted once the merged batches are verified and committed. The command can
    be interrupted and repeated, and can run beside the other pipelines.

    \b
    Examples:
      embedq pipeline compact archive
      embedq pipeline compact archive --keep 90d
    """  # noqa: D301
    from embedq.spark.pipelines import compaction  # noqa: PLC0415

    if keep is not None:
        compaction.check_keep(keep)  # before Spark starts
    with _spark_session(common, conf, quiet=quiet) as (spark, steps):
        label = "compacting: rows"
        steps(label)
        done = compaction.compact(spark, folder, keep=keep, progress=lambda _, n: steps(label, n))
    if common.json:
        output.print_json(done._asdict() | ({"removed": done.removed} if keep else {}))
    elif done.written:
        batches = "batch" if done.merged == 1 else "batches"
        kept = (
            f", without the rows older than {keep} ({number(done.removed)} removed)"
            if keep
            else ""
        )
        output.echo(f"{number(done.merged)} {batches} merged into {number(done.written)}{kept}")
    else:
        output.echo("no batches to merge")


@click.command()
@click.argument("queues", metavar="[QUEUE]...", nargs=-1)
@_folder_option(help="The output directory: a path or a URI.")
@_archive_option
@_period_options("deliveries that ended")
@click.option("--title", metavar="TEXT", help="The report title.")
@_pipeline_options
def report(
    common: GlobalOptions,
    queues: tuple[str, ...],
    folder: str,
    source: str | None,
    title: str | None,
    conf: tuple[str, ...],
    *,
    since: str | None,
    until: str | None,
    quiet: bool,
) -> None:
    """Write an HTML report on latency and failures, with plots and tables.

    The report covers QUEUE or all queues, which must be declared with retain=. With --from, it
    covers an archive written by `embedq pipeline archive`.

    \b
    Examples:
      embedq pipeline report --to report
      embedq pipeline report --from archive --since 1d --to report
    """  # noqa: D301
    more: dict[str, Any] = parse_period(since, until)
    if title is not None:
        more["title"] = title
    given = _archive_or_queues(common, source, queues)
    with _spark_session(common, conf, quiet=quiet) as (spark, steps):
        done = pipelines.report(spark, given, folder, progress=steps, **more)
    result = {
        "page": str(done.page),
        "plots": [str(path) for path in done.plots],
        "tables": [str(path) for path in done.tables],
        "deliveries": done.deliveries,
    }
    deliveries = "delivery" if done.deliveries == 1 else "deliveries"
    text = f"{number(done.deliveries)} {deliveries}: {escape_controls(str(done.page))}"
    output.print_result(result, text, as_json=common.json)


_MOVED_BY = "command line"


@click.command()
@click.argument("queues", metavar="[QUEUE]...", nargs=-1)
@_archive_option
@_period_options("messages dead-lettered")
@click.option(
    "--reason", type=click.Choice([str(reason) for reason in Reason]), help="Filter by reason."
)
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=20,
    show_default=True,
    help="Maximum number of causes.",
)
@_pipeline_options
def triage(
    common: GlobalOptions,
    queues: tuple[str, ...],
    source: str | None,
    reason: str | None,
    limit: int,
    conf: tuple[str, ...],
    *,
    since: str | None,
    until: str | None,
    quiet: bool,
) -> None:
    """Count the dead letters of QUEUE, or of all queues, by cause, most frequent first.

    Dead letters share a fingerprint if the same exception type was raised from the same functions.
    Pass a fingerprint to `embedq pipeline redrive` or `embedq pipeline replay`. With --from, the
    command counts the dead letters of an archive written with --include dead.
    """
    period = parse_period(since, until)
    given = _archive_or_queues(common, source, queues)
    with _spark_session(common, conf, quiet=quiet) as (spark, steps):
        steps("reading dead letters")
        causes = pipelines.triage(spark, given, states=reason, **period)
    shown = causes[:limit]
    if common.json:
        letters = sum(cause.letters for cause in causes)
        data = [_json_cause(cause) for cause in shown]
        output.print_json({"letters": letters, "count": len(causes), "causes": data})
    elif not causes:
        output.echo("no dead letters")
    else:
        output.echo(_cause_table(shown))
        if len(causes) > limit:
            left = causes[limit:]
            rest = pluralize(sum(cause.letters for cause in left), "dead letter")
            output.echo(f"and {pluralize(len(left), 'more cause')} with {rest}")


def _cause_table(causes: Sequence[Cause]) -> str:
    rows = [
        (
            cause.fingerprint,
            number(cause.letters),
            cause.queue,
            cause.group or ABSENT,
            timestamp(_ms(cause.last)),
            truncate(f"{cause.type}: {headline(cause.type, cause.message)}".partition("\n")[0]),
            cause.place or ABSENT,
        )
        for cause in causes
    ]
    head = ("FINGERPRINT", "LETTERS", "QUEUE", "GROUP", "LAST SEEN", "EXAMPLE", "RAISED IN")
    return table(head, rows, right="LETTERS")


def _json_cause(cause: Cause) -> dict[str, object]:
    return {**cause._asdict(), "first": iso(_ms(cause.first)), "last": iso(_ms(cause.last))}


def _ms(moment: datetime) -> int:
    return round(moment.timestamp() * 1000)


class _Redriver:
    """Redrives dead letters, holding the database only during each call."""

    def __init__(self, common: GlobalOptions, queue: str) -> None:
        self._common = common
        self._queue = queue

    def redrive(
        self, *ids: str, group: str | None = None, by: str = _MOVED_BY
    ) -> Sequence[Receipt]:
        """See `DeadLetters.redrive`."""
        from embedq.broker.dead_letters import DeadLetters  # noqa: PLC0415

        with database.open_backend(self._common) as backend:
            letters = DeadLetters(backend, database.require_queue(backend, self._queue))
            return letters.redrive(*ids, group=group, by=by)


@click.command()
@click.argument("queue")
@click.option(
    "--fingerprint",
    "fingerprints",
    multiple=True,
    required=True,
    help="A fingerprint shown by `triage`. Repeatable.",
)
@_pipeline_options
def redrive(
    common: GlobalOptions,
    queue: str,
    fingerprints: tuple[str, ...],
    conf: tuple[str, ...],
    *,
    quiet: bool,
) -> int:
    """Requeue the dead letters of QUEUE that have the given fingerprints.

    Each new message has a redriven-from header. Exits with code 1 if no dead letter matches. To
    select by id, reason, age or error text without Spark, use `embedq dead redrive`.
    """
    options, letters = _source_options(common, [queue]), _Redriver(common, queue)
    with _spark_session(common, conf, quiet=quiet) as (spark, steps):
        steps(f"redriving {escape_controls(queue)}")
        moved = pipelines.redrive(spark, options, letters, fingerprints, by=_MOVED_BY)
    text = f"{pluralize(moved, 'dead letter')} redriven to {escape_controls(queue)}"
    output.print_result({"queue": queue, "redriven": moved}, text, as_json=common.json)
    return 0 if moved else 1


_OUTCOMES = [outcome.name.lower() for outcome in Outcome]


@click.command()
@click.argument("queues", metavar="QUEUE...", nargs=-1, required=True)
@click.option("--to", "target", metavar="QUEUE", required=True, help="The destination queue.")
@_archive_option
@_period_options("messages put")
@click.option("--dead", is_flag=True, help="Copy dead letters. The originals are kept.")
@click.option(
    "--outcome",
    "outcomes",
    type=click.Choice(_OUTCOMES),
    multiple=True,
    help="Only messages that had a delivery with this outcome. Repeatable.",
)
@click.option(
    "--fingerprint",
    "fingerprints",
    multiple=True,
    help="Only messages with this fingerprint, as shown by `triage`. Repeatable.",
)
@click.option("--name", help="The replay name. A new name copies all messages again.")
@click.option("--same-queue", is_flag=True, help="Allow the destination to be a source queue.")
@_pipeline_options
def replay(
    common: GlobalOptions,
    /,
    queues: tuple[str, ...],
    target: str,
    source: str | None,
    conf: tuple[str, ...],
    *,
    quiet: bool,
    **selection: Any,  # noqa: ANN401
) -> None:
    """Copy stored or archived messages of QUEUE into another queue, which is created if needed.

    Settled messages are included if QUEUE is declared with retain=. Each copy keeps the body,
    headers, ordering key and priority, has no delay, and gets a replayed-from header. Repeating
    the command copies only new messages.

    \b
    Examples:
      embedq pipeline replay orders --to orders-again --since 1h
      embedq pipeline replay orders --to orders-again --outcome failed --outcome timed_out
      embedq pipeline replay orders --to orders-again --from archive
    """  # noqa: D301
    check_queue_name(target)
    # Ages stay relative, so that repeating the command has the same deduplication identity.
    selection.update(parse_period(selection["since"], selection["until"]))
    if target in queues and not selection["same_queue"]:
        raise InvalidOption(
            f"queue {target!r} is both a source and the destination",
            hint="choose another destination, or pass --same-queue",
            argument="to",
        )
    given = source if source is not None else _source_options(common, queues)
    with (
        _destination(common, target) as to,
        _spark_session(common, conf, quiet=quiet) as (spark, steps),
    ):
        label = f"replaying into {escape_controls(target)}"
        steps(label)
        done = pipelines.replay(
            spark,
            given,
            to,
            queues=queues,
            **selection,
            progress=lambda now, total: steps(label, now, total),
        )
    if common.json:
        output.print_json({"queue": target, **done._asdict()})
        return
    output.echo(f"{pluralize(done.put, 'message')} put into {escape_controls(target)}")
    before = done.found - done.gone - done.put
    if before:
        output.note(
            f"skipped {before:,} copied by an earlier run named {done.name}; use a new --name "
            "to copy them again",
            as_json=False,
        )
    if done.gone:
        output.note(f"skipped {done.gone:,} no longer retained", as_json=False)


@contextmanager
def _destination(common: GlobalOptions, queue: str) -> Iterator[Mapping[str, str]]:
    """Yield the Spark options of a queue, and keep a host available to Spark for the block."""
    from embedq.app.broker import Broker  # noqa: PLC0415

    settings = database.load_settings(common)
    broker = Broker(settings.path, keys=settings.keys, redact=settings.redact)
    try:
        yield broker.queue(queue).spark_options()
    finally:
        broker.stop()
