"""Random workflows must have the same effects on embedq as in a straight-through interpreter.

EMBEDQ_TEST_LONG=1 runs 3,000 seeds.
"""

import pytest

from tests import storages
from tests.jobs.workflows.model.faults import FAULTS
from tests.jobs.workflows.model.scenarios import Mismatch, build, check
from tests.reliability.model_settings import LONG, silence  # noqa: F401

SEEDS = sorted({*range(3_000 if LONG else 50), *(fault.seed for fault in FAULTS.values())})


@pytest.mark.essential(windows=False)
@pytest.mark.usefixtures("sandbox_storage")
@storages.parametrize("seed", SEEDS)
def test_embedq_and_interpreter_agree(seed):
    check(build(seed))


@pytest.mark.essential(windows=False)
@pytest.mark.parametrize("name", FAULTS)
def test_model_detects_planted_fault(monkeypatch, name):
    fault = FAULTS[name]
    fault.plant(monkeypatch)
    scenario = build(fault.seed)
    with pytest.raises(Mismatch) as caught:
        check(scenario)
    assert scenario.program.source() in str(caught.value)
