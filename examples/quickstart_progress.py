"""The progress display of quickstart.py."""

import sys
from time import perf_counter
from typing import Self

from quickstart_results import Results

from embedq import Queue


class Progress:
    """Shows a bar on a terminal, and otherwise one line per 25%."""

    def __init__(self, results: Results, queue: Queue[str], total: int) -> None:
        self._results, self._queue, self._total = results, queue, total
        self._before = len(results.rows())
        self._quarter = 4 * self._before // total
        self._terminal = sys.stdout.isatty()
        self._started = perf_counter()

    def show(self) -> None:
        """Update the display."""
        counted = len(self._results.rows())
        share = min((counted + self._queue.stats().dead) / self._total, 1)
        if self._terminal:
            bar = "#" * round(40 * share)
            print(f"\r[{bar:.<40}] {share:4.0%} of {self._total:,} files", end="", flush=True)
        while not self._terminal and self._quarter < int(4 * share):
            self._quarter += 1
            print(f"{self._quarter / 4:4.0%} of {self._total:,} files", flush=True)

    def __enter__(self) -> Self:
        self.show()
        return self

    def __exit__(self, *_: object) -> None:
        """Print the throughput."""
        self.show()
        done, seconds = len(self._results.rows()) - self._before, perf_counter() - self._started
        self._print(f"{done:,} files counted in {seconds:.1f} s: {done / seconds:,.0f} per second")

    def _print(self, text: str) -> None:
        print(f"\n{text}" if self._terminal else text, flush=True)
