"""The commands `embedq redaction list` and `clear`."""

from __future__ import annotations

import click

from embedq.cli import database, output
from embedq.cli.formatting import table
from embedq.cli.options import GlobalOptions, with_global_options


@click.command("list")
@with_global_options
def list_rules(common: GlobalOptions) -> None:
    """List the redaction rules that applications have stored in the database."""
    rules = database.open_reader(common).redaction_rules()
    if common.json:
        output.print_json({"rules": [{"kind": kind, "rule": rule} for kind, rule in rules]})
    else:
        output.echo(table(("KIND", "RULE"), rules) if rules else "no redaction rules")


@click.command()
@with_global_options
def clear(common: GlobalOptions) -> None:
    """Delete the stored redaction rules, after a rule was removed from the application.

    The application stores its current rules when it next starts. Until then, other processes
    apply only their own settings.
    """
    with database.open_backend(common) as backend:
        backend.admin.redaction_clear()
    text = "redaction rules deleted; restart the application to store its current rules"
    output.print_result({"rules": []}, text, as_json=common.json)
