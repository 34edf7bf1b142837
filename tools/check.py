"""Run the formatter check, linters, type checker and tests, and print a summary."""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from dev import COMMANDS, pytest_arguments

ROOT = Path(__file__).resolve().parent.parent
PYTHON = sys.executable
BIN = Path(PYTHON).parent


class Step(NamedTuple):
    """A check, and how to fix a failure."""

    name: str
    command: tuple[str, ...]
    fix: str
    #: Further commands, each of which runs if the previous one has succeeded.
    then: tuple[tuple[str, ...], ...] = ()


MYPY = (PYTHON, "-m", "mypy", "--platform=linux")
#: An example imports its modules from its own folder. Two folders have a gunicorn.conf.py, and
#: mypy refuses to check both in one run.
MYPY_EXAMPLES = (
    (*MYPY, "--no-explicit-package-bases", "--exclude=^examples/wsgi/", "examples"),
    (*MYPY, "--no-explicit-package-bases", "examples/wsgi"),
)
#: The packages that run on Windows.
PORTABLE = ("embedq", "pytest_embedq", "transports/embedq_transports")
STEPS = (
    Step("format", (PYTHON, "-m", "ruff", "format", "--check", "."), "ruff format ."),
    Step(
        "lint",
        (PYTHON, "-m", "ruff", "check", "--output-format=concise", "."),
        "ruff check --fix .  (the rest by hand)",
    ),
    Step("imports", (str(BIN / "lint-imports"),), "follow the import contracts in pyproject.toml"),
    Step("reference", (PYTHON, "tools/gendocs.py", "--check"), "python tools/gendocs.py"),
    Step("types", MYPY, "correct the type errors above", then=MYPY_EXAMPLES),
    Step(
        "windows",
        (PYTHON, "-m", "mypy", "--platform=win32", "--cache-dir=.mypy_cache/win32", *PORTABLE),
        "move calls that Windows lacks into embedq/platform",
    ),
)
TESTS = Step(
    "tests",
    (PYTHON, *COMMANDS["test"].program, *pytest_arguments([])),
    "python tools/dev.py test --last-failed",
)
#: Number of static checks that run concurrently.
CONCURRENCY = 2


class Result(NamedTuple):
    """The exit code and duration of a step."""

    step: Step
    code: int
    seconds: float


def run_command(command: tuple[str, ...], *, show: bool) -> tuple[int, str | None]:
    """Run a command, and return its exit code and, unless `show` is set, its output."""
    try:
        done = subprocess.run(
            command,
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=None if show else subprocess.PIPE,
            stderr=None if show else subprocess.STDOUT,
            text=True,
            check=False,
        )
    except OSError as error:
        return 127, f"{command[0]} cannot be run: {error}\n"
    return done.returncode, done.stdout


def run_step(step: Step, *, show: bool) -> Result:
    """Run a step. Unless `show` is set, print its output only if it fails."""
    started = time.monotonic()
    for command in (step.command, *step.then):
        code, output = run_command(command, show=show)
        if code != 0:
            break
    result = Result(step, code, time.monotonic() - started)
    if code != 0 and output:
        end = "" if output.endswith("\n") else "\n"
        # A single write, so that the output of concurrent steps does not interleave.
        print(f"--- {step.name} {'-' * (90 - len(step.name))}\n{output}{end}", end="", flush=True)
    return result


def table(results: list[Result]) -> str:
    """Format the summary table."""
    lines = []
    for step, code, seconds in results:
        verdict = "ok" if code == 0 else "FAILED"
        fix = "" if code == 0 else f"  fix: {step.fix}"
        lines.append(f"{step.name:10} {verdict:6} {seconds:6.1f} s{fix}")
    return "\n".join(lines)


def main(argv: list[str]) -> int:
    """Run the steps (all of them even if one fails); exit code 1 if any failed."""
    parser = argparse.ArgumentParser(prog="check.py", description="Run all checks.")
    parser.add_argument("--fast", action="store_true", help="skip the tests")
    parser.add_argument("steps", nargs="*", help="only these steps, by name")
    options = parser.parse_args(argv)
    if find_spec("ruff") is None:
        print("the tools are not installed here; run: python3 tools/dev.py check")
        return 2
    steps = STEPS if options.fast else (*STEPS, TESTS)
    if unknown := set(options.steps) - {step.name for step in steps}:
        parser.error(f"no such step: {', '.join(sorted(unknown))}")
    chosen = [step for step in steps if not options.steps or step.name in options.steps]
    quick = [step for step in chosen if step is not TESTS]
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        # Reversed, so that mypy, the slowest step, starts first.
        futures = {step: pool.submit(run_step, step, show=False) for step in reversed(quick)}
        results = [futures[step].result() for step in quick]
    results += [run_step(TESTS, show=True)] if TESTS in chosen else []
    print(table(results))
    return int(any(result.code for result in results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
