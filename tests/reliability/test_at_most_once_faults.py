"""No call of a job with `at_most_once` starts twice, despite kills, stops and failovers."""

import os
import sys

import pytest

from tests.jobs.conftest import job_folder, job_location  # noqa: F401
from tests.reliability.harness.at_most_once_faults import FAULTS, run_faults

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.skipif(sys.platform == "win32", reason="only on systems with process groups"),
]

#: How often each fault occurs. The full size is 51 faults.
ROUNDS = 17 if os.environ.get("EMBEDQ_TEST_LONG") else 1
POOLS = {"thread", "async", "process"}


@pytest.mark.long
@pytest.mark.timeout(300 + 60 * ROUNDS)
@pytest.mark.usefixtures("job_location")
def test_no_call_starts_twice():
    report = run_faults(FAULTS * ROUNDS, seed=0)
    print(report)  # noqa: T201  # `pytest -s` shows the counts
    assert report.repeated == []
    for pool in POOLS:
        assert report.states[pool, "succeeded"]
        assert report.states[pool, "failed"] >= ROUNDS


@pytest.mark.usefixtures("job_folder")
def test_harness_detects_repeats_without_the_option():
    report = run_faults(["stop"], seed=0, at_most_once=False)
    assert {call.split("-")[1] for call in report.repeated} == POOLS
