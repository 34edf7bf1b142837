"""Run the PostgreSQL fault tests at full size, and print the pause after each kind of fault.

Each cluster is three application machines and two database machines in Linux namespaces.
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

from tests.reliability.cluster.faults import FAULTS, run_faults


def main() -> int:
    """Run the faults, and return 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=200, help="the total number of faults")
    parser.add_argument("--jobs", type=int, default=4, help="the number of clusters")
    parser.add_argument("--seed", type=int, default=0, help="determines the order of the faults")
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS), metavar="FAULT")
    options = parser.parse_args()
    steps = list(islice(cycle(options.only), options.faults))
    random.Random(options.seed).shuffle(steps)
    folders = [Path(tempfile.mkdtemp(prefix="embedq-cluster-")) for _ in range(options.jobs)]
    print("logs:", *folders, flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        shares = [steps[n :: options.jobs] for n in range(options.jobs)]
        reports = list(pool.map(run_faults, folders, shares))

    print("| Fault | Runs | Median pause (s) | Longest (s) | Unexplained changes of host |")
    print("| --- | ---: | ---: | ---: | ---: |")
    for name in options.only:
        if found := [each for report in reports for each in report.outcomes if each.fault == name]:
            pauses = [each.pause_s for each in found]
            print(
                f"| {name} | {len(found)} | {statistics.median(pauses):.1f} | {max(pauses):.1f} "
                f"| {sum(each.unexplained_hosts for each in found)} |"
            )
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
