"""Four machines share a PostgreSQL store while they, the network and the database fail.

EMBEDQ_TEST_LONG=1 injects 200 more faults, half of them with machines that reach only PostgreSQL.
`tools/cluster_faults.py` also reports the pauses.
"""

import os
import random
from itertools import cycle, islice

import pytest

from tests.platforms import require
from tests.postgres import find_programs

require("network namespaces")

from tests.spark import machines  # noqa: E402

pytestmark = [pytest.mark.reliability, pytest.mark.system, pytest.mark.slow]
LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))
FAULTS_PER_SEED = 10
CASES = {
    "short": ["kill-host", "lock-steps", "rotate-password"],
    "database-only": ["database-only", "kill-host", "handover"],
    "failovers": [
        "isolate-host",
        "crash-postgres",
        "freeze-primary",
        "short-outage",
        "host-without-clients",
        "use-wildcard",
    ],
    "prefetch": ["prefetch", "kill-client", "kill-host", "isolate-client", "handover", "kill-all"],
    "prefetch-database-only": [
        "prefetch",
        "database-only",
        "kill-client",
        "freeze-client",
        "kill-host",
    ],
    "gil": ["gil-host", "kill-host", "gil-host", "gil-client", "kill-all"],
    "long": ["long-outage", "lock-queues", "lock-groups", "lock-any-table"],
}


@pytest.fixture(scope="module")
def faults():
    pytest.importorskip("psycopg")
    if find_programs() is None:
        pytest.skip("the PostgreSQL server is not installed: initdb was not found")
    if not machines.is_available():
        pytest.skip("only on a machine that permits network namespaces")
    from tests.reliability.cluster import faults

    return faults


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", [*CASES, *range(20 if LONG else 0)])
def test_guarantees_hold_through_faults(faults, tmp_path, case):
    if (steps := CASES.get(case)) is None:
        first, database_only = case // 2 * FAULTS_PER_SEED, case % 2
        names = faults.applicable_faults(database_only=database_only)
        steps = list(islice(cycle(names), first, first + FAULTS_PER_SEED))
        random.Random(case).shuffle(steps)
        steps += [faults.DATABASE_ONLY] * database_only + [faults.PREFETCH] * (case // 2 % 2)
    report = faults.run_faults(tmp_path, steps)
    assert report.problems == []
    assert [each.fault for each in report.outcomes] == [x for x in steps if x in faults.FAULTS]
    assert report.steps


def step_is_repeated_if_its_job_does_not_wait_for_the_store(faults, folder):
    report = faults.run_faults(folder, [faults.REMOVE_STORE_WAIT, "lock-steps"])
    found = {each.partition(":")[0] for each in report.problems}
    assert found >= {"step was repeated", "job saw an error"}


def only_the_epoch_check_stops_a_host_that_has_lost_its_lock(faults, folder):
    report = faults.run_faults(folder, ["lose-lock", faults.REMOVE_EPOCH_CHECK, "lose-lock"])
    assert len(report.outcomes) == 2  # a problem after the first fault would have ended the run
    assert [each.split(" in ")[0] for each in report.problems] == ["a deposed host committed"]


def lost_attempts_exceed_a_bound_that_ignores_prefetching(faults, folder):
    report = faults.run_faults(
        folder, [faults.PREFETCH, faults.UNDERSTATE_BOUND, "power-off-host"]
    )
    assert report.problems
    assert all(each.startswith("bound exceeded: power-off-host") for each in report.problems)


@pytest.mark.long
@pytest.mark.parametrize(
    "check",
    [
        only_the_epoch_check_stops_a_host_that_has_lost_its_lock,
        step_is_repeated_if_its_job_does_not_wait_for_the_store,
        lost_attempts_exceed_a_bound_that_ignores_prefetching,
    ],
)
def test_planted_fault_is_detected(faults, tmp_path, check):
    check(faults, tmp_path)
