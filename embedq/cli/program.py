"""The command tree and top-level error handling."""

from __future__ import annotations

import importlib
import io
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final, NamedTuple, NoReturn

import click

import embedq
from embedq import platform
from embedq.cli.exits import MEANINGS, Exit, exit_code
from embedq.cli.options import combine, db_option, json_option
from embedq.cli.output import (
    OutputFailed,
    PipeClosed,
    discard_output,
    flush,
    print_error,
    print_exception,
)
from embedq.errors import EmbedqError
from embedq.platform.shell import syntax_problem
from embedq.telemetry.command_output import keep_loggers_enabled

_WIDTH: Final = 100
#: The command to suggest for a name that other tools use.
_SYNONYMS: Final = {"retry": "redrive"}


class CommandEntry(NamedTuple):
    """A command's module, attribute name and one-line help."""

    module: str
    name: str
    help: str


class LazyGroup(click.Group):
    """A command group that imports a command only when it is invoked."""

    def __init__(self, table: Mapping[str, CommandEntry], **settings: Any) -> None:  # noqa: ANN401
        super().__init__(**settings)
        self.table = table

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Return the command names in display order."""
        return list(self.table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import and return a command, or None if the name is unknown."""
        entry = self.table.get(cmd_name)
        if entry is None:
            return None
        command = getattr(importlib.import_module(entry.module), entry.name)
        assert isinstance(command, click.Command)  # noqa: S101
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the command name, suggesting a similar one if it is unknown."""
        if not platform.is_supported():
            from embedq.storage.disk.files import check_platform  # noqa: PLC0415

            check_platform()
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            similar = get_close_matches(args[0], self.table, 1)
            if _SYNONYMS.get(args[0]) in self.table:
                similar = [_SYNONYMS[args[0]]]
            if not similar:
                raise
            text = f"{error.message} Did you mean {similar[0]!r}?"
            raise click.UsageError(text, ctx=ctx) from error

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """List the commands without importing them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, entry.help) for name, entry in self.table.items()])


class ListGroup(LazyGroup):
    """A command group that runs `list` if no command is given."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert the default command."""
        if not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names):
            args = ["list", *args]
        return super().parse_args(ctx, args)


class Program(LazyGroup):
    """The root command. It turns every exception into an error message and an exit code."""

    def main(  # type: ignore[override]  # it never returns
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        **extra: Any,  # noqa: ANN401  # click's signature
    ) -> NoReturn:
        """Run the command line and exit."""
        arguments = list(sys.argv[1:] if args is None else args)
        extra.pop("standalone_mode", None)
        _escape_unencodable_output()

        def run() -> object:
            return super(Program, self).main(
                arguments, prog_name, complete_var, standalone_mode=False, **extra
            )

        as_json = wants_json(arguments)
        with keep_loggers_enabled():
            code = _run_command(run, as_json=as_json)
        if code in {Exit.NOT_FOUND, Exit.USAGE} and not as_json:
            _report_shell_syntax(arguments)
        sys.exit(code)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """List the commands in groups, without importing them.

        Tools that parse the help expect one "Commands" section in which every line is indented.
        """
        width, separator = max(map(len, self.table)), ""
        with formatter.section("Commands"):
            for heading, table in SECTIONS.items():
                formatter.write(f"{separator}  [{heading}]\n")
                separator = "  \n"
                formatter.write_dl([(name.ljust(width), row.help) for name, row in table.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write the exit codes."""
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code.value), text) for code, text in MEANINGS.items()])


def _report_shell_syntax(arguments: Sequence[str]) -> None:
    """Name the likely cause of an error on Windows. An argument is not shown: it can be secret."""
    for number, argument in enumerate(arguments, 1):
        if remedy := syntax_problem(argument):
            click.echo(f"hint: in argument {number}, {remedy}", err=True)
            return


def _run_command(run: Callable[[], object], *, as_json: bool) -> int:
    """Run a command, print its error if any, and return the exit code."""
    try:
        code = run()
        flush()
    except EmbedqError as error:
        print_exception(error, as_json=as_json)
        return exit_code(error)
    except click.ClickException as error:
        _print_usage_error(error, as_json=as_json)
        return Exit.USAGE
    except click.Abort:
        return Exit.INTERRUPTED
    except (OSError, OutputFailed, PipeClosed) as error:
        return _handle_io_error(error, as_json=as_json)
    except Exception as error:
        if os.environ.get("EMBEDQ_DEBUG"):
            raise
        text = f"internal error: {type(error).__name__}: {error}"
        print_error("defect", text, "set EMBEDQ_DEBUG=1 for a traceback", {}, as_json=as_json)
        return Exit.INTERNAL_ERROR
    return code if isinstance(code, int) else Exit.OK


def _handle_io_error(error: OSError | OutputFailed | PipeClosed, *, as_json: bool) -> int:
    if isinstance(error, PipeClosed):
        discard_output()
        return Exit.PIPE
    hint = "check the file's owner and permissions" if isinstance(error, PermissionError) else None
    if isinstance(error, OutputFailed):
        discard_output()
        hint = "completed puts are stored; messages that `get` could not print remain queued"
    print_error("io", str(error), hint, {}, as_json=as_json)
    return Exit.IO


def _print_usage_error(error: click.ClickException, *, as_json: bool) -> None:
    if isinstance(error, click.exceptions.NoArgsIsHelpError) and not as_json:
        click.echo(error.format_message(), err=True)
        return
    context = getattr(error, "ctx", None)
    hint = None if context is None else f"{context.command_path} --help"
    text = error.format_message()
    if isinstance(error, click.exceptions.NoArgsIsHelpError):
        text = "missing command"
    print_error("usage", text, hint, {}, as_json=as_json)


def wants_json(arguments: Sequence[str]) -> bool:
    """Detect --json before parsing, so that parse errors can be printed as JSON."""
    options = arguments[: arguments.index("--")] if "--" in arguments else arguments
    return "--json" in options


def _escape_unencodable_output() -> None:
    """Escape characters that the output encoding cannot represent, instead of failing."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def _command(name: str, summary: str) -> CommandEntry:
    module, _, function = name.partition(".")
    return CommandEntry(f"embedq.cli.commands.{module}", function or module, summary)


def _group(group: LazyGroup) -> CommandEntry:
    return CommandEntry(__name__, group.name or "", group.help or "")


dead = LazyGroup(
    {
        "list": _command("dead.list_letters", "List dead letters."),
        "show": _command("dead.show", "Show a dead letter and its attempts."),
        "redrive": _command(
            "dead.redrive", "Requeue messages; for jobs, use `embedq jobs redrive ID`."
        ),
        "purge": _command("dead.purge", "Delete dead letters."),
    },
    name="dead",
    help="Inspect, redrive and delete failed messages (dead letters).",
)

jobs = LazyGroup(
    {
        "list": _command("jobs.list_jobs", "List or search jobs, newest first."),
        "count": _command("jobs.count", "Count jobs by state."),
        "show": _command("jobs.show", "Show a job's status and result."),
        "watch": _command("job_watch.watch", "Wait for a job, and print its result."),
        "stats": _command("history.job_stats", "Show count, failures, p50 and p95 by job name."),
        "enqueue": _command("enqueue", "Enqueue a call, or one per CSV row."),
        "run-now": _command("job_actions.run_now", "Run delayed or retrying jobs now."),
        "redrive": _command("job_actions.redrive", "Enqueue failed jobs again."),
        "cancel": _command("job_actions.cancel", "Cancel jobs."),
        "signal": _command("job_actions.signal", "Send a signal to a job."),
    },
    name="jobs",
    help="Enqueue, search, retry, cancel and signal background jobs.",
)

schedules = LazyGroup(
    {
        "list": _command("schedules.list_schedules", "List the schedules and their next runs."),
        "set": _command("schedules.set_schedule", "Create or change a schedule."),
        "run": _command("schedules.run", "Enqueue a scheduled job now."),
        "backfill": _command("schedules.backfill", "Enqueue a scheduled job for past ticks."),
        "pause": _command("schedules.pause", "Pause a schedule."),
        "resume": _command("schedules.resume", "Resume a schedule."),
        "remove": _command("schedules.remove", "Remove a schedule."),
    },
    name="schedules",
    help="List, set, run, backfill, pause and remove job schedules.",
)

quotas = ListGroup(
    {
        "list": _command("quotas.list_quotas", "List the quotas. This is the default."),
        "show": _command("quotas.show", "Show a quota and its busiest keys."),
        "set": _command("quotas.set_quota", "Override the limits of a quota or a key."),
        "reset": _command("quotas.reset", "Restore the declared limits."),
        "hold": _command("quotas.hold", "Start no calls for a time."),
    },
    name="quotas",
    help="List, set, reset and hold shared rate and concurrency limits.",
)

streams = ListGroup(
    {
        "list": _command("streams.list_streams", "List the streams. This is the default."),
        "pause": _command("streams.pause", "Pause a stream."),
        "resume": _command("streams.resume", "Resume a stream."),
        "restart": _command("streams.restart", "Start a stream again from its checkpoint."),
        "remove": _command("streams.remove", "Forget a stream that is no longer declared."),
    },
    name="streams",
    help="List, pause, resume, restart and remove supervised Spark streams.",
)

redaction = LazyGroup(
    {
        "list": _command("redaction.list_rules", "List the stored redaction rules."),
        "clear": _command("redaction.clear", "Delete the stored redaction rules."),
    },
    name="redaction",
    help="List and delete stored redaction rules.",
)

keys = LazyGroup(
    {
        "new": _command("keys.new", "Create a key pair for a host or a client."),
        "allow": _command("keys.allow", "Authorize a remote client."),
        "list": _command("keys.list_keys", "List the authorized clients."),
        "rotate": _command("keys.rotate", "Replace the client secret of a PostgreSQL store."),
    },
    name="keys",
    help="Manage keys for remote clients.",
)

users = LazyGroup(
    {
        "add": _command("users.add", "Add a user or change a password."),
        "remove": _command("users.remove", "Remove a user."),
    },
    name="users",
    help="Manage user accounts for listeners.",
)

pipeline = LazyGroup(
    {
        "archive": _command("pipeline.archive", "Archive queue history as Parquet files."),
        "compact": _command("pipeline.compact", "Merge the small batches of an archive."),
        "report": _command("pipeline.report", "Write an HTML report on latency and failures."),
        "triage": _command("pipeline.triage", "Count dead letters by cause."),
        "redrive": _command("pipeline.redrive", "Requeue dead letters by cause."),
        "replay": _command("pipeline.replay", "Copy past messages into a queue."),
    },
    name="pipeline",
    help="Run Spark pipelines on queue history.",
)

#: The commands under their headings in `embedq --help`.
SECTIONS: Final = {
    "Jobs": {
        "run": _command("run", "Run an application's jobs, schedules and consumers."),
        "dev": _command("dev", "Run an application and reload it when its code changes."),
        "jobs": _group(jobs),
        "schedules": _group(schedules),
        "quotas": _group(quotas),
        "streams": _group(streams),
        "workers": _command("workers", "List the worker processes and their running jobs."),
        "web": _command("web", "Serve the web dashboard."),
    },
    "Queues and messages": {
        "stats": _command("stats", "List the queues and their message counts."),
        "history": _command("history", "Show the activity of the last hour, day or week."),
        "put": _command("put", "Put messages into a queue."),
        "get": _command("get", "Consume messages and print them."),
        "peek": _command("stats.peek", "Print messages without consuming them."),
        "dead": _group(dead),
        "pause": _command("admin.pause", "Pause delivery from a queue."),
        "resume": _command("admin.resume", "Resume delivery from a queue."),
        "purge": _command("admin.purge", "Delete all messages of a queue or group."),
        "delete": _command("admin.delete", "Delete a queue or a consumer group."),
    },
    "Database": {
        "doctor": _command("doctor", "Diagnose problems with the database and its environment."),
        "config": _command("config", "Show the effective settings and their sources."),
        "check": _command("recovery.check", "Verify the integrity of a database file."),
        "backup": _command("recovery.backup", "Copy a database file, even while it is in use."),
        "copy": _command("copy", "Copy a stopped database between a file and PostgreSQL."),
        "salvage": _command("recovery.salvage", "Recover data from a corrupt database file."),
        "export": _command("export", "Export messages, dead letters or history."),
        "import": _command("import_file", "Restore messages or dead letters from an export."),
        "redaction": _group(redaction),
        "pipeline": _group(pipeline),
    },
    "Network access": {
        "serve": _command("serve", "Serve queues over network protocols."),
        "keys": _group(keys),
        "users": _group(users),
    },
    "Other": {
        "help": _command("help.show_help", "Show the help of a command."),
        "worker": _command("run.worker", "Like run, but also connects to a host if role is host."),
        "queues": _command("stats.queues", "Like stats, but with one row per queue."),
    },
}
COMMANDS: Final = {name: entry for table in SECTIONS.values() for name, entry in table.items()}

_HELP: Final = """Background jobs and durable message queues in one SQLite file, or in PostgreSQL.

Commands can be used while an application is running. Read-only commands read the database
directly. The others connect to the application, or open the database if it is not running.
"""

_version_option = click.version_option(
    embedq.__version__, prog_name="embedq", message="%(prog)s %(version)s"
)
program = combine(db_option, json_option, _version_option)(
    Program(
        COMMANDS,
        name="embedq",
        help=_HELP,
        no_args_is_help=True,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": _WIDTH},
    )
)
