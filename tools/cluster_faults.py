"""Run the PostgreSQL fault tests at full size, and print the pause after each kind of fault.

Each cluster is four application machines and two database machines in Linux namespaces.
A fault takes between ten seconds and two minutes, most of which is waiting, so several
clusters run at once. Each fault may cost a queue at most the documented number of attempts.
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
    Report,
    applicable_faults,
    run_faults,
)

MIXED: tuple[list[str], ...] = ([], [DATABASE_ONLY, PREFETCH], [PREFETCH], [DATABASE_ONLY])


def plan(options: argparse.Namespace) -> list[list[str]]:
    """Return the steps of each cluster. Raises ValueError if a fault does not fit the route."""
    chosen = []
    if options.database_only:
        chosen.append(DATABASE_ONLY)
    if options.prefetch:
        chosen.append(PREFETCH)
    if options.mixed and chosen:
        raise ValueError(f"--mixed sets the mode of each cluster; remove --{chosen[0]}")
    rng, shares = random.Random(options.seed), []
    for number, mode in zip(range(options.jobs), cycle(MIXED if options.mixed else [chosen])):
        applicable = applicable_faults(database_only=DATABASE_ONLY in mode)
        names = options.only or applicable
        if unusable := [name for name in names if name not in applicable]:
            raise ValueError(
                f"{unusable[0]} requires the other route; add or remove --database-only, "
                "and omit --mixed"
            )
        # Each cluster continues in the list of faults where the previous one has ended.
        first, last = (options.faults * n // options.jobs for n in (number, number + 1))
        steps = list(islice(cycle(names), first, last))
        rng.shuffle(steps)
        shares.append(mode + steps)
    return shares


def print_pauses(reports: list[Report]) -> None:
    """Print a table with a row for each kind of fault."""
    print("Each pair is the median and the maximum.")
    print(
        "| Fault | Runs | Enqueue pause (s) | Job pause (s) | Load | Unexplained changes of host |"
    )
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    for name in FAULTS:
        if found := [each for report in reports for each in report.outcomes if each.fault == name]:
            figures = [(each.put_pause_s, each.job_pause_s, each.load) for each in found]
            columns = zip(*figures, strict=True)
            pairs = " | ".join(f"{statistics.median(x):.1f}, {max(x):.1f}" for x in columns)
            unexplained = sum(each.unexplained_hosts for each in found)
            print(f"| {name} | {len(found)} | {pairs} | {unexplained} |")


def print_attempts(shares: list[list[str]], reports: list[Report]) -> None:
    """Print a table of the attempts that the short jobs of each cluster have lost."""
    print("\n| Cluster | Faults | Lost attempts of short jobs | Bound | Faults above the bound |")
    print("| --- | ---: | ---: | ---: | ---: |")
    for steps, (outcomes, *_) in zip(shares, reports, strict=True):
        mode = ", ".join(step for step in steps if step not in FAULTS) or "defaults"
        lost = sum(each.lost_attempts for each in outcomes)
        bound = sum(each.bound for each in outcomes)
        above = sum(each.lost_attempts > each.bound for each in outcomes)
        print(f"| {mode} | {len(outcomes)} | {lost} | {bound} | {above} |")


def run_cluster(folder: Path, steps: list[str]) -> Report:
    """Like `run_faults`, but a cluster that cannot start does not hide the other results."""
    try:
        return run_faults(folder, steps)
    except AssertionError as error:
        return Report([], [str(error)], 0, 0, 0, 0)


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
    parser.add_argument("--prefetch", action="store_true", help="prefetch the short jobs")
    parser.add_argument(
        "--mixed",
        action="store_true",
        help="give the clusters each combination of --database-only and --prefetch in turn",
    )
    options = parser.parse_args()
    try:
        shares = plan(options)
    except ValueError as error:
        parser.error(str(error))
    folders = [Path(tempfile.mkdtemp(prefix="embedq-cluster-")) for _ in shares]
    print("logs:", *folders, flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        reports = list(pool.map(run_cluster, folders, shares))

    print_pauses(reports)
    print_attempts(shares, reports)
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
