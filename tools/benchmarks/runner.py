"""Run benchmark suites and print Markdown tables.

Every measurement runs in a new process with a new database. Rounds alternate the order of the
cases, and ratios are computed within each round, so that drift affects both sides equally.
"""

import argparse
import json
import os
import platform
import re
import sqlite3
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks import slow_sync
from benchmarks.measure import TIMEOUT_S, Run

PACKAGE = Path(__file__).resolve().parent
DEFAULT_SUITES = (
    "producers",
    "producer_processes",
    "bodies",
    "consumers",
    "commits",
    "retention",
    "scaling",
    "listeners",
    "jobs",
    "job_limits",
    "job_search",
    "history",
    "jobs_taskito",
    "workflows",
    "startup",
    "outbox",
    "web",
    "http_api",
)
POSTGRES_SUITES = ("postgres", "postgres_route", "postgres_workers")
SUITES = (
    *DEFAULT_SUITES,
    "clients",
    "job_features",
    "watch",
    "interfaces",
    "migration",
    "growth",
    *POSTGRES_SUITES,
    "spark",
)

Samples = dict[str, list[float]]


def measure(
    suite: str, case: str, checkout: Path, options: argparse.Namespace, round_number: int
) -> dict[str, float]:
    """Run one case in a child process that imports embedq from `checkout`."""
    paths = [str(path) for path in (checkout, checkout / "transports", PACKAGE.parent)]
    if inherited := os.environ.get("PYTHONPATH"):
        paths.append(inherited)
    arguments = [f"--child={case}", f"--scale={options.scale}", f"--round-number={round_number}"]
    delays = getattr(import_module(f"benchmarks.{suite}"), "SYNC_DELAYS", {})
    sync_delay = options.sync_delay + delays.get(case, 0)
    with TemporaryDirectory(dir=options.dir) as folder:
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
        if sync_delay:
            environment["LD_PRELOAD"] = str(slow_sync.build(Path(folder), sync_delay))
        subprocess.run(
            [sys.executable, PACKAGE, suite, *arguments],
            cwd=folder,
            env=environment,
            stdout=sys.__stderr__,
            timeout=4 * TIMEOUT_S,
            check=True,
        )
        result = json.loads(Path(folder, "result.json").read_text(encoding="utf-8"))
    return result if isinstance(result, dict) else {case: result}


def collect(suite: str, options: argparse.Namespace, baselines: dict[str, Path]) -> Samples:
    """Measure the selected cases of a suite once per round."""
    checkouts = {"": PACKAGE.parents[1], **baselines}
    module = import_module(f"benchmarks.{suite}")
    peer_cases = getattr(module, "PEER_CASES", ())
    plan = [
        (case, tag)
        for case in module.CASES
        if re.search(options.only, case)
        for tag in ([""] if case in peer_cases else checkouts)
    ]
    samples: Samples = defaultdict(list)
    for number in range(options.rounds):
        for case, tag in plan:
            for name, value in measure(suite, case, checkouts[tag], options, number).items():
                samples[name + tag].append(value)
        plan.reverse()
    return samples


def table(samples: Samples, ratios: Sequence[tuple[str, str]], tags: Iterable[str] = ()) -> str:
    """Format the median and range of each measurement and of each ratio that was measured.

    `tags` are the suffixes of the names that were measured in the baselines.
    """
    rows = dict(samples)
    divisions = list(ratios)
    for tag in tags:
        for top, bottom in ratios:
            divisions.append((top + tag, bottom + tag if bottom + tag in samples else bottom))
        divisions += [(name, name + tag) for name in samples]
    for top, bottom in divisions:
        if top in samples and bottom in samples:
            pairs = zip(samples[top], samples[bottom], strict=True)
            rows[f"{top} ÷ {bottom}"] = [a / b for a, b in pairs]
    lines = ["| measurement | median | range |", "| --- | ---: | ---: |"]
    for name, values in rows.items():
        spec = ",.0f" if median(values) >= 100 else ".2f"  # noqa: PLR2004
        lines.append(
            f"| {name} | {median(values):{spec}} | {min(values):{spec}}–{max(values):{spec}} |"
        )
    return "\n".join(lines)


def main(argv: Sequence[str]) -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="dev.py bench", description=__doc__)
    parser.add_argument("suites", nargs="*", default=DEFAULT_SUITES, help=", ".join(SUITES))
    parser.add_argument("--only", default="", metavar="REGEX", help="select cases by name")
    parser.add_argument("--rounds", type=int, help="repetitions (default: 3; for postgres, 2)")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for all sizes")
    parser.add_argument("--dir", type=Path, default=Path.cwd(), help="folder on the disk to test")
    parser.add_argument(
        "--baseline",
        type=Path,
        action="append",
        default=[],
        help="another checkout to compare with; can be repeated",
    )
    parser.add_argument(
        "--sync-delay",
        type=float,
        default=0,
        metavar="MS",
        help="add this time to every fsync and fdatasync (needs Linux and a C compiler)",
    )
    parser.add_argument("--child", help=argparse.SUPPRESS)
    parser.add_argument("--round-number", type=int, default=0, help=argparse.SUPPRESS)
    options = parser.parse_args(argv)
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"unknown suite {min(unknown)!r}; choose from {', '.join(SUITES)}")
    if options.sync_delay < 0:
        parser.error(f"--sync-delay must not be negative, got {options.sync_delay:g}")
    if options.sync_delay and not slow_sync.is_supported():
        parser.error("--sync-delay needs Linux and `cc`; use --dir with a slow disk instead")
    for path in options.baseline:
        if not (path / "embedq").is_dir():
            parser.error(f"--baseline {path} has no folder embedq; give the root of a checkout")
    options.rounds = options.rounds or (2 if options.suites == ["postgres"] else 3)
    if options.child:
        slow_sync.calls()  # the dynamic linker only warns if it cannot preload the library
        case = import_module(f"benchmarks.{options.suites[0]}").CASES[options.child]
        result = case(Run(Path.cwd(), options.scale, is_reversed=options.round_number % 2 == 1))
        Path("result.json").write_text(json.dumps(result), encoding="utf-8")
        return 0
    load = "" if sys.platform == "win32" else f", load {os.getloadavg()[0]:.1f}"
    print(
        f"Python {platform.python_version()}, SQLite {sqlite3.sqlite_version}, "
        f"{os.cpu_count()} cores{load}, {options.rounds} rounds. "
        + (f"Each sync is delayed by {options.sync_delay:g} ms. " if options.sync_delay else "")
        + "Values are messages per second unless the name gives a unit."
    )
    baselines = {f" [{path}]": path.resolve() for path in options.baseline}
    for suite in options.suites:
        ratios = import_module(f"benchmarks.{suite}").RATIOS
        samples = collect(suite, options, baselines)
        print(f"\n## {suite}\n\n{table(samples, ratios, baselines)}", flush=True)
    return 0
