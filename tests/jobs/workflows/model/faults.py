"""Faults to plant in embedq, each with a seed that detects it.

After a change to the generator, `python -m tests.jobs.workflows.model.faults` prints new seeds.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import pytest

from embedq import Reject
from embedq.jobs.workflows import run_end
from embedq.jobs.workflows.journal import Journal
from embedq.jobs.workflows.steps import StepCall
from embedq.storage import descendants
from embedq.storage.ops.journal import Continue
from embedq.storage.read import jobs as job_queries
from embedq.storage.workflow_tracker import WorkflowTracker
from tests.jobs.workflows.model.scenarios import Mismatch, build, check


class Fault(NamedTuple):
    """Replaces a function with `replacement`, which receives the original before the arguments."""

    seed: int
    owner: object
    attribute: str
    replacement: Callable = lambda *_, **__: None

    def plant(self, monkeypatch):
        original = getattr(self.owner, self.attribute)

        def function(*args, **kwargs):
            return self.replacement(original, *args, **kwargs)

        monkeypatch.setattr(self.owner, self.attribute, function)


def retry_every_error(fail, waits, error):
    with suppress(Reject):
        fail(waits, error)


def also_reopen(*kinds):
    def causes(original, journal, error):
        handled = [each for each in journal.failures if each.kind in kinds]
        return original(journal, error) + handled

    return causes


def forget_step_attempts(delay, call, policy, error, _attempts, age_s):
    return delay(call, policy, error, 1, age_s)


def then_delete_signals(delete_journal, op, tx):
    delete_journal(op, tx)
    tx.execute("DELETE FROM job_signal WHERE seq=?", (op.seq,))


def keep_signals(delete_journal, op, tx):
    tx.execute("DELETE FROM job_wait WHERE seq=? AND kind='signal'", (op.seq,))
    delete_journal(op, tx)


FAULTS = {
    "caught errors are not stored": Fault(7, Journal, "save_caught_errors"),
    "a retry replays the error that failed the attempt": Fault(
        7, Journal, "save_cause", lambda save, journal, causes, _, e: save(journal, causes, [], e)
    ),
    "a retry repeats a step after its compensation": Fault(47, Journal, "note_handled"),
    "a redrive reopens nothing": Fault(3, Journal, "causes", lambda *_: []),
    "a redrive reopens every timeout": Fault(24, Journal, "causes", also_reopen("signal")),
    "a redrive reopens every gather": Fault(
        12, Journal, "causes", also_reopen("gather", "returned")
    ),
    "a redrive changes the id": Fault(1, job_queries, "first_seq", lambda _, db, seq: seq),
    "the error of a wait is retried": Fault(2, run_end, "fail", retry_every_error),
    "attempts are not reset": Fault(9, WorkflowTracker, "_restart_attempts"),
    "a backoff resets the attempts": Fault(
        133, WorkflowTracker, "resume", lambda resume, *args, **_: resume(*args, restart=True)
    ),
    "a step does not count its attempts": Fault(13, StepCall, "_delay", forget_step_attempts),
    "cancel stops at an ended child": Fault(
        84, descendants, "_with_ended_descendants", lambda _, db, seq: [seq]
    ),
    "cancel misses the children of a deleted gather": Fault(194, descendants, "adopt"),
    "descendants are cancelled without cleanup": Fault(
        26, descendants, "cancel", lambda cancel, *args, **_: cancel(*args, cleanup=False)
    ),
    "a job succeeds after its cleanup": Fault(6, run_end, "_has_compensated"),
    "continue_as keeps the journal": Fault(1, Continue, "_delete_journal"),
    "continue_as drops unread signals": Fault(
        671, Continue, "_delete_journal", then_delete_signals
    ),
    "continue_as keeps read signals": Fault(46, Continue, "_delete_journal", keep_signals),
}


def detects(seed, fault):
    scenario = build(seed)
    with pytest.MonkeyPatch.context() as monkeypatch, suppress(Mismatch):
        fault.plant(monkeypatch)
        check(scenario)
        return False
    check(scenario)  # the seed must pass without the fault
    return True


if __name__ == "__main__":
    logging.disable()
    for name, each in FAULTS.items():
        found = next((seed for seed in range(1_000) if detects(seed, each)), None)
        print(found, name, flush=True)  # noqa: T201
