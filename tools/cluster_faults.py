"""Run the PostgreSQL fault tests at full size, and print the pause after each kind of fault.

Each cluster is four application machines and two database machines in Linux namespaces.
A fault takes between ten seconds and two minutes, most of which is waiting, so several
clusters run at once.
"""

from __future__ import annotations

import argparse
import random
import shutil
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path

# ruff: noqa: E402
ROOT = Path(__file__).resolve().parent.parent
# Makes the tests package importable.
sys.path.insert(0, str(ROOT))

from tests.reliability.cluster.faults import (
    DATABASE_ONLY,
    FAULTS,
    PREFETCH,
    applicable_faults,
    run_faults,
)


def main() -> int:
    """Run the faults, and return 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=200, help="the total number of faults")
    parser.add_argument("--jobs", type=int, default=4, help="the number of clusters")
    parser.add_argument("--seed", type=int, default=0, help="determines the order of the faults")
    parser.add_argument("--only", nargs="+", choices=FAULTS, metavar="FAULT")
    parser.add_argument(
        "--database-only",
        action="store_true",
        help="drop all packets between the application machines",
    )
    parser.add_argument("--prefetch", action="store_true", help="add jobs that are prefetched")
    options = parser.parse_args()
    applicable = applicable_faults(database_only=options.database_only)
    names = options.only or applicable
    if unusable := [name for name in names if name not in applicable]:
        change = "remove" if options.database_only else "add"
        parser.error(f"{unusable[0]} requires the other route; {change} --database-only")
    steps = list(islice(cycle(names), options.faults))
    random.Random(options.seed).shuffle(steps)
    folders = [Path(tempfile.mkdtemp(prefix="embedq-cluster-")) for _ in range(options.jobs)]
    print("logs:", *folders, flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        mode = [DATABASE_ONLY] * options.database_only + [PREFETCH] * options.prefetch
        shares = [mode + steps[n :: options.jobs] for n in range(options.jobs)]
        reports = list(pool.map(run_faults, folders, shares))

    print("Each pair is the median and the maximum.")
    print(
        "| Fault | Runs | Enqueue pause (s) | Job pause (s) | Load | Unexplained changes of host |"
    )
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    for name in names:
        if found := [each for report in reports for each in report.outcomes if each.fault == name]:
            figures = [(each.put_pause_s, each.job_pause_s, each.load) for each in found]
            columns = zip(*figures, strict=True)
            pairs = " | ".join(f"{statistics.median(x):.1f}, {max(x):.1f}" for x in columns)
            unexplained = sum(each.unexplained_hosts for each in found)
            print(f"| {name} | {len(found)} | {pairs} | {unexplained} |")
    print(sum(report.confirmed for report in reports), "confirmed puts")
    print(sum(report.retryable_errors for report in reports), "puts raised a retryable error")
    print(sum(report.steps for report in reports), "steps")
    print(sum(report.repeated_steps for report in reports), "repetitions of a step")
    for folder, report in zip(folders, reports, strict=True):
        for problem in report.problems:
            print(f"{folder}: {problem}")
        if not report.problems:
            shutil.rmtree(folder)
    return int(any(report.problems for report in reports))


if __name__ == "__main__":
    sys.exit(main())
