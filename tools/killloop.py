"""Run the SIGKILL tests at a larger scale: `python tools/killloop.py --cycles 1000`.

By default this kills bare engines. Each problem is printed with the seed of its run.

`--chaos --seeds 5 --jobs 1` kills a worker every 200 ms and the host every 3 s. A worker then
lives for 1.2 s on average, so use `--slower` on a machine where workers take that long to start.
"""

from __future__ import annotations

import argparse
import logging
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

# ruff: noqa: E402
ROOT = Path(__file__).resolve().parent.parent
# Makes the tests package importable.
sys.path.insert(0, str(ROOT))

from tests.reliability.harness.broker_host import journal_of
from tests.reliability.harness.broker_kills import kill_brokers
from tests.reliability.harness.chaos import (
    Schedule,
    kill_workers,
    run_chaos,
)
from tests.reliability.harness.engine_kills import (
    Report,
    fork_server,
    kill_engines,
)

#: Kills per database.
_EACH = 20
_EACH_MIXED = 4


def run(seed: str, kills: int, durability: str, planted: str, folder: Path) -> Report:
    """Kill bare engines on one database."""
    with fork_server() as program, tempfile.TemporaryDirectory(dir=folder) as place:
        path = Path(place) / "q.db"
        return kill_engines(
            program, path, kills=kills, seed=seed, planted=planted, durability=durability
        )


def run_mixed(seed: str, durability: str, planted: str, folder: Path, keep: Path | None) -> Report:
    """Kill complete brokers on one database."""
    with fork_server() as program, tempfile.TemporaryDirectory(dir=folder) as place:
        path = Path(place) / "q.db"
        outcome = kill_brokers(
            program,
            path,
            kills=_EACH_MIXED,
            seed=seed,
            planted=planted,
            durability=durability,
        )
        problems = [*outcome.errors, *map(str, outcome.violations)]
        if problems and keep is not None:
            keep.mkdir(exist_ok=True)
            shutil.copy(journal_of(path), keep / f"{seed}.journal")
            shutil.copy(path, keep / f"{seed}.db")
    problems = [f"{problem} [seed {seed}]" for problem in problems]
    return Report(outcome.kills, outcome.confirmed, outcome.ended, problems)


def run_workers(seed: str, numbers: int, planted: str, folder: Path) -> Report:
    """Kill the workers of one application until all numbers are handled."""
    with tempfile.TemporaryDirectory(dir=folder) as place:
        found = kill_workers(Path(place), numbers, seed, planted)
    problems = [f"{problem} [seed {seed}]" for problem in found.problems]
    return Report(found.kills, found.confirmed, found.confirmed, problems)


def run_timed(
    seed: str, numbers: int, planted: str, folder: Path, slower: float, seconds: float
) -> Report:
    """Kill workers and hosts until all numbers are handled, or for `seconds`."""
    started = time.monotonic()
    schedule = Schedule(Schedule.worker_s * slower, Schedule.host_s * slower, max_s=seconds)
    with tempfile.TemporaryDirectory(dir=folder) as place:
        found = run_chaos(Path(place), numbers, seed, planted, schedule=schedule)
    print(
        f"{seed}: {found.kills} workers and {found.host_kills} hosts killed, "
        f"{found.confirmed} puts confirmed, {found.unknown} unknown, "
        f"{found.done_before_last_kill} done before the last kill, {found.twice} handled twice, "
        f"{len(found.problems)} problems, {time.monotonic() - started:.0f} s",
        flush=True,
    )
    problems = [f"{problem} [seed {seed}]" for problem in found.problems]
    kills = found.kills + found.host_kills
    return Report(kills, found.confirmed, found.confirmed, problems)


def works(options: argparse.Namespace, seed: str) -> Iterator[tuple[Any, ...]]:
    """Yield each run as a function followed by its arguments."""
    modes = ("full", "normal") if options.mode == "both" else (options.mode,)
    planted, folder = options.planted, options.folder
    if options.workers or options.chaos:
        for number in range(options.seeds):
            rest = (f"{seed}-{number}", options.numbers, planted, folder)
            if options.chaos:
                yield run_timed, *rest, options.slower, options.seconds
            else:
                yield run_workers, *rest
        return
    for mode in modes:
        if options.mixed:
            for number in range(options.seeds):
                yield run_mixed, f"{seed}-{mode}-{number}", mode, planted, folder, options.keep
        else:
            for number in range(0, options.cycles, _EACH):
                kills = min(_EACH, options.cycles - number)
                yield run, f"{seed}-{mode}-{number}", kills, mode, planted, folder


@contextmanager
def quick_starts() -> Iterator[None]:
    """Give child processes a bytecode cache, even if PYTHONDONTWRITEBYTECODE is set."""
    if not os.environ.get("PYTHONDONTWRITEBYTECODE"):
        yield
        return
    kept = dict(os.environ)
    with tempfile.TemporaryDirectory() as compiled:
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ["PYTHONPYCACHEPREFIX"] = compiled
        modules = "embedq.workers.child.worker_process, embedq.ipc.host.server, embedq.app.broker"
        subprocess.run([sys.executable, "-c", f"import {modules}"], cwd=ROOT, check=True)
        try:
            yield
        finally:
            os.environ.clear()
            os.environ.update(kept)


def main(argv: list[str] | None = None) -> int:
    """Return 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(prog="killloop.py", description="Kill hosts and check.")
    parser.add_argument("--cycles", type=int, default=200, help="kills per durability mode")
    parser.add_argument("--mode", choices=("full", "normal", "both"), default="both")
    parser.add_argument("--seed", default="", help="seed to repeat (default: random)")
    parser.add_argument("--jobs", type=int, default=2, help="number of parallel runs")
    parser.add_argument("--folder", type=Path, default=None, help="folder for the databases")
    parser.add_argument("--mixed", action="store_true", help="kill brokers with consumers")
    parser.add_argument("--workers", action="store_true", help="kill worker processes")
    parser.add_argument("--chaos", action="store_true", help="kill workers and hosts on a timer")
    parser.add_argument(
        "--slower", type=float, default=1.0, help="--chaos: kill interval multiplier"
    )
    parser.add_argument(
        "--seconds", type=float, default=300.0, help="--chaos: time limit for killing"
    )
    parser.add_argument(
        "--numbers", type=int, default=10_000, help="--workers, --chaos: messages per run"
    )
    parser.add_argument(
        "--seeds", type=int, default=50, help="--mixed, --workers, --chaos: number of runs"
    )
    parser.add_argument(
        "--keep", type=Path, default=None, help="folder for the journals of failed runs"
    )
    parser.add_argument("--planted", default="", help='fault to plant, such as "early"')
    options = parser.parse_args(argv)
    logging.getLogger("embedq").setLevel(logging.ERROR)
    seed = options.seed or f"{random.randrange(1 << 32):08x}"
    print(f"seed {seed}")
    total = Report()
    started = time.monotonic()
    with quick_starts(), ThreadPoolExecutor(options.jobs) as pool:
        for future in [pool.submit(*work) for work in works(options, seed)]:
            report = future.result()
            total += report
            for problem in report.problems:
                print(problem, flush=True)
    print(
        f"{total.kills} kills, {total.confirmed} puts confirmed, {total.settled} settlements, "
        f"{len(total.problems)} problems, {time.monotonic() - started:.0f} s"
    )
    return int(bool(total.problems))


if __name__ == "__main__":
    sys.exit(main())
