"""The journal of a job as one run sees it: what it replays, and the errors that it meets."""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Container
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, Literal

from msgspec.structs import replace

from embedq.broker.settlement.delivery import Delivery
from embedq.clock import SystemClock, to_ms
from embedq.decisions import Retry, Snooze
from embedq.jobs.running.attempt import call_store, write_fenced
from embedq.jobs.step_errors.stored_errors import encode_error
from embedq.jobs.step_errors.substitutions import UNDEFINED
from embedq.jobs.workflows.callers import Callers
from embedq.jobs.workflows.code_changes import CodeRecord
from embedq.jobs.workflows.concurrency import RunningStep, error_identity
from embedq.jobs.workflows.failures import FORGOTTEN, Failure, among, related_errors
from embedq.jobs.workflows.receipts import Receipts
from embedq.jobs.workflows.replay import Replay
from embedq.jobs.workflows.resumed import ResumedCallers
from embedq.jobs.workflows.turns import Key, Turns
from embedq.jobs.workflows.unreached import Unreached
from embedq.storage import job_state_keys
from embedq.storage.read.journal import Cause, StepError, StoredCode
from embedq.storage.read.workflows import WaitRecord
from embedq.support.locks import new_lock

_log = logging.getLogger("embedq.jobs")

#: A warning is logged when a journal reaches this number of entries.
LONG_JOURNAL: Final = 1_000
_WARNINGS_MAX: Final = 20
#: The errors and their bytes in one commit.
_BATCH_ERRORS: Final = 100
_BATCH_BYTES: Final = 4 << 20


class Journal:
    """The stored outcomes of a job, which one request loads for the whole run.

    The run adds the name of each step and wait that it reaches to `used`.
    """

    def __init__(
        self,
        delivery: Delivery[Any],
        function: object,
        used: set[str],
        started: float,
        *,
        is_async: bool,
    ) -> None:
        self._started = started
        self._delivery, backend = delivery, delivery.backend
        load = partial(backend.admin.job_journal, with_order=is_async)
        stored = call_store(delivery, load, delivery.seq)
        self._clock_offset = stored.now - backend.now_ms()
        self.state, self.former_ids = stored.state, stored.state.former_ids
        #: When an earlier run started the workflow, by the host's clock.
        self.earlier_start = stored.started
        self.has_stored_start = stored.started is not None
        #: The result of each finished step. An empty one must be read from the host.
        self.results = dict(zip(stored.steps, stored.results, strict=True))
        self.sleeps = set(stored.sleeps)
        self.waits = {wait.name: wait for wait in stored.waits}
        #: The waits of an async job that had no outcome when the run started.
        self.other_waits = {wait.name: wait for wait in stored.order.other_waits}
        #: The waits that raise the job's cancellation.
        self.interrupted = {n for n, w in self.other_waits.items() if w.state == "interrupted"}
        self.interrupted.update(filter(None, [stored.interrupted]))
        #: The waits that resume the job when they end, or have done so.
        self.awaited = {w.name for w in stored.order.other_waits if w.state == "open"}
        self.awaited.update(wait.name for wait in stored.order.ended)
        self.awaited -= {
            w.name for w in (*stored.order.ended, *stored.order.other_waits) if w.abandoned
        }
        self.turns = Turns(stored.order)
        #: Whether several tasks of the job have used steps or waits, so that outcomes take turns.
        self.is_concurrent = bool(stored.order.turns) or any(
            wait.turn is not None for wait in stored.order.other_waits
        )
        #: Each wait and each step with a retry policy starts a section of the job's code.
        self.sections = [""]
        self._attempts, self._notes = _split_notes(self.state.attempts)
        self._saved_attempts = dict(self._attempts)
        self.has_unsaved_notes = any(self.state.warnings.values())
        #: Whether an earlier run has left the order of its timers for a replay to report.
        self.has_reordered_timers = bool(self._notes.get(job_state_keys.REORDERED_TIMERS))
        self._saving = new_lock()
        self._snoozes = itertools.count(self.state.snoozes + 1)
        self.child_results = stored.child_results
        #: The stored errors that the run has not reached yet, by step.
        self.errors: dict[str, deque[StepError]] = {}
        self._last_numbers: dict[str, int] = {}
        #: The steps with a discarded error, after which the job can take another branch, and
        #: how often each one has failed an attempt since the last redrive.
        self.reopened: dict[str, int] = {}
        self._add_stored_errors(stored.errors)
        self._length = self._stored_length = sum(
            map(len, (self.results, self.sleeps, self.waits, stored.errors))
        )
        self.replay = Replay(stored, self.errors, self.turns)
        #: How many steps, gathers, waits for signals and cancellations the run has reached.
        self.action_count = 0
        #: How many waits, reopened steps and steps with a backoff the run has reached.
        self.wait_count = 0
        #: The failures that the run has met.
        self.failures: list[Failure] = []
        #: How many of them precede the job's cancellation. None means all so far.
        self._before_cancellation = 0 if self.state.cleanup in {None, "requested"} else None
        #: The failures of steps that are not stored yet, and those that have just become final.
        self.unsaved: list[Failure] = []
        self._newly_handled: list[Failure] = []
        #: The failures of steps since the last wait that still have their exception.
        self._recent: list[tuple[Failure, object]] = []
        self.callers = Callers()
        self.receipts = Receipts(self.callers)
        self.resumed = ResumedCallers(self.callers)
        self.code = CodeRecord(self.state.code, function, has_entries=stored.has_entries)
        self._has_entries, self._used = stored.has_entries, used
        #: The steps that have failed and the waits that were cancelled, whose names are free.
        self.left: set[str] = set()
        #: The steps whose function this run has called, and that have no result.
        self.unfinished: set[str] = set()
        #: The keys of the answers of `patched` that this run has asked for or deleted.
        self._patches: dict[str, Literal["asked", "deleted"]] = {}

    def _add_stored_errors(self, errors: list[StepError]) -> None:
        for error in errors:
            replayed = self.errors.setdefault(error.name, deque())
            if error.state == "discarded":
                self.reopened[error.name] = error.attempts
            else:
                replayed.append(error)
            self._last_numbers[error.name] = error.number

    @property
    def is_plain(self) -> bool:
        """Whether a stored outcome can be replayed without recording anything about its caller."""
        return self.code.is_current and not (self.is_concurrent or self.receipts.open)

    @property
    def has_unsaved_observations(self) -> bool:
        """Whether `save_observations` would need a request."""
        return bool(self.turns.unsaved or self.has_unsaved_notes or self._newly_handled)

    def has_entry(self, name: str) -> bool:
        """Return whether the run has loaded an outcome of a step or wait."""
        return name in self.results or name in self.errors or self.has_ended(name)

    def has_wait(self, name: str) -> bool:
        """Return whether a gather or a wait for signals is known to be stored."""
        return name in self.waits or name in self.other_waits

    def now_ms(self) -> int:
        """Return the host's time, which decides when a wait ends."""
        return self._delivery.backend.now_ms() + self._clock_offset

    def skip_to(self, time_ms: int) -> None:
        """Record that the run has waited until a time, even if the clock is virtual."""
        self._clock_offset += max(0, time_ms - self.now_ms())

    def is_cleanup_requested(self) -> bool:
        """Ask the host whether the next wait raises the job's cancellation."""
        delivery = self._delivery
        stored = call_store(delivery, delivery.backend.admin.job_journal, delivery.seq)
        return stored.state.cleanup == "requested"

    def next_number(self, name: str) -> int:
        """Return the number for a new error of a step."""
        self._last_numbers[name] = number = self._last_numbers.get(name, 0) + 1
        return number

    def count_snooze(self) -> int:
        """Return the job's new count of snoozes. Unlike an increment, it is safe to resend."""
        return next(self._snoozes)

    def note_entries(self, count: int = 1) -> None:
        """Count new entries, and warn if they make the journal long."""
        self._length += count
        if self._length - count < LONG_JOURNAL <= self._length:
            _log.warning(
                "job %s has stored %d steps and waits, which each resumption replays; if it "
                "keeps running, start it again with embedq.continue_as()",
                self._delivery.id,
                LONG_JOURNAL,
            )

    @property
    def has_grown(self) -> bool:
        """Whether the run has added an entry."""
        return self._length > self._stored_length

    def note_end(self, wait: WaitRecord) -> None:
        """Add a wait that has ended during the run."""
        if wait.state == "interrupted":
            self.interrupted.add(wait.name)
        else:
            self.waits[wait.name] = wait

    def has_ended(self, name: str) -> bool:
        """Return whether a wait has an outcome."""
        return name in self.sleeps or name in self.waits or name in self.interrupted

    # What the job has observed

    def attempt(self) -> int:
        """Return the attempt that the current section has seen before a wait, or the real one."""
        return self._attempts.setdefault(self.sections[-1], self._delivery.attempt)

    @property
    def has_unsaved_attempts(self) -> bool:
        """Whether the job has read its attempt in a section for which none is stored."""
        return self._attempts != self._saved_attempts

    def has_decoded(self, signal: str) -> bool:
        """Return whether a run of the job has received a valid value from `wait_for`."""
        return job_state_keys.decoded(signal) in self._attempts

    def save_decoded(self, signal: str) -> None:
        """Store that the value of a signal matches the type which the job expects."""
        if not self.has_decoded(signal):
            self._attempts[job_state_keys.decoded(signal)] = self._delivery.attempt
            self.save_observations(with_attempts=True)

    def warn(self, text: str, *, is_about_suspension: bool = False) -> None:
        """Log a warning, and have the job's status show it."""
        _log.warning("job %s: %s", self._delivery.id, text)
        self._note(job_state_keys.warning(text), int(is_about_suspension))
        for key in _keys_with_prefix(self._notes, job_state_keys.WARNING_PREFIX)[:-_WARNINGS_MAX]:
            self._notes.pop(key, None)

    def timers(self, key: Key) -> int:
        """Return how many timers expired before the job received an outcome in an earlier run."""
        if not self._notes:
            return 0
        return self._notes.get(job_state_keys.timers(*key), 0)

    def note_timers(self, key: Key, count: int) -> None:
        """Record how many timers have expired during a step or wait."""
        if count > self.timers(key):
            self._note(job_state_keys.timers(*key), count)

    def note_reordered_timers(self) -> None:
        """Record that no later run can repeat the order of this run's timers."""
        self._note(job_state_keys.REORDERED_TIMERS, 1)

    def accepts(self, problem: str) -> bool:
        """Return whether an operator lets this run and later ones follow another order."""
        key = job_state_keys.accepted(problem)
        if self.state.code.is_accepted and key not in self._notes:
            self._note(key, 1)
        return key in self._notes

    def _note(self, key: str, value: int) -> None:
        self._notes[key], self.has_unsaved_notes = value, True

    def save_observations(self, *, with_attempts: bool = False) -> None:
        """Store the new turns, notes and final errors. No step or child may start before that."""
        if self._newly_handled:
            self._save_handled()
        with_attempts = with_attempts and self.has_unsaved_attempts
        if not (with_attempts or self.turns.unsaved or self.has_unsaved_notes):
            return
        with self._saving:
            turns, notes = self.turns.unsaved[:], dict(self._notes)
            attempts = dict(self._attempts) if with_attempts else self._saved_attempts
            state = attempts | notes if with_attempts or self.has_unsaved_notes else None
            if turns or state is not None:
                save = self._delivery.backend.admin.job_save_observations
                write_fenced(self._delivery, save, turns, state)
            self._saved_attempts, self.has_unsaved_notes = attempts, False
            if notes != self._notes:  # another thread has added one
                self.has_unsaved_notes = True
            del self.turns.unsaved[: len(turns)]

    # Errors

    def note_failure(
        self, error: BaseException, kind: Literal["gather", "signal", "returned"], name: str
    ) -> None:
        """Record that a wait raises or returns `error`."""
        self.failures.append(Failure(error, kind, name, 0, *self._counts()))

    def _counts(self) -> tuple[int, int, int]:
        return self.action_count, self.wait_count, len(self.sections)

    def note_stored_error(
        self, error: BaseException, entry: StepError, step: RunningStep, *, is_replayed: bool
    ) -> Failure:
        """Record that the caller receives the error of a step, which has an entry."""
        kind: Literal["final", "caught"] = "final" if entry.state == "final" else "caught"
        failure = Failure(error, kind, step.name, entry.number, *self._counts(), is_replayed)
        failure.is_handled, failure.outer = entry.is_handled, step.outer
        failure.is_cancellation = not isinstance(error, Exception)
        self.failures.append(failure)
        if not failure.is_handled:
            self.receipts.add(failure)
        return failure

    def note_step_error(
        self, error: BaseException, number: int, step: RunningStep, turn: int | None
    ) -> None:
        """Record an error that is stored if the job reaches a wait, or continues after it."""
        elapsed_ms = to_ms(SystemClock.monotonic() - self._started)
        data, now = encode_error(error), self._delivery.backend.now_ms()
        name, attempts = step.name, self.reopened.get(step.name, 0) + 1
        entry = StepError(name, number, "caught", data, attempts, now, elapsed_ms, turn)
        entry = replace(entry, parent=step.parent)
        failure = self.note_stored_error(error, entry, step, is_replayed=False)
        failure.unsaved = entry
        self.unsaved.append(failure)
        self._forget_errors(error, step.thread)
        self._recent.append((failure, step.thread))

    def _forget_errors(self, latest: BaseException, thread: object) -> None:
        """Release the earlier exceptions of a thread, except those that it is still handling."""
        if self.is_concurrent:  # the tasks can raise any of theirs
            return
        handling = set(map(error_identity, related_errors(latest, context=True)))
        for entry in self._recent[:]:
            if entry[1] is thread and error_identity(entry[0].error) not in handling:
                entry[0].error = FORGOTTEN
                with suppress(ValueError):
                    self._recent.remove(entry)

    def note_handled(self, failures: list[Failure]) -> None:
        """Record that some failures of steps are final. `save_observations` stores that."""
        for each in failures:
            each.is_handled = True
        self._newly_handled += failures

    def _save_handled(self) -> None:
        with self._saving:
            failures = self._newly_handled[:]
            if stored := [(each.name, each.number) for each in failures if each.unsaved is None]:
                save = self._delivery.backend.admin.job_handle_step_errors
                write_fenced(self._delivery, save, stored)
            self._save_failures(failures)
            del self._newly_handled[: len(failures)]

    def _save_failures(self, failures: list[Failure]) -> None:
        """Store those of some failures that have no entry. The caller must hold `_saving`."""
        entries = [
            replace(entry, state="handled") if each.is_handled else entry
            for each in failures
            if (entry := each.unsaved) is not None
        ]
        self.save_errors(list(map(self.turns.with_latest_turn, entries)))
        for each in failures:
            each.unsaved = None
            with suppress(ValueError):
                self.unsaved.remove(each)
        self.note_entries(len(entries))

    def note_cancellation(self) -> None:
        """Record that a wait raises the job's cancellation, which makes earlier outcomes final."""
        self.action_count += 1
        self._before_cancellation = len(self.failures)

    def discard_nested_errors(self, step: RunningStep) -> None:
        """Forget the errors inside a step that has ended, because its own outcome is replayed."""
        if not step.has_nested:
            return
        self.receipts.discard_inside(step)
        for each in [each for each in self.unsaved if step in each.outer and not each.is_handled]:
            self.unsaved.remove(each)

    def save_caught_errors(self) -> None:
        """Store the errors of the steps since the last wait."""
        self._recent.clear()
        if self._newly_handled:
            self._save_handled()
        if self.unsaved:
            with self._saving:
                self._save_failures(self.unsaved[:])

    def save_errors(self, errors: list[StepError]) -> None:
        """Store errors of steps, in commits of a size that every host accepts."""
        save, part, size = self._delivery.backend.admin.job_save_step_errors, [], 0
        for count, each in enumerate(errors, 1):
            part.append(each)
            size += len(each.error)
            if size >= _BATCH_BYTES or len(part) == _BATCH_ERRORS or count == len(errors):
                write_fenced(self._delivery, save, part, code := self.code.unsaved())
                self.code.note_saved(code)
                part, size = [], 0

    @property
    def has_stored_failures(self) -> bool:
        """Whether the run has met a failure that a retry or a redrive could reopen."""
        return any(each.unsaved is None for each in self.failures)

    def causes(self, error: BaseException) -> list[Failure]:
        """Return the stored outcomes that have made the run end with `error`."""
        stored = [each for each in self.failures if each.unsaved is None]
        if found := among(stored, related_errors(error)):
            return found
        # The job's own exception follows from an outcome only if it has done nothing else since.
        handling = set(map(error_identity, related_errors(error, context=True)))
        return [
            each
            for each in stored
            if (not each.is_handled if each.number else each.actions == self.action_count)
            and (isinstance(error, Retry | Snooze) or not self._was_handled(each))
            and each.kind != "signal"
            and (each.kind == "returned" or error_identity(each.error) in handling)
        ]

    def reopenable(self, failures: list[Failure]) -> list[Failure]:
        """Return those of some failures that do not precede the job's cancellation."""
        final = set(self.failures[: self._before_cancellation])
        return [each for each in failures if each not in final]

    def has_diverged(self, failure: Failure, used: set[str]) -> bool:
        """Return whether a replayed error has ended the run, though an earlier run acted on it.

        `used` has the names of the steps and waits that this run has reached.
        """
        # A journal without digests can lack the record that an error was handled.
        may_be_handled = failure.is_handled or not self.state.code.python
        has_unreached = not used.issuperset((*self.results, *self.waits))
        has_acted = self.state.cleanup or (may_be_handled and has_unreached)
        may_be_renamed = hasattr(type(failure.error), UNDEFINED)
        return bool(has_acted) and (may_be_renamed or self._was_handled(failure))

    def _was_handled(self, failure: Failure) -> bool:
        """Return whether an earlier run got past an error to a step or wait, but not this one."""
        if failure.is_handled:
            return failure.is_replayed and failure.actions == self.action_count
        is_before_its_wait = failure.kind == "caught" and failure.waits == self.wait_count
        return failure.is_replayed and is_before_its_wait

    def has_later_effects(self, used: set[str]) -> bool:
        """Return whether the job has stored a step or gather that is not in `used` yet."""
        gathers = [name for name, wait in self.waits.items() if wait.kind == "gather"]
        return not used.issuperset((*self.results, *gathers))

    def save_cause(
        self, failures: list[Failure], retried: list[Failure], error: BaseException
    ) -> None:
        """Tell the host what a redrive and a retry must reopen, even if that is nothing."""
        failures = self.reopenable(failures)
        steps = [(each.name, each.number) for each in failures if each.number]
        waits = list({each.name: None for each in failures if not each.number})
        if retried:  # the retry continues from the section of the first of these steps
            kept = self.sections[: min(each.sections for each in retried) - 1]
            kept += _keys_with_prefix(self._attempts, job_state_keys.DECODED_PREFIX)
            self._attempts = {key: self._attempts[key] for key in kept if key in self._attempts}
            self.save_observations(with_attempts=True)
        repeated = [(each.name, each.number) for each in retried]
        is_raised = bool(among(failures, related_errors(error)))
        cause = Cause(self._delivery.attempt, waits, steps, repeated, is_raised)
        write_fenced(self._delivery, self._delivery.backend.admin.job_save_cause, cause)

    # Changes of the code

    @cached_property
    def unreached(self) -> Unreached:
        """The entries that the run has not reached. The first access asks the host."""
        delivery, used, left = self._delivery, self._used, self.left
        outline = call_store(delivery, delivery.backend.admin.job_outline, delivery.seq)
        reopened, skipped = [*self.reopened, *self.state.code.reopened], self.state.code.skipped
        return Unreached(outline, reopened, {*skipped}, lambda name: name in used or name in left)

    def save_unfinished(self, reopened: list[Failure]) -> None:
        """Store the names of the steps that a failing attempt has started and not finished."""
        if not (self._has_entries or self.has_grown or self._patches):
            return  # changed code has nothing to contradict
        unfinished: dict[str, str | bool] = dict.fromkeys(self.unfinished.copy(), False)
        predecessors = self.resumed.predecessors
        for each in self.failures:
            if each.name in unfinished and each.number:
                has_stopped = not (each.is_handled or each.is_cancellation)
                unfinished[each.name] = has_stopped and predecessors.get(each.name, True)
        code = self.code.unsaved() or StoredCode()
        final = [each.name for each in reopened if each.is_handled]
        if final or not unfinished.items() <= self.state.code.unfinished.items():
            code = replace(code, unfinished=unfinished, reopened=final)
            write_fenced(
                self._delivery, self._delivery.backend.admin.job_save_step_errors, [], code
            )

    def has_stopped_at(self, name: str) -> bool:
        """Return whether a step runs again, after which no run of its caller has continued."""
        code = self.state.code
        is_replayed = name in self.results or bool(self.errors.get(name))
        stop = code.unfinished.get(name, False)
        # Changed code that skips the preceding step can still reach it under another name.
        is_in_order = stop is True or stop in self._used or stop in self.left
        return is_in_order and not (is_replayed or name in code.reopened)

    def has_got_further(self, enclosing: Container[str]) -> bool:
        """Return whether an earlier run has continued beyond the caller's position."""
        if not self._has_entries:
            return False
        return self.turns.has_stored_outcomes or self.unreached.has_latest(enclosing)

    def adopt_code(self, enclosing: Container[str]) -> None:
        """Replace the stored digests with those of the loaded code."""
        with self._saving:
            if self.code.is_current:
                return
            stored, skipped = self.state.code, []
            if self.code.is_changed or stored.is_accepted:
                skipped = self.unreached.finished(enclosing)
                self._forget_patches()
            skipped += [name for name in stored.skipped if name not in self._used]
            save = self._delivery.backend.admin.job_replace_code
            write_fenced(self._delivery, save, replace(self.code.adopt(), skipped=skipped))

    def _forget_patches(self) -> None:
        """Delete the answers True for which other code, as after a rollback, has not asked."""
        for key in _keys_with_prefix(self._notes, job_state_keys.patch("")):
            if self._notes[key] and key not in self._patches:
                self._patches[key] = "deleted"
                del self._notes[key]
                self.has_unsaved_notes = True

    def patch(self, name: str) -> bool | None:
        """Return the answer that `patched` has given for a name, or None."""
        if self._patches.get(key := job_state_keys.patch(name)) == "deleted":
            self._note(key, 1)
        self._patches[key] = "asked"
        answer = self._notes.get(key)
        return None if answer is None else bool(answer)

    def note_patch(self, name: str, *, applies: bool) -> bool:
        """Record the answer of `patched`, unless another thread has. Return the recorded one."""
        answer = self._notes.setdefault(job_state_keys.patch(name), int(applies))
        self.has_unsaved_notes = True
        return bool(answer)


def _keys_with_prefix(records: dict[str, int], prefix: str) -> list[str]:
    # Iterate over a copy, because another thread of the job can add a key.
    return [key for key in records.copy() if key.startswith(prefix)]


def _split_notes(stored: dict[str, int]) -> tuple[dict[str, int], dict[str, int]]:
    """Return the stored attempts, and the *notes*: the numbers of timers, and the warnings."""
    prefixes = (job_state_keys.NOTE_PREFIX, job_state_keys.WARNING_PREFIX)
    attempts = {key: n for key, n in stored.items() if not key.startswith(prefixes)}
    notes = {key: n for key, n in stored.items() if key.startswith(job_state_keys.NOTE_PREFIX)}
    # The suspension that a warning is about has ended.
    warnings = {key: 0 for key in stored if key.startswith(job_state_keys.WARNING_PREFIX)}
    return attempts, notes | warnings
