"""The read-only commands `embedq history` and `embedq jobs stats`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from embedq.app.offline import OfflineAdmin
from embedq.cli import database, output
from embedq.cli.formatting import number, table
from embedq.cli.options import GlobalOptions, global_options, pass_global_options
from embedq.errors import NoHost, StoreInUse
from embedq.ipc.address import is_address
from embedq.ipc.client.observer import observe_host
from embedq.jobs.inspection.suggestions import name_hint
from embedq.names import check_key, check_queue_name
from embedq.storage.ownership import find_owner
from embedq.storage.read.history import PERIODS
from embedq.support.humanize import elapsed

if TYPE_CHECKING:
    from embedq.broker.admin import Admin
    from embedq.broker.monitoring.history import JobStats, QueueInterval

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
@global_options
@pass_global_options
def history(common: GlobalOptions, queue: str | None, period: str) -> None:
    """Show the recorded activity of QUEUE, or of all queues, for each interval.

    FAILED counts failed attempts, including those that were retried. BACKLOG is the highest
    number of unsettled messages. Intervals without activity are listed only with --json.
    """
    admin = _admin(common)
    if queue is not None and check_queue_name(queue) not in (names := admin.queues()):
        raise database.queue_not_found(queue, names)
    intervals = admin.queue_history(queue, period)
    if common.json:
        data = [each.to_dict() for each in intervals]
        output.print_json({"queue": queue, "period": period, "intervals": data})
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
@global_options
@pass_global_options
def job_stats(common: GlobalOptions, name: str | None, period: str) -> None:
    """Show the attempts of each job, the slowest job first, or those of NAME for each interval.

    COUNT includes FAILURES, which are attempts that failed, timed out or crashed. P50, P95 and
    TOTAL are the median, 95th percentile and sum of the durations of the successful attempts.
    FAILED_P95 is the 95th percentile for the failures, and ranks a job without a success.
    """
    admin = _admin(common)
    if name is None:
        found = admin.job_stats(period)
    else:
        found = admin.job_history(check_key(name, "job name"), period)
    if common.json:
        key = "jobs" if name is None else "intervals"
        output.print_json({"period": period, key: [each.to_dict() for each in found]})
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
    if not rows and (hint := name_hint(admin, name)):
        empty += f": {hint}"
    output.echo(table(head, rows, right=" ".join(head[1:])) if rows else empty)


def _admin(common: GlobalOptions) -> Admin | OfflineAdmin:
    """Prefer the running host, which also has the history that it has not saved yet."""
    context = click.get_current_context()
    if is_address(database.load_settings(common).path):
        return context.with_resource(database.open_backend(common)).admin
    path = database.existing_path(common)
    try:
        host = context.with_resource(observe_host(path))
    except NoHost as error:  # the other commands report an unresponsive host in the same way
        owner, _ = find_owner(path)
        pid, started_ms = (None, None) if owner is None else (owner.pid, owner.started_ms)
        raise StoreInUse(error.message, hint=error.hint, pid=pid, started_ms=started_ms) from error
    return OfflineAdmin(database.open_readonly(common)) if host is None else host.admin


def _start(interval: QueueInterval | JobStats) -> str:
    return f"{interval.start:%Y-%m-%d %H:%M}Z"
