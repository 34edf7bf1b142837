"""Failures, crashes, redrives and code changes repeat no effect and change no branch.

EMBEDQ_TEST_LONG=1 runs 3,000 seeds.
"""

import pytest

from embedq import Broker
from embedq.jobs.workflows.journal import Journal
from embedq.jobs.workflows.starts import Start
from embedq.testing import Sandbox
from tests import storages
from tests.jobs.workflows.model.evolution import explore
from tests.reliability.model_settings import LONG, silence  # noqa: F401


@pytest.mark.usefixtures("sandbox_storage", "short_waits")
@storages.parametrize("seed", range(3_000 if LONG else 60))
def test_no_step_runs_twice_and_no_run_takes_another_branch(app, box, monkeypatch, seed):
    violations, versions = explore(seed, app, box, monkeypatch)
    assert not violations, "\n\n".join(versions)


@pytest.mark.parametrize(
    ("owner", "method", "violation"),
    [(Journal, "note_handled", "after its fallback"), (Start, "check", "after it had finished")],
)
@pytest.mark.usefixtures("short_waits")
def test_exploration_detects_a_missing_rule(path, monkeypatch, owner, method, violation):
    monkeypatch.setattr(owner, method, lambda *_, **__: None)

    def violations(seed):
        with Sandbox() as box:
            return explore(seed, Broker(path), box, monkeypatch)[0]

    assert any(violation in each for seed in range(60) for each in violations(seed))
