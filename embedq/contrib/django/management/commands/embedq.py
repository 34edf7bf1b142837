"""`manage.py embedq`: the embedq command line with the project's settings."""

import io
import os
import sys
from argparse import REMAINDER, ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, TextIO

from django.core.management.base import BaseCommand, CommandError

from embedq import cli
from embedq.cli.options import GlobalOptions
from embedq.cli.program import program
from embedq.contrib.django.conf import get_broker

_APPLICATION = {"application": "embedq.contrib.django:broker"}


class Command(BaseCommand):  # type: ignore[misc]
    """Passes its arguments to the embedq command line."""

    help = "Runs an embedq command with the EMBEDQ setting."
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Accept the arguments of `call_command`."""
        parser.add_argument("args", nargs=REMAINDER)

    def print_help(self, prog_name: str, subcommand: str) -> None:
        """Print the command line's help for `manage.py help embedq`."""
        self.run_from_argv([prog_name, subcommand, "--help"])

    def run_from_argv(self, argv: Sequence[str]) -> None:
        """Run the command line and exit with its exit code."""
        # Django has already applied these two options.
        parser = ArgumentParser(f"{argv[0]} {argv[1]}", add_help=False, allow_abbrev=False)
        parser.add_argument("--settings")
        parser.add_argument("--pythonpath")
        end = argv.index("--") if "--" in argv else len(argv)
        options, arguments = parser.parse_known_args(argv[2:end])
        _export_import_path(sys.path[: 2 if options.pythonpath else 1])
        cli.run([*arguments, *argv[end:]], f"{Path(argv[0]).name} {argv[1]}", **_context())

    def handle(self, *args: str, **options: Any) -> None:  # noqa: ANN401
        """Run the command line for `call_command`, and raise CommandError if it fails."""
        try:
            with (
                _with_buffer(options.get("stdout") or sys.stdout) as stdout,
                redirect_stdout(stdout),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                program.main(args, "manage.py embedq", **_context())
        except SystemExit as end:
            if end.code:
                text = f"the embedq command exited with code {end.code}; see its error output"
                raise CommandError(text, returncode=end.code) from None


@contextmanager
def _with_buffer(stream: TextIO) -> Iterator[TextIO]:
    """Yield a stream that also accepts bytes, which some commands write and StringIO refuses."""
    if hasattr(stream, "buffer"):
        yield stream
        return
    captured = io.BytesIO()
    with io.TextIOWrapper(captured, "utf-8", write_through=True) as wrapper:
        try:
            yield wrapper
        finally:
            stream.write(captured.getvalue().decode(errors="backslashreplace"))


def _context() -> dict[str, Any]:
    return {
        "obj": GlobalOptions(settings=get_broker().holder.arguments),
        "default_map": dict.fromkeys(("run", "worker", "dev"), _APPLICATION),
    }


def _export_import_path(directories: Sequence[str]) -> None:
    """Let the child process of `dev` import the project from any working directory."""
    paths = [str(Path(each).absolute()) for each in directories]
    os.environ["PYTHONPATH"] = os.pathsep.join(
        filter(None, [*paths, os.environ.get("PYTHONPATH")])
    )
