"""Options shared by all commands. --db and --json may come before or after the command name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import click

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(slots=True)
class GlobalOptions:
    """The values of --db, --json and --no-redact."""

    db: str | None = None
    json: bool = False
    no_redact: bool = False
    #: The broker arguments of a Django project. They take precedence over the environment.
    settings: Mapping[str, object] = field(default_factory=dict)


#: Passes the GlobalOptions to a command as its first argument.
pass_global_options = click.make_pass_decorator(GlobalOptions, ensure=True)


def _store_value(context: click.Context, parameter: click.Parameter, value: object) -> object:
    if value is not None and value is not False and parameter.name is not None:
        setattr(context.ensure_object(GlobalOptions), parameter.name, value)
    return value


def combine(*decorators: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return one decorator that is equivalent to writing `decorators` above a command."""

    def decorate(command: F) -> F:
        for each in reversed(decorators):
            command = each(command)
        return command

    return decorate


#: Declares an option whose value is stored in the GlobalOptions.
_stored_option = partial(click.option, expose_value=False, callback=_store_value)

db_option = _stored_option(
    "--db",
    metavar="PATH",
    help="The database file or PostgreSQL URL. Default: EMBEDQ_PATH, then path in [tool.embedq].",
)
json_option = _stored_option("--json", is_flag=True, help="Print JSON.")
#: Adds --no-redact, which `database.redactor` observes.
no_redact_option = _stored_option(
    "--no-redact", is_flag=True, help="Show the data as it is stored, including secrets."
)
#: Adds --db and --json, and passes the GlobalOptions to the command as its first argument.
with_global_options = combine(db_option, json_option, pass_global_options)


def log_level_option(default: str) -> Callable[[F], F]:
    """Add --log-level. `default` describes the behaviour without it."""
    from embedq.workers.reporting.console_log import LEVEL_HELP, LEVELS  # noqa: PLC0415

    choice = click.Choice(LEVELS, case_sensitive=False)
    return click.option(
        "--log-level", type=choice, metavar="LEVEL", help=f"{LEVEL_HELP} Default: {default}."
    )


def parse_seconds(text: str, name: str) -> float:
    """Parse a duration such as "30s", "5m" or "1.5" into seconds, or raise InvalidOption."""
    from embedq.clock import parse_duration  # noqa: PLC0415
    from embedq.errors import InvalidOption  # noqa: PLC0415

    value: str | float = text
    with suppress(ValueError):
        value = float(text)
    try:
        return parse_duration(value, name)
    except InvalidOption as error:
        error.hint = 'use a duration such as "200ms", "30s", "5m", "1h30m" or "7d", or seconds'
        raise
