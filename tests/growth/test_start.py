"""The cost of a start for each job does not grow with the number of jobs."""

import sys
from collections import Counter
from contextlib import nullcontext

import pytest

from embedq import Broker, RetryPolicy
from tests.ipc.replacing import host


def calls_per_job(path, count):
    """Return how often a start calls each function, divided by the number of jobs."""
    broker = Broker(path, durability="normal", redact_args=["card"])
    report = broker.job(name="report")(lambda job: None)
    for number in range(count - 1):
        declare = broker.job(name=f"job{number}", retry=RetryPolicy(max_attempts=2))
        declare(lambda card: None).on_failure(report)
    calls = Counter()

    def record(frame, event, _):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1 / count

    previous = sys.getprofile()
    try:
        assert broker.backend  # the fixed cost of opening the database would hide the growth
        sys.setprofile(record)  # since Python 3.12, cProfile also counts other threads
        broker.start()
    finally:
        sys.setprofile(previous)
        broker.stop()
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("other_process", [host, nullcontext], ids=["client", "host"])
def test_function_calls_per_job_do_not_grow(tmp_path, other_process):
    def measure(count):
        path = tmp_path / f"{count}.db"
        with other_process(path):
            return calls_per_job(path, count)

    measure(2)  # imports modules
    few, many = measure(5), measure(50)
    assert many.total() <= 1.3 * few.total()
    # A function that runs for each pair of a job and a queue gains 45 calls per job.
    assert [name for name, gain in (many - few).items() if gain > 20] == []
