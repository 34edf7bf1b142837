"""Random workflows with concurrent branches must satisfy invariants that hold for any timing.

EMBEDQ_TEST_LONG=1 runs 20 times as many seeds.
"""

import pytest

from tests import storages
from tests.workflows.model.concurrency.execution import check_in_sandbox, check_on_pool
from tests.workflows.model.concurrency.faults import FAULTS
from tests.workflows.model.concurrency.generator import generate
from tests.workflows.model.concurrency.invariants import Violation

SCALE = 20 if storages.LONG else 1
#: The programs that share one broker. They compete for its workers and its writer.
BATCH = 12
POOLS = ("thread", "async", "process")


@pytest.mark.usefixtures("sandbox_storage")
@storages.parametrize("seed", range(3))
def test_first_programs_in_the_sandbox(tmp_path, seed):
    check_in_sandbox(generate(seed), tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("sandbox_storage")
@storages.parametrize("seed", range(3, 50 * SCALE))
def test_programs_in_the_sandbox(tmp_path, seed):
    check_in_sandbox(generate(seed), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("batch", range(SCALE))
@pytest.mark.parametrize("pool", POOLS)
def test_programs_on_a_pool(job_location, storage, tmp_path, pool, batch):
    start = BATCH * (2 * (batch * len(POOLS) + POOLS.index(pool)) + storage.is_postgres)
    check_on_pool(pool, list(map(generate, range(start, start + BATCH))), tmp_path)


@pytest.mark.parametrize("name", FAULTS)
def test_model_detects_planted_fault(tmp_path, monkeypatch, name):
    fault = FAULTS[name]
    check_in_sandbox(fault.program, tmp_path / "correct")
    fault.plant(monkeypatch)
    with pytest.raises(Violation) as caught:
        check_in_sandbox(fault.program, tmp_path / "faulty")
    assert fault.invariant.__name__ in caught.value.invariants
