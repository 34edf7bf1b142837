"""The commands `embedq check`, `embedq backup` and `embedq salvage`."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import click

from embedq.access.location import locate
from embedq.cli import database, output
from embedq.cli.exits import Exit
from embedq.cli.formatting import number, pluralize
from embedq.cli.options import GlobalOptions, json_option, pass_global_options, with_global_options
from embedq.cli.values import UserPath
from embedq.errors import InvalidOption
from embedq.platform.shell import quote
from embedq.support.database_url import hide_password, parse_url
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.storage.inspect import Finding
    from embedq.storage.salvage import Lost

_COLOURS: Final = {"damage": "red", "warning": "yellow", "note": "cyan"}
_MAX_RANGES: Final = 10
_AMCHECK: Final = "`{amcheck}`, after changing the URL's role to a superuser"
_RESTORE: Final = (
    "stop the application, rename the schema, and run `{restore}`; the role needs the CREATE "
    "privilege on the database for that"
)
#: What to use instead of each command for a PostgreSQL store.
_POSTGRES_HINTS: Final = {
    "check": f"run {_AMCHECK}, and `embedq doctor`",
    "backup": f"run `{{dump}}`; to restore the copy, {_RESTORE}",
    "salvage": f"find the damage with {_AMCHECK}; to restore a backup, {_RESTORE}",
}


def _refuse_postgres(command: str, path: str, dump: str = "embedq.dump") -> None:
    """Raise InvalidOption, with the equivalent PostgreSQL commands, if `path` is a URL."""
    if not locate(path).is_postgres:
        return
    url = parse_url(hide_password(path))
    schema, server = f"--schema={url.schema}", f"--dbname={url.address}"
    hint = _POSTGRES_HINTS[command].format(
        amcheck=quote("pg_amcheck", "--install-missing", schema, url.address),
        dump=quote("pg_dump", schema, "--format=custom", f"--file={dump}", server),
        restore=quote("pg_restore", "--single-transaction", server, dump),
    )
    raise InvalidOption(
        f"{command} needs a database file, but {url.public} is a PostgreSQL store",
        hint=hint,
        argument="path",
    )


def _require_file_target(target: str) -> None:
    if locate(target).is_postgres:
        raise InvalidOption(
            "TARGET must be a file, got a PostgreSQL URL",
            hint="to move a database to PostgreSQL, use `embedq copy SOURCE TARGET`",
            argument="target",
        )


def finding_text(finding: Finding) -> str:
    """Format a finding for display."""
    severity = str(finding.severity)
    text = f"{click.style(severity, fg=_COLOURS[severity])}: {escape_controls(finding.what)}"
    return f"{text}\n  {escape_controls(finding.hint)}" if finding.hint else text


def json_finding(finding: Finding) -> dict[str, str]:
    """Return the JSON representation of a finding."""
    return {"severity": str(finding.severity), "what": finding.what, "hint": finding.hint}


@click.command()
@with_global_options
def check(common: GlobalOptions) -> int:
    """Verify the database structure, the consistency between tables, and every checksum.

    The check is read-only and takes about a second per 100 MB. It can run while the database is in
    use, but the write-ahead log grows until it finishes. Exits with code 5 if it finds damage.
    For PostgreSQL, use pg_amcheck instead.
    """
    from embedq.storage.inspect import check as check_file  # noqa: PLC0415

    _refuse_postgres("check", database.load_settings(common).path)
    path = os.path.realpath(database.existing_path(common))
    with output.Steps(as_json=common.json) as steps:
        report = check_file(
            path, progress=lambda what, done, total: steps(f"checking {what}", done, total)
        )
    if common.json:
        output.print_json(
            {
                "path": report.path,
                "sound": report.sound,
                "pages": report.pages,
                "messages": report.messages,
                "letters": report.letters,
                "findings": [json_finding(finding) for finding in report.findings],
            }
        )
    else:
        for finding in report.findings:
            output.echo(finding_text(finding))
        verdict = "intact" if report.sound else "damaged"
        output.echo(
            f"{escape_controls(report.path)} is {verdict}: {pluralize(report.pages, 'page')}, "
            f"{pluralize(report.messages, 'message')}, {pluralize(report.letters, 'dead letter')}"
        )
    return Exit.OK if report.sound else Exit.DAMAGE


@click.command()
@click.argument("target", type=UserPath())
@click.option("--overwrite", is_flag=True, help="Replace TARGET if it exists.")
@with_global_options
def backup(common: GlobalOptions, target: str, *, overwrite: bool) -> None:
    """Write a consistent copy of the database to the file TARGET.

    A running application is not blocked, but its write-ahead log grows until the copy finishes.
    The copy is verified and synced to disk before it is renamed to TARGET. For PostgreSQL, use
    pg_dump instead.
    """
    from embedq.storage.read.readonly import ReadOnlyStore  # noqa: PLC0415

    _require_file_target(target)
    _refuse_postgres("backup", database.load_settings(common).path, target)
    view = ReadOnlyStore(database.existing_path(common))
    with output.Progress("copying pages", as_json=common.json) as bar:
        report = view.backup(target, overwrite=overwrite, progress=bar)
    result = {
        "path": str(report.path),
        "pages": report.pages,
        "messages": report.messages,
        "seconds": round(report.seconds, 3),
    }
    text = (
        f"{escape_controls(str(report.path))}: {pluralize(report.messages, 'message')}, "
        f"{pluralize(report.pages, 'page')}, {report.seconds:.1f} s"
    )
    output.print_result(result, text, as_json=common.json)


@click.command()
@click.argument("source", type=UserPath())
@click.argument("target", type=UserPath())
@json_option
@pass_global_options
def salvage(common: GlobalOptions, source: str, target: str) -> int:
    """Recover all readable data from the corrupt database SOURCE into a new database TARGET.

    SOURCE is not modified. Messages that fail their checksum become dead letters with the reason
    "corrupt". Needs free space of twice the size of SOURCE. Exits with code 5 if data was lost.
    For PostgreSQL, restore a backup with pg_restore instead.
    """
    from embedq.storage.disk.lockfile import exclude_owners  # noqa: PLC0415
    from embedq.storage.salvage import salvage as salvage_file  # noqa: PLC0415

    _refuse_postgres("salvage", source)
    _require_file_target(target)
    with (
        exclude_owners(source),
        output.Steps(as_json=common.json) as steps,
    ):
        result = salvage_file(source, target, progress=steps)
    lost = bool(
        result.lost or result.damaged or result.dropped or result.lost_frames or result.notes
    )
    if common.json:
        output.print_json(
            {
                "path": str(result.path),
                "whole": result.whole,
                "counts": result.counts,
                "damaged": result.damaged,
                "dropped": result.dropped,
                "lost_frames": result.lost_frames,
                "lost": [each._asdict() for each in result.lost],
                "notes": result.notes,
            }
        )
    else:
        counts = result.counts
        output.echo(
            f"{escape_controls(str(result.path))}: {pluralize(counts['msg'], 'message')}, "
            f"{pluralize(counts['dead'], 'dead letter')} in {pluralize(counts['queue'], 'queue')}"
        )
        for text in (*_losses(result.lost), *result.notes):
            output.echo(escape_controls(text))
        if result.damaged:
            output.echo(f"{pluralize(result.damaged, 'message')} dead-lettered as corrupt")
        if not lost:
            output.echo("nothing was lost")
    return Exit.DAMAGE if lost else Exit.OK


def _losses(lost: Sequence[Lost]) -> list[str]:
    texts = [
        f"lost or already settled: {each.table} {number(each.first)} to {number(each.last)}"
        for each in lost[:_MAX_RANGES]
    ]
    if len(lost) > _MAX_RANGES:
        texts.append(f"and {len(lost) - _MAX_RANGES} more ranges")
    return texts
