"""`embedq users`: manage the password file that listeners use for authentication."""

from __future__ import annotations

import sys

import click

from embedq.cli import output
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.cli.values import UserPath
from embedq.errors import InvalidOption, UsageError
from embedq.net.auth import change_user
from embedq.platform.pipes import has_terminal
from embedq.platform.shell import is_terminal
from embedq.support.textfile import decode_text


@click.command()
@click.argument("file", type=UserPath(dir_okay=False))
@click.argument("name")
@click.option(
    "--rights",
    metavar="RIGHTS",
    help="Comma-separated rights: put, consume, manage. Default: all.",
)
@click.option("--stdin", is_flag=True, help="Read the password from standard input.")
@with_global_options
def add(common: GlobalOptions, file: str, name: str, rights: str | None, *, stdin: bool) -> None:
    """Add the user NAME to FILE, or change the user's password.

    A missing FILE is created, readable only by its owner. Listeners reload it automatically.
    """
    if stdin:
        password = decode_text(sys.stdin.buffer.readline(), "standard input").rstrip("\n")
    elif not (has_terminal() or is_terminal(sys.stdin)):
        raise UsageError(
            "cannot prompt for a password without a terminal",
            hint="use --stdin to read the password from standard input",
        )
    else:
        password = click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    if not password:
        raise InvalidOption("the password must not be empty", argument="password")
    change_user(file, name, password.encode(), rights)
    _print_result(common, name, file, "added")


@click.command()
@click.argument("file", type=UserPath(dir_okay=False))
@click.argument("name")
@with_global_options
def remove(common: GlobalOptions, file: str, name: str) -> None:
    """Remove the user NAME from FILE. Existing connections stay open."""
    if not change_user(file, name, None):
        raise InvalidOption(
            f"{file} has no user {name!r}",
            hint="each line of the file starts with a user name",
            argument="name",
        )
    _print_result(common, name, file, "removed")


def _print_result(common: GlobalOptions, name: str, file: str, result: str) -> None:
    text = f"{result}: {name}"
    output.print_result({"user": name, "file": file, "result": result}, text, as_json=common.json)
