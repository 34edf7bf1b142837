"""The options that `embedq put` and `embedq jobs enqueue` share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from embedq.cli.options import combine, parse_seconds
from embedq.cli.values import parse_attempts, parse_time
from embedq.clock import SystemClock
from embedq.errors import InvalidOption
from embedq.limits import LIMITS

if TYPE_CHECKING:
    from embedq.app.options import PutOptions


#: The keyword arguments of `CsvReader` and their flags.
CSV_OPTIONS: Final = {
    "types": "--type",
    "delimiter": "--delimiter",
    "decimal": "--decimal",
    "date_format": "--date-format",
    "header_row": "--header-row",
    "columns": "--columns",
}


#: Adds the options in `CSV_OPTIONS` to a command.
csv_options = combine(
    click.option(
        "--type",
        "types",
        metavar="COLUMN=TYPE",
        multiple=True,
        help=(
            "With --csv, convert a column to int, float, bool, date, json or text-or-null, and "
            "its empty cells to null. Repeatable. Default: text."
        ),
    ),
    click.option(
        "--delimiter",
        metavar="CHAR",
        help="With --csv, a character or 'tab'. Default: detected.",
    ),
    click.option(
        "--decimal", type=click.Choice([".", ","]), help="With --csv, the decimal separator."
    ),
    click.option(
        "--date-format",
        metavar="FORMAT",
        help='With --type COLUMN=date, a strptime format such as "%d.%m.%Y". Default: detected.',
    ),
    click.option(
        "--header-row",
        metavar="N",
        type=click.IntRange(1),
        help="With --csv, the line that has the column names.",
    ),
    click.option(
        "--columns",
        metavar="NAMES",
        help=(
            "With --csv, comma-separated names for a file without a header row. With "
            "--header-row, they replace the names in that row."
        ),
    ),
)


#: Adds the options that `parse_message_options` reads to a command.
message_options = combine(
    click.option(
        "--delay", metavar="DURATION", help="Delay delivery, for example by 30s, 5m or 1h30m."
    ),
    click.option(
        "--at",
        metavar="TIME",
        help=(
            "Earliest delivery time: ISO 8601 such as 2027-01-31T08:00 (local time unless "
            "a zone is given), or a Unix timestamp."
        ),
    ),
    click.option(
        "--ttl",
        metavar="DURATION",
        help="Dead-letter the message if it is not delivered in time.",
    ),
    click.option(
        "--priority",
        type=click.IntRange(0, LIMITS.priority_max),
        help="Higher priorities are delivered first.",
    ),
    click.option(
        "--dedup-key",
        metavar="KEY",
        help="Skip the put if this key was used within the dedup window (default: 10 minutes).",
    ),
    click.option(
        "--ordering-key",
        metavar="KEY",
        help="Deliver messages with the same key one at a time, in order.",
    ),
    click.option(
        "--header",
        "headers",
        metavar="NAME=VALUE",
        multiple=True,
        help="Add a header. Repeatable.",
    ),
    click.option(
        "--max-attempts",
        metavar="N",
        help="Attempt limit: 1 to 255, or 'endless'. Default: the queue's limit.",
    ),
)


def check_csv_options(options: dict[str, Any], *, csv: bool) -> None:
    """Refuse CSV options that would have no effect."""
    for name, flag in CSV_OPTIONS.items():
        if options[name] and not csv:
            raise click.UsageError(f"{flag} requires --csv")
    has_dates = any(each.rpartition("=")[2].strip().lower() == "date" for each in options["types"])
    if options["date_format"] is not None and not has_dates:
        raise click.UsageError("--date-format requires --type COLUMN=date")


def parse_message_options(options: dict[str, Any]) -> PutOptions:
    """Convert the values of `message_options` to the options of `Queue.put`."""
    put_options: dict[str, Any] = {}
    for name in ("delay", "ttl"):
        if options[name] is not None:
            put_options[name] = parse_seconds(options[name], f"--{name}")
    if options["at"] is not None:
        put_options["at"] = _parse_at(options["at"])
    for name in ("priority", "dedup_key", "ordering_key"):
        if options[name] is not None:
            put_options[name] = options[name]
    if options["headers"]:
        put_options["headers"] = _parse_headers(options["headers"])
    attempts = options["max_attempts"]
    if attempts is not None:
        put_options["max_attempts"] = parse_attempts(attempts, "--max-attempts")
    return put_options  # type: ignore[return-value]


def _parse_at(text: str) -> float:
    at = 0.0 if text in {"0", "0.0"} else parse_time(text, "--at").timestamp()
    if at - SystemClock().time() > LIMITS.delay_max_s:
        raise InvalidOption(
            f"--at {text!r} is more than a year in the future",
            hint="use a time within the next 365 days",
            argument="at",
        )
    return at


def _parse_headers(pairs: Sequence[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or name in headers:
            problem = "repeats a header name" if equals else "has no '='"
            raise InvalidOption(
                f"--header {pair!r} {problem}",
                hint="use --header NAME=VALUE, once per name",
                argument="header",
            )
        headers[name] = value
    return headers
