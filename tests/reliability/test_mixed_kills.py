"""P1 to P10 hold when a complete broker is killed, and each planted fault is detected."""

import os
import shutil

import pytest

from tests.reliability.killing import Worker, memory_folder, worker
from tests.reliability.mixed_host import journal_of
from tests.reliability.mixed_kills import mixed_chain

pytestmark = pytest.mark.reliability

#: Test cases, databases per case, and kills per database.
PARTS, SEEDS, DEATHS = 13 if os.environ.get("EMBEDQ_TEST_LONG") else 2, 4, 4

#: For each fault, the guarantees of which at least one must be reported as violated.
FAULTS = {
    "early ack": {"P3"},
    "early put": {"P1"},
    "deaf": {"P3"},
    "uncounted": {"P5"},
    "keyless": {"P9"},
    "short leases": {"P9"},
    "twice": {"P10"},
    "changed": {"P4"},
    "halves": {"P7"},
    "blind": {"P3", "P6"},
}
#: The number of seeds to try for each fault.
TRIES = 12


@pytest.mark.parametrize("part", range(PARTS))
def test_guarantees_hold_when_brokers_are_killed(tmp_path, part):
    with worker() as program, memory_folder(tmp_path) as folder:
        started = 0
        for number in range(SEEDS):
            seed = f"mixed-{part}-{number}"
            path = folder / f"{seed}.db"
            durability = "normal" if number == SEEDS - 1 else "full"
            outcome = mixed_chain(program, path, deaths=DEATHS, seed=seed, durability=durability)
            if outcome.broken:
                shutil.copy(journal_of(path), tmp_path)
            assert not outcome.trouble + outcome.broken, f"seed {seed}\n{outcome.told()}"
            assert outcome.deaths == DEATHS
            started += outcome.started
    assert started > 100


@pytest.mark.parametrize("planted", FAULTS)
def test_planted_broker_fault_is_detected(tmp_path, planted):
    with worker() as program, memory_folder(tmp_path) as folder:
        for number in range(TRIES):
            if _is_seen(program, folder, planted, number):
                return
    raise AssertionError(f"{planted!r} was not detected in {TRIES} runs")


def _is_seen(program: Worker, folder, planted: str, number: int) -> bool:
    path = folder / f"{planted}-{number}.db"
    outcome = mixed_chain(program, path, deaths=3, seed=f"{planted}-{number}", planted=planted)
    return bool(outcome.promises & FAULTS[planted])
