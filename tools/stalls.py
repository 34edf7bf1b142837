"""Stall one process of a busy application, and check what the application sees.

Each cell is named STORE-PARTY-METHOD-LOAD-ROUTE. It fails if a process dies, a confirmed put is
not stored exactly once, or a call fails or a job repeats where the documentation does not say so.
A cell takes up to a minute, most of which is waiting, so several run at once.

The tool needs Linux, a C compiler for the slow commits of SQLite, and the PostgreSQL server.
"""

from __future__ import annotations

import argparse
import random
import re
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

# ruff: noqa: E402
ROOT = Path(__file__).resolve().parent.parent
# Makes the tests package importable.
sys.path.insert(0, str(ROOT))

from tests.postgres import find_programs
from tests.reliability.stalls.cells import NAMES, Cell
from tests.reliability.stalls.planted import FAULTS


def plan(options: argparse.Namespace, seed: str) -> list[Cell]:
    """Return the selected cells. Raises ValueError if there is none."""
    cells = [Cell.seeded(name, seed) for name in NAMES if options.only.search(name)]
    if not cells:
        raise ValueError(f"no cell matches {options.only.pattern!r}; --list prints the names")
    if options.seconds is not None:
        cells = [replace(cell, seconds=options.seconds) for cell in cells]
    return cells


def check_requirements(cells: list[Cell]) -> None:
    """Raise ValueError if this machine cannot run one of the cells."""
    if sys.platform != "linux":
        raise ValueError(f"the cells cannot run on {sys.platform}; run this tool on Linux")
    if any(cell.store == "postgres" for cell in cells) and find_programs() is None:
        raise ValueError("initdb was not found; install PostgreSQL, or pass --only '^sqlite'")
    needs_compiler = any((cell.store, cell.method) == ("sqlite", "commit") for cell in cells)
    if needs_compiler and shutil.which("cc") is None:
        raise ValueError("cc was not found; install a C compiler, or pass --only 'gil|stop'")


def run(cell: Cell, folder: Path, planted: str) -> bool:
    """Run a cell, print its result, and return whether it passed. A failure keeps its files."""
    from tests.reliability.stalls.runner import Report, run_cell  # noqa: PLC0415  # needs POSIX

    place = folder / cell.name
    place.mkdir(mode=0o700)
    try:
        report = run_cell(cell, place, planted=planted)
    except AssertionError as error:
        report = Report([f"setup failed: {error}"], 0, 0, 0, 0)
    summary = (
        f"{'FAILED' if report.problems else 'ok':6} {cell.name}, {cell.seconds:g} s: "
        f"{report.confirmed} puts confirmed, {report.errors} errors, "
        f"{report.runs} runs, {report.repeats} repeats"
    )
    # A single write, so that the output of concurrent cells does not interleave.
    print("\n       ".join([summary, *report.problems]) + "\n", end="", flush=True)
    if not report.problems:
        shutil.rmtree(place)
    return not report.problems


def pattern(text: str) -> re.Pattern[str]:
    """Parse the value of `--only`."""
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"invalid regular expression: {error}") from None


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(prog="stalls.py", description=__doc__)
    parser.add_argument("--seed", default="", help="seed of the times (default: random)")
    parser.add_argument(
        "--only", type=pattern, default="", metavar="REGEX", help="run the cells that match"
    )
    parser.add_argument("--list", action="store_true", help="print the cells instead")
    parser.add_argument("--jobs", type=int, default=4, help="number of cells that run at once")
    parser.add_argument("--seconds", type=float, help="duration of each stall (default: seeded)")
    parser.add_argument("--folder", type=Path, help="folder for the databases and logs")
    parser.add_argument("--planted", choices=FAULTS, default="", help="fault to plant")
    return parser


def main(argv: list[str] | None = None) -> int:
    """Return 1 if a cell failed."""
    parser = make_parser()
    options = parser.parse_args(argv)
    if options.jobs < 1 or (options.seconds or 0) < 0:
        parser.error("--jobs must be at least 1, and --seconds must not be negative")
    seed = options.seed or f"{random.randrange(1 << 32):08x}"
    try:
        cells = plan(options, seed)
        if not options.list:
            check_requirements(cells)
    except ValueError as error:
        parser.error(str(error))
    print(f"seed {seed}", flush=True)
    if options.list:
        for cell in cells:
            print(f"{cell.name}, {cell.seconds:g} s, after {cell.phase_s:.1f} s")
        return 0

    folder = Path(tempfile.mkdtemp(prefix="embedq-stalls-", dir=options.folder)).resolve()
    with ThreadPoolExecutor(options.jobs) as pool:
        run_one = partial(run, folder=folder, planted=options.planted)
        failed = list(pool.map(run_one, cells)).count(False)
    if failed:
        print(f"journals and logs: {folder}")
    else:
        shutil.rmtree(folder)
    print(f"{failed} of {len(cells)} cells failed [seed {seed}]")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
