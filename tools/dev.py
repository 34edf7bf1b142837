#!/usr/bin/env python3
"""Run development commands in an automatically prepared virtual environment."""
# This file uses only the standard library, and must parse on Python 3.7 to find a newer version.

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, NoReturn

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT = Path(__file__).resolve().parent.parent
OLDEST = (3, 11)
CANDIDATES = (*(f"python3.{minor}" for minor in (15, 14, 13, 12, 11)), "python3", "python")
#: The arguments for pytest that replace an option of `test`. See tests/tiers.py.
TIERS = {
    "--all": ("--tier=all",),
    "--slow": ("--tier=slow",),
    "--remaining": ("--tier=remaining",),
    "--fast": ("--tier=fast", "--ignore=tests/spark"),
}


class Command(NamedTuple):
    """A subcommand, its dependency groups and extras, and the program that it runs."""

    description: str
    groups: tuple[str, ...] = ("dev",)
    program: tuple[str, ...] = ()
    extras: tuple[str, ...] = ()


COMMANDS = {
    "demo": Command(
        "run examples/quickstart.py (--web: with the dashboard; --spark: the data pipeline)",
        (),
        ("examples/quickstart.py",),
    ),
    "test": Command(
        "run the default tests (--all: every test; CONTRIBUTING.md has the other options)",
        program=("-m", "pytest", "-p", "tests.tiers", "--tier=default"),
        extras=() if sys.platform == "win32" else ("spark",),
    ),
    "check": Command(
        "run ruff, mypy, the import checks and the default tests (--fast: no tests)",
        program=("tools/check.py",),
        extras=("spark",),
    ),
    "bench": Command(
        "run the benchmarks; see --help", ("bench",), ("tools/benchmarks",), ("web", "zbus")
    ),
    "docs": Command(
        "build the documentation site; --serve also serves it", ("docs",), ("tools/docsite.py",)
    ),
    "lock": Command(
        "refresh the constraints files; --upgrade takes the newest versions",
        program=("tools/lock.py",),
    ),
    "older-client": Command(
        "install zbuspy 1.0.20 and print the folder to use as EMBEDQ_ZBUSPY",
        program=("tools/older_client.py",),
    ),
    "env": Command("only prepare the environment; --extra NAME adds an extra to it"),
    "shell-env": Command('print what `eval "$(...)"` needs to enter the environment'),
}
SPARK_DEMO = Command("demo --spark", (), ("examples/spark_stream.py",), ("spark",))
#: Extras that a command needs only if it is given a certain argument.
EXTRA_FOR = {("demo", "--web"): "web", ("bench", "spark"): "spark"}


def log(text: str) -> None:
    """Write to stderr, leaving stdout to the command."""
    sys.stderr.write("dev: " + text + "\n")
    sys.stderr.flush()


def python_version(python: str) -> tuple[int, int] | None:
    """Return an interpreter's version, or None if it does not run (such as a pyenv shim)."""
    code = "import sys; print(*sys.version_info[:2])"
    try:
        output = subprocess.check_output(
            [python, "-c", code], stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=60
        )
        major, minor = output.split()
        return int(major), int(minor)
    except (OSError, ValueError, subprocess.SubprocessError):
        return None


def find_python(path: str | None = None) -> str | None:
    """Return the newest supported interpreter on `path` (default: PATH)."""
    for name in CANDIDATES:
        found = shutil.which(name, path=path)
        version = None if found is None else python_version(found)
        if version is not None and version >= OLDEST:
            return found
    return None


def usable_cores() -> int:
    """Return the number of cores that this process may run on."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def pytest_arguments(arguments: Sequence[str]) -> list[str]:
    """Add the xdist options, unless the arguments set parallelism or start a debugger."""
    explicit = ("-n", "--numprocesses", "--dist", "--pdb", "--trace", "-s", "--capture")
    if any(
        argument.startswith(explicit) or argument.endswith("no:xdist") for argument in arguments
    ):
        return list(arguments)
    workers = "auto"
    if {"--tier=all", "--tier=slow", "--tier=remaining"} & set(arguments):
        # Many of the slower tests wait for timeouts or other processes.
        workers = str(usable_cores() + 2)
    return ["-n", workers, "--dist", "worksteal", *arguments]


def extras_from(arguments: Sequence[str]) -> tuple[str, ...]:
    """Read `--extra NAME` (repeatable), the only option of `env`."""
    parser = argparse.ArgumentParser(prog="dev.py env", allow_abbrev=False)
    parser.add_argument("--extra", action="append", default=[], metavar="NAME")
    return tuple(parser.parse_args(list(arguments)).extra)


def usage() -> str:
    """Describe the commands."""
    width = max(map(len, COMMANDS))
    commands = [f"  {name:{width}}  {command.description}" for name, command in COMMANDS.items()]
    return "\n".join(
        [
            "usage: python3 tools/dev.py COMMAND [ARGUMENTS]",
            "",
            *commands,
            "",
            "Dependencies are installed into .venv, or into the folder named by EMBEDQ_VENV.",
        ]
    )


def exec_program(program: Sequence[str], variables: dict[str, str]) -> NoReturn:
    """Replace this process with `program`. On Windows, run it and exit with its exit code."""
    sys.stdout.flush()
    if sys.platform == "win32":
        # The console sends these to the program too, which decides when to exit.
        for number in (signal.SIGINT, signal.SIGBREAK):
            signal.signal(number, signal.SIG_IGN)
        code = subprocess.call(program, env=variables)
        # Exit codes are unsigned, but sys.exit() takes a signed 32-bit integer.
        sys.exit(code - (1 << 32) if code >> 31 else code)
    else:
        os.execve(program[0], list(program), variables)  # noqa: S606


def run_command(name: str, arguments: Sequence[str]) -> int:
    """Prepare the environment and run a command."""
    # This import needs Python 3.11, which main() has checked.
    from environment import LOWEST_CONSTRAINTS, Environment, Needs, SetupError  # noqa: PLC0415

    command = COMMANDS[name]
    if name == "demo" and "--spark" in arguments:
        command = SPARK_DEMO
        arguments = [argument for argument in arguments if argument != "--spark"]
    if name == "lock":
        # The environment cannot be prepared while the constraints conflict with pyproject.toml.
        exec_program(
            [sys.executable, str(ROOT / command.program[0]), *arguments], dict(os.environ)
        )
    folder = Path(os.environ.get("EMBEDQ_VENV") or ".venv")
    environment = Environment(ROOT / (f"{folder}-docs" if name == "docs" else folder), log)
    extras = extras_from(arguments) if name == "env" else command.extras
    groups = command.groups
    if name == "test" and "--lowest" in arguments:
        environment = Environment(ROOT / f"{folder}-lowest", log, LOWEST_CONSTRAINTS)
        groups = ("test",)
        arguments = [argument for argument in arguments if argument != "--lowest"]
    if name == "test" and "--fast" in arguments:
        groups, extras = ("test",), ()
    extras += tuple(EXTRA_FOR[name, each] for each in arguments if (name, each) in EXTRA_FOR)
    try:
        environment.prepare(Needs(groups, extras))
    except SetupError as error:
        log(str(error))
        return 1
    if name == "shell-env":
        print(". " + shlex.quote(environment.python.with_name("activate").as_posix()))
    if not command.program:
        return 0
    if command.program[0] != "-m" and not (ROOT / command.program[0]).exists():
        log(f"{command.program[0]} does not exist in this work tree")
        return 1
    if name == "test":
        arguments = [new for old in arguments for new in TIERS.get(old, (old,))]
        arguments = pytest_arguments(arguments)
    os.chdir(ROOT)
    exec_program([str(environment.python), *command.program, *arguments], environment.variables())


def main(argv: Sequence[str]) -> int:
    """Run the command line and return the exit code."""
    if not argv or argv[0] in {"-h", "--help", "help"}:
        print(usage())
        return 0 if argv else 2
    if argv[0] not in COMMANDS:
        log(f"unknown command {argv[0]!r}\n{usage()}")
        return 2
    if sys.version_info < OLDEST:
        found = find_python()
        if found is not None:
            exec_program([found, str(Path(__file__).resolve()), *argv], dict(os.environ))
        current, oldest = ("{}.{}".format(*version[:2]) for version in (sys.version_info, OLDEST))
        log(f"Python {oldest} or newer is needed; this is {current}, and PATH has no newer one")
        return 1
    return run_command(argv[0], argv[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
