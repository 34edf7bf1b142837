"""Fuzz the network protocols with the harness in tests/fuzzing.

Usage: `python tools/fuzz_transports.py`.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Allow running from a checkout that is not installed.
sys.path.insert(0, str(ROOT))

from tests.fuzzing.campaign import Report, campaign  # noqa: E402
from tests.fuzzing.dialects import DIALECTS  # noqa: E402
from tests.fuzzing.planted import FAULTS, missing  # noqa: E402


def main(argv: list[str] | None = None) -> int:
    """Run one campaign per protocol. Return 1 if any found a problem."""
    parser = argparse.ArgumentParser(prog="fuzz_transports.py", description="Fuzz the protocols.")
    parser.add_argument(
        "protocols", nargs="*", help=f"any of {', '.join(DIALECTS)} (default: all)"
    )
    parser.add_argument("--inputs", type=int, default=100_000, help="total number of inputs")
    parser.add_argument("--seed", type=int, default=1, help="random seed")
    parser.add_argument("--minutes", type=float, default=60.0, help="time limit")
    parser.add_argument(
        "--self-test", action="store_true", help="check that planted faults are found"
    )
    options = parser.parse_args(argv)
    if unknown := set(options.protocols) - set(DIALECTS):
        parser.error(f"no such protocol: {', '.join(sorted(unknown))}")
    logging.getLogger("embedq").setLevel(logging.CRITICAL)
    logging.getLogger("embedq.net").setLevel(logging.ERROR)  # the harness collects these
    if options.self_test:
        return self_test()
    protocols = options.protocols or list(DIALECTS)
    until = time.monotonic() + options.minutes * 60
    print("| protocol | inputs | through sessions | CPU s | MiB grown | ends and faults | found |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    problems = 0
    for protocol in protocols:
        share = options.inputs // len(protocols)
        left = (until - time.monotonic()) / (len(protocols) - protocols.index(protocol))
        report = campaign(protocol, share, options.seed, until=time.monotonic() + left)
        problems += len(report.problems)
        print(row(report), flush=True)
        for problem in report.problems:
            print(f"    {problem}")
    return int(bool(problems))


def row(report: Report) -> str:
    """Format a report as a table row."""
    outcomes = ", ".join(f"{name} {count:,}" for name, count in report.outcomes.most_common())
    cells = [
        report.protocol,
        f"{report.inputs:,}",
        f"{report.sessions:,}",
        f"{report.seconds:.1f}",
        f"{report.grown_mib:.1f}",
        outcomes,
        f"{len(report.problems)}",
    ]
    return f"| {' | '.join(cells)} |"


def self_test() -> int:
    """Plant each fault; exit code 1 if one is not found."""
    missed = 0
    for name in FAULTS:
        instead = missing(name)
        missed += bool(instead)
        print(f"{name}: {'MISSED' if instead else 'found'}", flush=True)
        # An outdated planted fault raises an unrelated error, so show what was reported.
        for problem in instead:
            print(f"    {problem}", file=sys.stderr)
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
