"""The read-only commands `embedq history` and `embedq jobs stats`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import click

from embedq.access.records import PERIODS
from embedq.access.view import HostView, View
from embedq.cli import database, output
from embedq.cli.formatting import number, table
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.errors import NoHost, StoreInUse
from embedq.jobs.inspection.suggestions import name_hint
from embedq.names import check_key, check_queue_name
from embedq.support.humanize import elapsed

if TYPE_CHECKING:
    from embedq.broker.monitoring.history import JobStats, QueueInterval

T = TypeVar("T")

_period_option = click.option(
    "--period",
    type=click.Choice(list(PERIODS)),
    default="hour",
    show_default=True,
    help="The last hour by minute, day by 15 minutes, or week by hour.",
)


@click.command()
@click.argument("queue", required=False)
@_period_option
@with_global_options
def history(common: GlobalOptions, queue: str | None, period: str) -> None:
    """Show the recorded activity of QUEUE, or of all queues, for each interval.

    FAILED counts failed attempts, including those that were retried. BACKLOG is the highest
    number of unsettled messages. Intervals without activity are listed only with --json.
    """
    view = database.open_reader(common)
    if queue is not None and check_queue_name(queue) not in (names := view.queues()):
        raise database.queue_not_found(queue, names)
    intervals = _from_host(common, lambda source: source.queue_history(queue, period))
    if common.json:
        data = [each.to_dict() for each in intervals]
        exact = not view.host_error
        output.print_json({"queue": queue, "period": period, "intervals": data, "exact": exact})
        return
    rows = [
        (_start(each), *map(number, (each.put, each.acked, each.failed, each.backlog)))
        for each in intervals
        if each.put or each.acked or each.failed
    ]
    head = ("START", "PUT", "ACKED", "FAILED", "BACKLOG")
    empty = f"no activity in the last {period}"
    output.echo(table(head, rows, right=" ".join(head[1:])) if rows else empty)


@click.command("stats")
@click.argument("name", required=False)
@_period_option
@with_global_options
def job_stats(common: GlobalOptions, name: str | None, period: str) -> None:
    """Show the attempts of each job, the slowest job first, or those of NAME for each interval.

    COUNT includes FAILURES, which are attempts that failed, timed out or crashed. P50, P95 and
    TOTAL are the median, 95th percentile and sum of the durations of the successful attempts.
    FAILED_P95 is the 95th percentile for the failures, and ranks a job without a success.
    """
    view = database.open_reader(common)
    if name is None:
        found = _from_host(common, lambda source: source.job_stats(period))
    else:
        job = check_key(name, "job name")
        found = _from_host(common, lambda source: source.job_history(job, period))
    if common.json:
        key = "jobs" if name is None else "intervals"
        data = [each.to_dict() for each in found]
        output.print_json({"period": period, key: data, "exact": not view.host_error})
        return
    rows = [
        (
            each.name if name is None else _start(each),
            *map(number, (each.count, each.failures)),
            *map(elapsed, (each.p50_s, each.p95_s, each.total_s or None, each.failed_p95_s)),
        )
        for each in found
        if each.count
    ]
    first = "JOB" if name is None else "START"
    head = (first, "COUNT", "FAILURES", "P50", "P95", "TOTAL", "FAILED_P95")
    empty = f"no attempts in the last {period}"
    if not rows and (hint := name_hint(view, name)):
        empty += f": {hint}"
    output.echo(table(head, rows, right=" ".join(head[1:])) if rows else empty)


def _from_host(common: GlobalOptions, question: Callable[[View], T]) -> T:
    """Ask the host if there is one, because it also has the history that it has not saved yet."""
    view = database.open_reader(common)
    if isinstance(view, HostView):
        return question(view)
    try:
        with view.host() as host:
            return question(view if host is None else HostView(host))
    except NoHost as error:  # the commands that write report an unresponsive host in the same way
        owner = view.owner()
        pid, started_ms = (None, None) if owner is None else (owner.pid, owner.started_ms)
        raise StoreInUse(error.message, hint=error.hint, pid=pid, started_ms=started_ms) from error


def _start(interval: QueueInterval | JobStats) -> str:
    return f"{interval.start:%Y-%m-%d %H:%M}Z"
