"""Model-based tests of job results, steps, unique keys, schedules, limits and queue deletion."""

import pytest
from hypothesis.stateful import run_state_machine_as_test

from embedq.broker.jobs.tasks import FencedTask
from embedq.broker.queues import deletion
from embedq.storage import ops
from embedq.storage.ops import dead_letters
from embedq.storage.read import jobs as job_queries
from tests.reliability.job_machine import JobMachine
from tests.reliability.model_settings import RUNS, silence  # noqa: F401
from tests.storages import SQLITE

pytestmark = [pytest.mark.reliability, pytest.mark.slow]


@pytest.mark.usefixtures("short_gaps")
@pytest.mark.essential(windows=False)
def test_engine_and_model_agree(storage):
    run_state_machine_as_test(lambda: JobMachine(storage), settings=storage.runs(RUNS))


def run_scenario(storage=SQLITE):
    """Use every kind of state, checking the invariant after each step."""
    machine = JobMachine(storage)
    steps = (
        machine.set_limits,
        lambda: machine.enqueue(["a", "b", None, None, None]),
        lambda: machine.enqueue(["a"]),
        lambda: machine.claim(2),
        lambda: machine.save_step(0, "first"),
        lambda: machine.settle(0, "failed"),
        lambda: machine.settle(1, "succeeded"),
        lambda: machine.save_step(1, "second"),
        machine.redrive,
        lambda: machine.reopen(crash=True),
        lambda: machine.claim(9),
        lambda: machine.maintain(1),
        machine.tick,
        machine.tick,
        machine.delete_queue,
    )
    try:
        for step in steps:
            step()
            machine.jobs_match()
    finally:
        machine.teardown()


def _nothing(*_, **__):
    return None


def _unfenced(task):
    task.stale = False
    return super(FencedTask, task).prepare()


FAULTS = {
    "a result is not stored": (ops.SaveResults, "execute", _nothing),
    "a step is not stored": (ops.SaveStep, "execute", _nothing),
    "a stale lease stores a step": (FencedTask, "prepare", _unfenced),
    "a unique key is ignored": (job_queries, "unique_holder", _nothing),
    "a redrive loses the steps": (dead_letters, "record_redrive", _nothing),
    "rate usage is not stored": (ops.RecordUsage, "execute", _nothing),
    "limits are not stored": (ops.SaveLimits, "execute", _nothing),
    "deletion keeps the results": (deletion, "delete_finished_jobs", lambda *_: ()),
}


def test_scenario_passes_without_a_fault(storage):
    run_scenario(storage)


def test_model_redrives_in_put_order():
    machine = JobMachine()
    try:
        machine.enqueue([None, None])
        machine.claim(2)
        machine.settle(0, "failed")  # The newer job fails first.
        machine.settle(1, "failed")
        machine.redrive()
        machine.jobs_match()
    finally:
        machine.teardown()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.essential(windows=False)
def test_machine_detects_planted_fault(monkeypatch, fault):
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises((AssertionError, AttributeError)):  # a missing job is None
        run_scenario()
