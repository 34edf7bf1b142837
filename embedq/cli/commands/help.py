"""`embedq help`: show the help of the program or of a command."""

from __future__ import annotations

import click

from embedq.cli import output
from embedq.cli.options import GlobalOptions, json_option, pass_global_options


@click.command("help")
@click.argument("names", metavar="[COMMAND]...", nargs=-1)
@json_option
@pass_global_options
def show_help(common: GlobalOptions, names: tuple[str, ...]) -> None:
    """Show the help of COMMAND, or list all commands.

    \b
    Examples:
      embedq help jobs redrive
    """  # noqa: D301
    context = click.get_current_context().find_root()
    for name in names:
        command = None
        if isinstance(context.command, click.Group):
            _, command, _ = context.command.resolve_command(context, [name])
        if command is None:
            raise click.UsageError(f"{context.command_path} has no subcommand {name!r}", context)
        context = click.Context(command, parent=context, info_name=name)
    if common.json:
        output.print_json({"command": context.command_path, "help": context.get_help()})
    else:
        output.echo(context.get_help())
