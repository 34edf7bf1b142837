"""The options with which the `embedq jobs` commands select jobs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import click

from embedq.cli.values import parse_period
from embedq.jobs.search import make_filter
from embedq.storage.read.job_scan import JobFilter
from embedq.storage.read.jobs import STATES

if TYPE_CHECKING:
    from embedq.cli.remote_reader import RemoteReader
    from embedq.storage.read.readonly import ReadOnlyStore

F = TypeVar("F", bound=Callable[..., Any])

state_option = click.option("--state", type=click.Choice(STATES), help="Filter by state.")
_OPTIONS = (
    click.option("--name", help="Filter by job name."),
    click.option("--queue", help="Filter by queue."),
    click.option("--parent", metavar="ID", help="Only the children of this job."),
    click.option(
        "--search",
        metavar="TEXT",
        help="Only jobs that have all these words in their name, arguments, errors or short id.",
    ),
    click.option(
        "--since",
        metavar="TIME",
        help="Only jobs that were enqueued, finished or failed an attempt since then: "
        "an age such as 12h, or a local time such as 2027-01-31T22:00 or 22:00 (the most recent).",
    ),
    click.option("--until", metavar="TIME", help="Like --since, but before then."),
    click.option(
        "--errors",
        is_flag=True,
        help="Only jobs with a failed attempt (in the period, if one is given), in any state.",
    ),
)


def filter_options(command: F) -> F:
    """Add every filter except `--state` to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def job_filter(view: ReadOnlyStore | RemoteReader, options: Mapping[str, Any]) -> JobFilter:
    """Convert the values of the filter options."""
    times = parse_period(options["since"], options["until"])
    return make_filter(view.ids, view.now_ms(), view.outbox_job, **{**options, **times})
