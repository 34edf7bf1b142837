"""Prefetching in worker processes."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tests.workers.process_app import App

#: Makes handlers count as fast regardless of machine speed.
QUICK = """
from embedq.workers import worker_process

worker_process.PREFETCH_MAX = 128  # several fetches for a few hundred messages
worker_process.SerialExecutor._record_duration = lambda pool, _: setattr(pool, "_duration_s", 1e-5)
begin = worker_process.SerialExecutor._start_prefetch

def noted(pool, pairs, most):
    note("fetch", len(pairs), most)
    return begin(pool, pairs, most)

worker_process.SerialExecutor._start_prefetch = noted
"""

NUMBERS = """
numbers = broker.queue("numbers", int)

@numbers.consumer(pool="process")
def work(n: int, delivery: Delivery) -> None:
    note("work", n, delivery.attempt)
    if n == 300 and delivery.attempt == 1:
        time.sleep(0.3)  # what was fetched has come by now
        os.kill(os.getpid(), signal.{number})
"""


@pytest.mark.parametrize("number", ["SIGKILL", "SIGTERM"])
@pytest.mark.slow
def test_worker_exit_does_not_count_against_prefetched_messages(
    tmp_path: Path, number: str
) -> None:
    with App(tmp_path, NUMBERS.replace("{number}", number), QUICK) as app:
        app.put("numbers", *range(700))
        app.wait("numbers")
        records = app.records()
    handled = Counter((int(n), int(attempt)) for what, n, attempt in records if what == "work")
    expected = [(n, 1) for n in range(700)]
    assert handled == Counter(expected if number == "SIGTERM" else [*expected, (300, 2)])
    assert any(words[:2] == ["fetch", "128"] for words in records)  # settled with the next claim
    assert len(app.events("worker_died")) == (number == "SIGKILL")


@pytest.mark.slow
def test_slow_handler_does_not_prefetch(tmp_path: Path) -> None:
    slow = """
        numbers = broker.queue("numbers", int)

        @numbers.consumer(pool="process", concurrency=2)
        def work(n: int) -> None:
            time.sleep(0.012)
            note("work", n, os.getpid())
        """
    lines = "\n".join(line[8:] for line in slow.splitlines())
    fetches = QUICK.replace("worker_process.SerialExecutor._record_duration =", "unused =")
    with App(tmp_path, lines, fetches) as app:
        app.put("numbers", *range(40))
        app.wait("numbers")
        records = app.records()
    assert not [words for words in records if words[0] == "fetch"]
    assert sorted(int(n) for what, n, _ in records if what == "work") == list(range(40))
