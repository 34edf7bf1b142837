"""The command `embedq workers`."""

from __future__ import annotations

from collections.abc import Iterator

import click

from embedq.app.worker_info import RunningJob, WorkerInfo, list_workers
from embedq.cli import database, output
from embedq.cli.formatting import ABSENT, age, number, table, truncate
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.support.printable import escape_controls

_JOB_COLUMNS = ("ID", "JOB", "QUEUE", "ATTEMPT", "RUNNING", "WORKER", "PID")
_ROUTES = {
    "host": "is the host",
    "socket": "connected by a local socket",
    "tcp": "connected by TCP",
    "database": "connected through PostgreSQL",
}


@click.command()
@with_global_options
def workers(common: GlobalOptions) -> None:
    """List the processes that run jobs or consumers, and what each is running.

    RUNNING is the time since the attempt started. A stuck job has timed out or was cancelled, but
    its thread or task has not returned. To start a worker, use `embedq run`.
    """
    with database.open_reader(common).host() as host:
        found = [] if host is None else list_workers(host)
    if common.json:
        output.print_json({"workers": [each.to_dict() for each in found]})
    elif found:
        output.echo("\n\n".join("\n".join(_lines(each)) for each in found))
    else:
        path = database.load_settings(common).with_absolute_paths().path
        output.echo(f"no workers are running on {escape_controls(path)}")
        note = "after a change of host, running workers take a few seconds to be listed again"
        output.note(f"start one with `embedq run MODULE:broker`; {note}", as_json=False)


def _lines(worker: WorkerInfo) -> Iterator[str]:
    where = f" on {worker.hostname}" if worker.hostname else ""
    title = (
        f"{worker.program}, pid {worker.pid or 'unknown'}{where}: {number(worker.running)} running"
    )
    if worker.stuck:
        title += f", {number(worker.stuck)} stuck"
    if worker.unresponsive_s:
        title += f", not responding for {age(worker.unresponsive_s)}"
    if worker.queues:
        title += f", concurrency {number(worker.concurrency)}"
        title += f", queues {truncate(', '.join(worker.queues), 100)}"
    if worker.route in _ROUTES:
        title += f", {_ROUTES[worker.route]}"
    yield escape_controls(title)
    for each in worker.start_failures:
        yield escape_controls(
            f"  {each.consumer}: {each.failed} of {each.concurrency} worker processes "
            f"cannot start: {each.error}"
        )
    rows = [_row(job, " (stuck)") for job in worker.stuck_jobs]
    rows += [_row(job, " (cancelled)" if job.cancelled else "") for job in worker.jobs]
    if rows:
        yield from (
            f"  {line}" for line in table(_JOB_COLUMNS, rows, "ATTEMPT RUNNING").split("\n")
        )
    if rows and (more := worker.running + worker.stuck - len(rows)) > 0:
        yield f"  and {number(more)} more"


def _row(job: RunningJob, state: str) -> tuple[str, ...]:
    return (
        job.id,
        (ABSENT if job.name is None else truncate(job.name)) + state,
        job.queue,
        str(job.attempt),
        age(job.running_s),
        job.worker,
        str(job.pid or ABSENT),
    )
