"""The ids and options with which the `embedq jobs` commands select jobs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from embedq.access.records import STATES, JobFilter, is_short_id
from embedq.cli import database, output
from embedq.cli.options import GlobalOptions, combine
from embedq.cli.values import parse_period
from embedq.errors import InvalidOption, JobNotFound
from embedq.jobs.inspection.search import jobs_with_short_id, make_filter
from embedq.jobs.inspection.suggestions import name_hint, values_alone

if TYPE_CHECKING:
    from embedq.access.view import View


state_option = click.option("--state", type=click.Choice(STATES), help="Filter by state.")
#: Adds every filter except `--state` to a command.
filter_options = combine(
    click.option("--name", help="Filter by job name."),
    click.option("--queue", help="Filter by queue."),
    click.option("--parent", metavar="ID", help="Only the children of this job."),
    click.option("--limit-key", metavar="KEY", help="Only calls with this limit key."),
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


def job_filter(view: View, options: Mapping[str, Any]) -> JobFilter:
    """Convert the values of the filter options."""
    times = parse_period(options["since"], options["until"])
    return make_filter(view, **{**options, **times})


def explain_no_match(common: GlobalOptions, view: View, selection: JobFilter) -> None:
    """Print hints for a filter that has matched no jobs."""
    if hint := name_hint(view, selection.name):
        output.note(f"hint: {hint}", as_json=common.json)
    elif values := values_alone(selection):
        output.note(
            "hint: redacted and default values never match, and the argument may have another "
            "name or none that is stored; "
            f"search for the value alone: {values!r}",
            as_json=common.json,
        )


def full_id(common: GlobalOptions, text: str) -> str:
    """Return the id of the only job that has a short id. Other text is returned unchanged."""
    short_id = text.strip().lstrip("….").lower()
    if not is_short_id(short_id):
        return text
    view = database.open_reader(common)
    records = jobs_with_short_id(view.job_scan, view.ids, short_id)
    found = {view.ids.encode(record.seq): record for record in records}
    if not found:
        raise JobNotFound(
            f"no job has the short id {short_id}",
            hint="check the id and --db; the job's result may have expired, or the job was purged",
            id=short_id,
        )
    if len(found) > 1:
        listed = ", ".join(f"{id_} ({job.name!r}, {job.state})" for id_, job in found.items())
        raise InvalidOption(
            f"the short id {short_id} matches {len(found)} jobs instead of one: {listed}",
            hint="pass the whole id",
            argument="id",
            candidates=[*found],
        )
    return next(iter(found))


def with_full_parent(common: GlobalOptions, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the filter options, with the whole id in --parent."""
    return {**options, "parent": options["parent"] and full_id(common, options["parent"])}
