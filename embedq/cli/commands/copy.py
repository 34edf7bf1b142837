"""The command `embedq copy`."""

from __future__ import annotations

import re

import click

from embedq.access.location import locate
from embedq.cli import output
from embedq.cli.formatting import pluralize
from embedq.cli.options import GlobalOptions, json_option, pass_global_options
from embedq.cli.values import UserPath
from embedq.clock import SystemClock
from embedq.errors import InvalidOption
from embedq.support.database_url import hide_password
from embedq.support.printable import escape_controls


def _location(text: str, label: str) -> str:
    """Return a path, or a URL without its password. Errors do not quote the text."""
    if locate(text).is_postgres:
        return hide_password(text, label)
    if not text or re.search(r"://|:.*@|password\s*=", text):
        raise InvalidOption(
            f"{label} must be the path of a file or a PostgreSQL URL",
            hint="write a URL as postgresql://user@host:5432/database",
            argument=label.lower(),
        )
    return str(UserPath().convert(text, None, None))


@click.command()
@click.argument("source")
@click.argument("target")
@json_option
@pass_global_options
def copy(common: GlobalOptions, source: str, target: str) -> None:
    """Copy the stopped database SOURCE to TARGET. Each is a file or a postgresql:// URL.

    Messages, dead letters, jobs, results, workflows and schedules keep their ids. SOURCE is not
    modified; do not start it again, because both databases would run the same jobs.

    TARGET must be new, or contain only what an application declares when it starts. The copy is
    verified before it is committed. If the command fails or is interrupted, TARGET stays empty.
    A SOURCE of an older format, or one whose host crashed, needs free space for a temporary copy.

    Other users can see command lines, so put a password in PGPASSWORD or ~/.pgpass.
    """
    from embedq.app.database_copy import copy_database  # noqa: PLC0415

    source, target = _location(source, "SOURCE"), _location(target, "TARGET")
    clock = SystemClock()
    started = clock.monotonic()
    with output.Steps(as_json=common.json) as steps:
        counts, warnings = copy_database(source, target, steps)
    seconds = clock.monotonic() - started
    for warning in warnings:
        output.note(f"warning: {warning}", as_json=common.json)
    result = {
        "source": source,
        "target": target,
        "counts": counts,
        "warnings": warnings,
        "seconds": round(seconds, 3),
    }
    text = (
        f"{escape_controls(target)}: {pluralize(counts['msg'], 'message')}, "
        f"{pluralize(counts['dead'], 'dead letter')}, {pluralize(counts['job'], 'finished job')}, "
        f"{pluralize(counts['schedule'], 'schedule')}; "
        f"{pluralize(sum(counts.values()), 'row')} copied and verified in {seconds:.1f} s"
    )
    output.print_result(result, text, as_json=common.json)
