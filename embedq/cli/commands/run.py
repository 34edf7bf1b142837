"""`embedq run` and `embedq worker`: run an application's consumers until a signal arrives."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from embedq.access.location import locate
from embedq.cli import database, output
from embedq.cli.application import NoApplication, load
from embedq.cli.exits import restore_sigterm
from embedq.cli.options import (
    GlobalOptions,
    combine,
    log_level_option,
    parse_seconds,
    with_global_options,
)
from embedq.cli.output import restore_logging
from embedq.errors import QueueNotFound
from embedq.node.host_preference import prefer_sidecar
from embedq.support.printable import escape_controls
from embedq.telemetry.command_output import flush_printed_lines
from embedq.workers.consumer.spec_factory import PROCESSES_MAX
from embedq.workers.reporting.console_log import (
    ConsoleHandler,
    ConsoleOptions,
    name_jobs_in_last_resort,
)
from embedq.workers.services import ServiceThread

if TYPE_CHECKING:
    from embedq.app.broker import Broker
    from embedq.workers.consumer.spec import ConsumerSpec
    from embedq.workers.shutdown import Report

_HEARTBEAT_S: Final = 1.0

#: Adds the parameters that `run` and `worker` share.
_run_options = combine(
    click.argument("application", metavar="MODULE:BROKER"),
    click.option(
        "--queues",
        metavar="NAMES",
        help="Run only the consumers of these queues, such as orders,mail. The queue of a "
        "supervised stream is @stream:NAME.",
    ),
    click.option(
        "--processes",
        metavar="N",
        type=click.IntRange(1, PROCESSES_MAX),
        help="Worker processes per consumer; overrides the consumer's setting.",
    ),
    click.option(
        "--grace", metavar="DURATION", help="How long handlers may take to finish at shutdown."
    ),
    click.option("--burst", is_flag=True, help="Exit when the consumers have no messages left."),
    click.option(
        "--heartbeat-file",
        metavar="PATH",
        type=click.Path(dir_okay=False, readable=False, resolve_path=True, path_type=Path),
        help="Touch this file every second while the process responds, for a liveness probe.",
    ),
    log_level_option("the application's configuration, or warning"),
)


@click.command()
@_run_options
@with_global_options
def run(common: GlobalOptions, /, application: str, **options: Any) -> None:  # noqa: ANN401
    """Run an application's jobs, schedules, consumers and streams until Ctrl-C or SIGTERM.

    MODULE is imported with the working directory first on the import path. BROKER is the name of
    its Broker, and is optional if there is only one. It can also be a Flask application, or a
    factory call such as "shop:create_app()". The process becomes the host of the database,
    or connects to the existing host, so a second `embedq run` adds workers. At shutdown, running
    handlers may finish within the grace period; a second signal stops them immediately.

    --burst waits for ready, running and retrying messages, including those that handlers put. It
    does not wait for delayed messages or paused queues. It waits for each supervised stream until
    that has ended or finds no new data.
    """
    _run(common, _load(application), **options)


@click.command()
@_run_options
@with_global_options
def worker(common: GlobalOptions, /, application: str, **options: Any) -> None:  # noqa: ANN401
    """Run an application like `embedq run`, but ignore its setting role="host".

    The process connects to the existing host, and becomes the host only when there is none.
    """
    broker = _load(application)
    if broker.settings.role == "host":
        broker.override(role="auto")
    _run(common, broker, **options)


def _load(application: str) -> Broker:
    try:
        return load(application)
    except NoApplication as error:
        if error.traceback:
            click.echo(escape_controls(error.traceback, keep="\n"), err=True, nl=False)
        raise


def _select_queues(broker: Broker, names: list[str]) -> None:
    known = {spec.queue for spec in broker.consumers}
    for name in names:
        if name not in known:
            available = ", ".join(sorted(known)) or "none"
            raise QueueNotFound(
                f"the application has no consumer for queue {name!r}",
                hint=f"queues with consumers: {available}",
                queue=name,
            )
    broker.consumers.keep(names)


def _run(
    common: GlobalOptions,
    broker: Broker,
    *,
    queues: str | None,
    processes: int | None,
    grace: str | None,
    log_level: str | None,
    burst: bool,
    heartbeat_file: Path | None,
) -> None:
    if queues is not None:
        _select_queues(broker, [name.strip() for name in queues.split(",") if name.strip()])
    if processes is not None:
        broker.consumers.move_to_processes(processes)
    grace_s = None if grace is None else parse_seconds(grace, "--grace")
    if common.db is not None:
        with database.path_errors(common.db):
            broker.override(path=common.db)
    restore_logging(always=log_level is not None)
    if log_level is not None:
        options = ConsoleOptions(log_level, as_json=common.json)
        ConsoleHandler.install(options, broker.consumers.redact_line)
    name_jobs_in_last_resort()
    broker.consumers.is_worker = True
    if heartbeat_file is not None:
        heartbeat = _heartbeat(heartbeat_file)
        broker.add_service(heartbeat)
        broker.holder.on_standby = heartbeat.start
    broker.add_service(OnStart(lambda: _print_consumers(broker, as_json=common.json)))
    restore_sigterm()
    with flush_printed_lines(), prefer_sidecar(broker.settings.path, broker.consumers):
        report = broker.run(grace_s, burst=burst)
    if common.json:
        output.print_json_line({"event": "ended", **json_report(report)})
    else:
        output.echo(_shutdown_summary(report, burst=burst))


def _heartbeat(path: Path) -> ServiceThread:
    """Return a service that touches a file. It does not depend on the database or the host."""
    try:
        path.touch()
        os.utime(path, (0, 0))  # A startup probe must fail until the consumers are running.
    except OSError as error:
        message = (
            f"cannot write {str(path)!r}: {error.strerror}; choose an existing, writable folder"
        )
        raise click.BadParameter(message, param_hint="--heartbeat-file") from error

    def run(thread: ServiceThread) -> None:
        path.touch()
        while thread.sleep(_HEARTBEAT_S):
            path.touch()

    return ServiceThread("embedq-heartbeat", run, stop_timeout_s=_HEARTBEAT_S)


def _shutdown_summary(report: Report, *, burst: bool) -> str:
    counts = json_report(report)
    summary = ", ".join(f"{number} {outcome}" for outcome, number in counts.items() if number)
    idle = "all handlers finished" if burst else "no handlers were running"
    return f"stopped   {summary or idle}"


def json_report(report: Report) -> dict[str, int]:
    """Return the JSON fields of a shutdown report."""
    counts = {"finished": report.finished, "released": report.released, "stuck": report.stuck}
    return counts | ({"unconfirmed": report.unconfirmed} if report.unconfirmed else {})


class OnStart:
    """A service that calls a function after the consumers and earlier services have started."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback = callback

    def start(self) -> None:
        """Call the function."""
        self._callback()

    def stop(self) -> None:
        """Do nothing."""


def print_banner(
    broker: Broker, lines: list[str], fields: dict[str, object], *, as_json: bool
) -> None:
    """Print the startup banner, with `lines` as its text details or `fields` as JSON."""
    path = broker.settings.path
    role = "host" if broker.holder.node.route == "host" else "client"
    if as_json:
        output.print_json_line({"event": "running", "path": path, "role": role, **fields})
    else:
        label = "database" if locate(path).is_postgres else "file"
        output.echo(f"{label:9} {escape_controls(path)} ({role})")
        for line in lines:
            output.echo(line)
        output.echo("running   press Ctrl-C to stop, twice to stop immediately")
    output.flush()


def _print_consumers(broker: Broker, *, as_json: bool) -> None:
    specs = list(broker.consumers)
    print_banner(
        broker,
        consumer_lines(specs),
        {"consumers": [_json_consumer(spec) for spec in specs]},
        as_json=as_json,
    )


def consumer_lines(consumers: list[ConsumerSpec]) -> list[str]:
    """Return a line for each consumer."""
    if not consumers:
        return ["consumers none registered; the target module must import those that declare them"]
    width = max(len(_subscription(spec)) for spec in consumers)
    return [
        f"consumer  {_subscription(spec):{width}}  {escape_controls(spec.name)}  "
        f"{spec.pool_options.concurrency} {_concurrency_unit(spec)}"
        for spec in consumers
    ]


def _subscription(spec: ConsumerSpec) -> str:
    group = "" if spec.group == "default" else f"/{spec.group}"
    return escape_controls(f"{spec.queue}{group}")


def _concurrency_unit(spec: ConsumerSpec) -> str:
    kind = "process" if spec.uses_processes else "task" if spec.signature.is_async else "thread"
    many = "processes" if kind == "process" else f"{kind}s"
    return kind if spec.pool_options.concurrency == 1 else many


def _json_consumer(spec: ConsumerSpec) -> dict[str, object]:
    kind = "process" if spec.uses_processes else "async" if spec.signature.is_async else "thread"
    return {
        "queue": spec.queue,
        "group": spec.group,
        "name": spec.name,
        "concurrency": spec.pool_options.concurrency,
        "kind": kind,
    }
