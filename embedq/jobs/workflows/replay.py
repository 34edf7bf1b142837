"""Tells whether a run is still repeating the code that earlier runs have executed."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from embedq.broker.settlement.delivery import Delivery
from embedq.jobs.running.attempt import call_store, write_fenced
from embedq.jobs.workflows.turns import Turns
from embedq.storage import job_state_keys
from embedq.storage.read.journal import StepError, StoredJournal, WorkflowState
from embedq.storage.read.workflows import TIMEOUT_SLEEP_PREFIX


class Replay:
    """The progress of a run through `stored`. The run removes the `errors` that it reaches."""

    def __init__(
        self, stored: StoredJournal, errors: Mapping[str, deque[StepError]], turns: Turns
    ) -> None:
        self._turns = turns
        self._has_turns = bool(stored.order.turns)
        sleeps = [name for name in stored.sleeps if not name.startswith(TIMEOUT_SLEEP_PREFIX)]
        # A finished step skips the steps inside it, which are stored before it.
        self._names = [*sleeps, *[wait.name for wait in stored.waits], *stored.steps[-1:]]
        self._names += filter(None, [stored.interrupted])
        self._errors = [each for each in errors.values() if each]
        #: Whether there was anything to replay when the run started.
        self.has_entries = bool(self._names or self._errors or turns.is_replaying)

    def is_active(self, reached: set[str]) -> bool:
        """Return whether stored outcomes remain. `reached` has the names of steps and waits."""
        if self._turns.is_replaying or self._has_turns:
            return self._turns.is_replaying
        while self._names and self._names[-1] in reached:
            self._names.pop()
        while self._errors and not self._errors[-1]:
            self._errors.pop()
        return bool(self._names or self._errors)


def is_resumption(delivery: Delivery[Any], state: WorkflowState) -> bool:
    """Return whether a run with a journal follows a suspension instead of a failure."""
    attempt = _resumed_attempt(delivery, state)
    return attempt is not None and delivery.attempt in {1, attempt}


def _resumed_attempt(delivery: Delivery[Any], state: WorkflowState) -> int | None:
    # Without a redrive, only a resumption has both a journal and the attempt number 1.
    return state.attempts.get(job_state_keys.suspension(delivery.seq), None if state.origin else 1)


def save_suspension(delivery: Delivery[Any], state: WorkflowState, *, has_backoff: bool) -> None:
    """Store the attempt in which a job is resumed. Only a backoff keeps the current number."""
    attempt, admin = delivery.attempt if has_backoff else 1, delivery.backend.admin
    if attempt != _resumed_attempt(delivery, state):
        attempts = call_store(delivery, admin.job_journal, delivery.seq).state.attempts
        attempts = attempts | {job_state_keys.suspension(delivery.seq): attempt}
        write_fenced(delivery, admin.job_save_observations, [], attempts)
