"""Fail every write and sync of every engine operation: `python tools/nthfailure.py`."""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
import time
from pathlib import Path

# ruff: noqa: E402
ROOT = Path(__file__).resolve().parent.parent
# Makes the tests package importable.
sys.path.insert(0, str(ROOT))

from tests.reliability.harness.engine_kills import memory_folder
from tests.reliability.harness.syscall_faults import (
    CALLS,
    FAULTS,
    cases,
)


def main(argv: list[str] | None = None) -> int:
    """Print a line per operation, and return 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(prog="nthfailure.py", description="Inject I/O errors.")
    parser.add_argument("calls", nargs="*", help=f"any of {', '.join(CALLS)} (default: all)")
    parser.add_argument("--mode", choices=("full", "normal"), default="full")
    parser.add_argument("--contended", action="store_true", help="commit in the writer thread")
    options = parser.parse_args(argv)
    if unknown := set(options.calls) - set(CALLS):
        parser.error(f"unknown operation: {', '.join(sorted(unknown))}")
    logging.getLogger("embedq").setLevel(logging.CRITICAL)
    wanted = [call for call in CALLS if call in (options.calls or CALLS)]
    problems = faults = 0
    started = time.monotonic()
    for call, error in FAULTS:
        with (
            tempfile.TemporaryDirectory() as otherwise,
            memory_folder(Path(otherwise)) as folder,
            cases(folder, call, error) as every,
        ):
            for kind in wanted:
                if options.contended and kind in {"open", "close"}:
                    continue
                outcome = every.every(kind, durability=options.mode, contended=options.contended)
                faults += outcome.faults
                problems += len(outcome.problems)
                print(
                    f"{call:10} {error:7} {kind:12} {outcome.faults:3} faults, "
                    f"{outcome.refused:3} raised"
                )
                for problem in outcome.problems:
                    print(f"  {problem}")
    print(f"{faults} faults, {problems} problems, {time.monotonic() - started:.0f} s")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
