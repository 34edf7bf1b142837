"""The cost of recording the history of queues and jobs."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from time import process_time, thread_time
from unittest.mock import patch

from benchmarks import jobs
from benchmarks.measure import Case, Run
from embedq.broker.monitoring.recorder import HistoryRecorder

#: The methods through which the engine uses the recorder. `save` also runs at shutdown.
ENTRY_POINTS = ("record_successes", "record_failures", "run", "save")


def without_history(run: Run) -> float:
    """Drain a backlog of jobs while the host records nothing."""
    with ExitStack() as stack:
        for name in ENTRY_POINTS:
            stack.enter_context(patch.object(HistoryRecorder, name, lambda *_: None))
        return jobs.throughput(0, run)


def cpu_share(run: Run) -> float:
    """The recorder's share of the host's CPU time, which varies less than a ratio of rates."""
    spent = []

    def timed(method: Callable[..., object]) -> Callable[..., None]:
        def call(*args: object) -> None:
            started = thread_time()
            method(*args)
            spent.append(thread_time() - started)

        return call

    with ExitStack() as stack:
        for name in ENTRY_POINTS:
            method = timed(getattr(HistoryRecorder, name))
            stack.enter_context(patch.object(HistoryRecorder, name, method))
        started = process_time()
        jobs.throughput(0, run)
        return 100 * sum(spent) / (process_time() - started)


CASES: dict[str, Case] = {
    "jobs with history": partial(jobs.throughput, 0),
    "jobs without history": without_history,
    "recording, % of host CPU": cpu_share,
}
RATIOS = [("jobs with history", "jobs without history")]
