"""The journal of a job as one run sees it: what it replays, and the errors that it meets."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from msgspec.structs import replace

from embedq.broker.delivery import Delivery
from embedq.broker.features import Feature
from embedq.broker.redaction import redact_json
from embedq.clock import SystemClock, to_ms
from embedq.decisions import Retry
from embedq.jobs.attempt import write_fenced
from embedq.jobs.concurrency import RunningStep, error_identity
from embedq.jobs.stored_errors import encode_error
from embedq.storage.read.journal import Cause, StepError, StoredJournal

_log = logging.getLogger("embedq.jobs")

#: A warning is logged when a journal reaches this number of entries.
LONG_JOURNAL: Final = 1_000


class Failure(NamedTuple):
    """An unsuccessful outcome that a run has met.

    `kind` is that of the wait, the state of a step's error, or "returned" for an error that a
    gather has returned. `actions` and `waits` are the journal's counters at that time.
    """

    error: BaseException
    kind: Literal["gather", "signal", "returned", "caught", "final"]
    name: str
    number: int
    actions: int
    waits: int
    #: For a replayed error: whether its class was found. It is None for any other.
    is_exact: bool | None


class Journal:
    """The stored outcomes of a job, which one request loads for the whole run."""

    def __init__(self, delivery: Delivery[Any], started: float) -> None:
        self._started = started
        self._delivery = delivery
        backend = delivery.backend
        self.is_supported = backend.supports(Feature.JOURNAL)
        if self.is_supported:
            stored = backend.admin.job_journal(delivery.seq)
        else:
            names = backend.admin.job_steps(delivery.seq)
            stored = StoredJournal(backend.now_ms(), steps=names, results=[b""] * len(names))
        self._clock_offset = stored.now - backend.now_ms()
        self.state = stored.state
        #: The result of each finished step. An empty one must be read from the host.
        self.results = dict(zip(stored.steps, stored.results, strict=True))
        self.sleeps = set(stored.sleeps)
        self.waits = {wait.name: wait for wait in stored.waits}
        #: The waits and the backoffs of steps that raise the job's cancellation.
        self.interrupted = {each.name for each in stored.errors if each.state == "interrupted"}
        self.interrupted.update(filter(None, [stored.interrupted]))
        self.child_results = stored.child_results
        #: The stored errors that the run has not reached yet, by step.
        self.errors: dict[str, deque[StepError]] = {}
        self._last_numbers: dict[str, int] = {}
        #: The steps with a discarded error, after which the job can take another branch.
        self.reopened: set[str] = set()
        for error in stored.errors:
            replayed = self.errors.setdefault(error.name, deque())
            if error.state == "discarded":
                self.reopened.add(error.name)
            else:
                replayed.append(error)
            self._last_numbers[error.name] = error.number
        self._length = len(self.results) + len(self.sleeps) + len(self.waits) + len(stored.errors)
        #: How many steps, gathers, waits for signals and cancellations the run has reached.
        self.action_count = 0
        #: How many waits, reopened steps and steps with a backoff the run has reached.
        self.wait_count = 0
        #: The errors of steps since the last wait, and the steps that contain them.
        self.unsaved: list[tuple[StepError, tuple[RunningStep, ...]]] = []
        #: The stored outcomes that the run has met.
        self.failures: list[Failure] = []
        #: How many of them precede the job's cancellation. None means all so far.
        self._before_cancellation = 0 if self.state.cleanup in {None, "requested"} else None
        # Only one unsaved exception is kept, because each refers to the variables of its frames.
        self._last_unsaved: Failure | None = None

    def now_ms(self) -> int:
        """Return the host's time, which decides when a wait ends."""
        return self._delivery.backend.now_ms() + self._clock_offset

    def skip_to(self, time_ms: int) -> None:
        """Record that the run has waited until a time, even if the clock is virtual."""
        self._clock_offset += max(0, time_ms - self.now_ms())

    def is_cleanup_requested(self) -> bool:
        """Ask the host whether the next wait raises the job's cancellation."""
        delivery = self._delivery
        return delivery.backend.admin.job_journal(delivery.seq).state.cleanup == "requested"

    def next_number(self, name: str) -> int:
        """Return the number for a new error of a step."""
        self._last_numbers[name] = number = self._last_numbers.get(name, 0) + 1
        return number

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

    # Errors

    def note_failure(
        self,
        error: BaseException,
        kind: Literal["gather", "signal", "returned", "caught", "final"],
        name: str,
        number: int = 0,
        *,
        is_exact: bool | None = None,
    ) -> None:
        """Record that a step or wait raises or returns `error`, which is stored."""
        counts = (self.action_count, self.wait_count)
        self.failures.append(Failure(error, kind, name, number, *counts, is_exact))

    def note_step_error(
        self, error: BaseException, name: str, number: int, step: RunningStep
    ) -> None:
        """Record an error that is stored if the job reaches a wait."""
        if self.is_supported:
            elapsed_ms = to_ms(SystemClock.monotonic() - self._started)
            data, now = encode_error(error), self._delivery.backend.now_ms()
            stored = StepError(name, number, "caught", data, 1, now, elapsed_ms)
            self.unsaved.append((stored, step.outer))
            counts = (self.action_count, self.wait_count)
            self._last_unsaved = Failure(error, "caught", name, number, *counts, None)

    def note_cancellation(self) -> None:
        """Record that a wait raises the job's cancellation, which makes earlier outcomes final."""
        self.action_count += 1
        self._before_cancellation = len(self.failures)

    def discard_nested_errors(self, step: RunningStep) -> None:
        """Forget the errors inside a step that has ended, because its own outcome is replayed."""
        for entry in [each for each in self.unsaved if step in each[1]] if step.has_nested else ():
            self.unsaved.remove(entry)

    def save_caught_errors(self) -> None:
        """Store the errors of the steps since the last wait."""
        unsaved, self.unsaved = self.unsaved, []
        last, self._last_unsaved = self._last_unsaved, None
        if unsaved:
            self.save_errors([error for error, _ in unsaved])
            self.note_entries(len(unsaved))
            self.failures += [last] if last else []

    def save_errors(self, errors: list[StepError]) -> None:
        """Store errors of steps, in commits of a size that every host accepts."""
        backend = self._delivery.backend
        if backend.local_engine is None:  # the host applies its own redaction
            errors = [replace(e, error=redact_json(e.error, backend.redact)) for e in errors]
        for start in range(0, len(errors), 100):
            part = errors[start : start + 100]
            write_fenced(self._delivery, backend.admin.job_save_step_errors, part)

    def causes(self, error: BaseException) -> list[Failure]:
        """Return the outcomes that have made the run end with `error`."""
        explicit = {error_identity(each) for each in related_errors(error)}
        if found := [each for each in self.failures if error_identity(each.error) in explicit]:
            return found
        # The job's own exception follows from an outcome only if it has done nothing else since.
        handling = {error_identity(each) for each in related_errors(error, context=True)}
        return [
            each
            for each in self.failures
            if each.actions == self.action_count
            and each.kind != "signal"
            and (each.kind == "returned" or error_identity(each.error) in handling)
        ]

    def has_diverged(self, failure: Failure, used: set[str]) -> bool:
        """Return whether a replayed error has ended the run, though an earlier run acted on it.

        `used` has the names of the steps and waits that this run has reached.
        """
        if failure.is_exact is None:
            return False
        has_acted = self.state.cleanup or not used.issuperset((*self.results, *self.waits))
        is_before_its_wait = failure.kind == "caught" and failure.waits == self.wait_count
        return bool(has_acted) and (is_before_its_wait or not failure.is_exact)

    def has_later_effects(self, used: set[str]) -> bool:
        """Return whether the job has stored a step or gather that is not in `used` yet."""
        gathers = [name for name, wait in self.waits.items() if wait.kind == "gather"]
        return not used.issuperset((*self.results, *gathers))

    def is_retried(self, failure: Failure, error: BaseException) -> bool:
        """Return whether the retry after `error` repeats a step whose error was stored.

        After a compensation, that happens only if the job asks for it.
        """
        has_only_slept = failure.actions == self.action_count
        return failure.kind == "caught" and (has_only_slept or isinstance(error, Retry))

    def save_cause(self, failures: list[Failure], error: BaseException) -> None:
        """Tell the host what a retry or a redrive must reopen, even if that is nothing."""
        final = {id(each) for each in self.failures[: self._before_cancellation]}
        failures = [each for each in failures if id(each) not in final]
        steps = [(each.name, each.number) for each in failures if each.number]
        retried = [(each.name, each.number) for each in failures if self.is_retried(each, error)]
        waits = list({each.name: None for each in failures if not each.number})
        cause = Cause(self._delivery.attempt, waits, steps, retried)
        write_fenced(self._delivery, self._delivery.backend.admin.job_save_cause, cause)


def related_errors(error: BaseException, *, context: bool = False) -> Iterator[BaseException]:
    """Yield an exception, its causes and its members, and with `context` those being handled."""
    seen: set[int] = set()
    remaining: list[BaseException | None] = [error]
    while remaining:
        if (each := remaining.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            remaining += (each.__cause__, each.__context__ if context else None)
            remaining += each.exceptions if isinstance(each, BaseExceptionGroup) else ()
