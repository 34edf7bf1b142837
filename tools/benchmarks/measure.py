"""Building blocks for benchmark suites.

A suite is a module with two tables. `CASES` maps a name to a function that takes a `Run` and
returns one number, or a dict of named numbers. `RATIOS` lists pairs of names to divide.

Two further tables are optional. `SYNC_DELAYS` maps a case to the milliseconds that are added to
each of its syncs. `PEER_CASES` names the cases that do not use embedq, and are therefore not
repeated for a baseline.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import perf_counter, sleep
from typing import NamedTuple

#: A 1 KB body that is also valid text, for libraries and protocols that only carry text.
BODY = b"0123456789abcdef" * 64
TIMEOUT_S = 300.0


class Run(NamedTuple):
    """The empty folder and the size factor of one measurement.

    `is_reversed` is true in every second round, for a case that alternates several measurements.
    """

    folder: Path
    scale: float
    is_reversed: bool = False

    @property
    def path(self) -> Path:
        """A path for the database."""
        return self.folder / "bench.db"

    def count(self, full_size: int) -> int:
        """Scale an operation count."""
        return max(2, round(full_size * self.scale))


Case = Callable[[Run], float | dict[str, float]]


def rate(operation: Callable[[], object], count: int, threads: int = 1) -> float:
    """Return calls per second. Each thread makes `count` warm-up calls and `count` timed calls.

    The warm-up grows the write-ahead log: syncing an append is slower than syncing an overwrite.
    """
    barrier = threading.Barrier(threads, timeout=TIMEOUT_S)

    def work(_: int) -> float:
        for _ in range(count):
            operation()
        barrier.wait()
        started = perf_counter()
        for _ in range(count):
            operation()
        return started

    with ThreadPoolExecutor(threads) as pool:
        started = work(0) if threads == 1 else min(pool.map(work, range(threads)))
        return count * threads / (perf_counter() - started)


def wait_until(condition: Callable[[], object]) -> None:
    """Poll every 10 ms until `condition` is true. Raises TimeoutError."""
    deadline = perf_counter() + TIMEOUT_S
    while not condition():
        if perf_counter() > deadline:
            raise TimeoutError(f"the benchmark did not finish within {TIMEOUT_S:g} s")
        sleep(0.01)


def drain_rate(backlog: Callable[[], int], total: int) -> float:
    """Return messages per second while a backlog falls to zero, excluding consumer start-up."""
    samples = [(total, perf_counter())]

    def is_empty() -> bool:
        samples.append((backlog(), perf_counter()))
        return samples[-1][0] == 0

    wait_until(is_empty)
    remaining, started = next((s for s in samples if 0 < s[0] < 0.9 * total), samples[0])
    return remaining / (samples[-1][1] - started)


class Starts:
    """Records when jobs start, which measures any library without queries to its database."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def add(self, a: int, b: int) -> int:
        """Do the work of a job."""
        self.times.append(perf_counter())
        return a + b

    def rate(self, total: int) -> float:
        """Wait for `total` starts, and return the starts per second after the first tenth."""
        wait_until(lambda: len(self.times) >= total)
        first = (total - 1) // 10
        return (total - 1 - first) / (self.times[total - 1] - self.times[first])
