"""What a run checks and records when its code starts a step or wait, or calls `patched`."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from types import FrameType
from typing import Final, NoReturn, Protocol

from embedq.errors import UsageError
from embedq.jobs.step_errors.substitutions import Substitutions
from embedq.jobs.workflows.callers import Caller
from embedq.jobs.workflows.concurrency import RunningStep, enclosing_steps, pauses_until
from embedq.jobs.workflows.journal import Journal
from embedq.support.humanize import pluralize

#: How long a thread waits for the other threads of its job to replay their finished steps.
OTHER_THREADS_S: Final = 2.0
_NAMES_SHOWN: Final = 3


class Run(Protocol):
    """The part of `Waits` that the checks of a start use."""

    running: set[RunningStep]
    origins: list[list[FrameType]]
    substitutions: Substitutions

    @property
    def journal(self) -> Journal:
        """The job's journal."""

    @property
    def job_id(self) -> str:
        """The id of the job."""

    def refuse(self, error: Exception) -> NoReturn:
        """Fail the job with `error`."""


def enclosing_names(run: Run) -> list[str]:
    """Return the names of the steps that contain the caller, the outermost first."""
    return [each.name for each in enclosing_steps(run.running)]


def _note_code(run: Run, caller: Caller) -> bool:
    """Record the code of a caller. Return whether all of it was stored."""
    code = run.journal.code
    while run.origins:
        with suppress(IndexError):  # another thread has taken it
            code.note(run.origins.pop())
    return code.note(caller.frames + caller.outer_frames)


def _lost_journal(name: str) -> UsageError:
    return UsageError(
        f"the job was imported from a file that has no journals, such as an export of 0.10.0, so "
        f"its step or wait {name!r} may have finished before and could repeat an effect",
        hint="to run all such jobs from their beginning, use `embedq jobs redrive --search "
        '"no journals" --accept-changes`; to continue them instead, export their original '
        "database with this release, and import the records that have a journal with "
        "--dedup-scope",
    )


def _check_former_names(run: Run, name: str) -> None:
    """Fail an imported job that has stored a step or wait under a name with its former id."""
    journal = run.journal
    if journal.state.code.is_accepted or journal.has_entry(name):
        return
    for former_id in journal.former_ids:
        former = name.replace(run.job_id, former_id)
        if former != name and (journal.has_entry(former) or journal.has_wait(former)):
            error = UsageError(
                f"the job was imported and has a new id, so its step or wait {former!r} is now "
                f"named {name!r} and could repeat an effect",
                hint="let this job use the former name and redrive it; to run the step or wait "
                "again, redrive the job with --accept-changes",
            )
            run.refuse(error)


class Start:
    """A step or wait that the caller starts. The caller's journal must be loaded."""

    def __init__(
        self, run: Run, name: str, enclosing: Collection[str], *, is_sleep: bool = False
    ) -> None:
        self._run, self._name, self._enclosing = run, name, enclosing
        journal = run.journal
        if journal.state.code.is_journal_lost:
            run.refuse(_lost_journal(name))
        if journal.former_ids:
            _check_former_names(run, name)
        caller = journal.callers.current()
        self._is_thread = caller.is_thread
        if not is_sleep:
            names = {name, *enclosing}
            journal.note_handled(journal.receipts.take(caller, names))
            journal.note_handled(journal.receipts.handed_over(caller, names))
        _note_code(run, caller)
        journal.code.note_name(name)
        journal.resumed.note_start(caller, name)
        self._is_resumed = False
        #: Set if the run can be in another branch because of a part of an error that it lacks.
        self._placeholder = None
        if not journal.state.code.is_accepted:
            self._placeholder = run.substitutions.placeholder
        may_differ = self._placeholder is not None or not journal.code.is_current
        if may_differ:
            self._is_resumed = journal.resumed.includes(caller, enclosing)
            if journal.has_stopped_at(name):
                journal.resumed.add(caller, name)
            elif self._is_resumed and name in journal.results:
                journal.resumed.discard(caller)
        #: Whether the caller must call `check`, because the run can differ from earlier ones.
        self.needs_check = may_differ and not journal.has_entry(name)

    def is_allowed(self) -> bool:
        """Return whether the step or wait cannot be a replacement for a finished one."""
        journal = self._run.journal
        is_suspect = journal.code.is_changed or self._placeholder is not None
        if not is_suspect or journal.unreached.is_known(self._name):
            return True
        if self._is_resumed or self._name in journal.state.code.unfinished:
            return True
        return not journal.unreached.finished(self._enclosing)

    def check(self, *, can_wait: bool = False) -> None:
        """Fail the job unless `is_allowed`. With `can_wait`, other threads get some time first."""
        journal = self._run.journal
        if can_wait or self._is_thread:
            for seconds in pauses_until(self.is_allowed, OTHER_THREADS_S):
                time.sleep(seconds)
        if not self.is_allowed():
            self._run.refuse(self._error())
        if journal.code.is_changed:
            is_caught_up = not journal.unreached.finished(self._enclosing)
            is_caught_up = is_caught_up and not journal.unreached.is_known(self._name)
        else:
            is_caught_up = not journal.has_got_further(self._enclosing)
        if is_caught_up:
            journal.adopt_code(self._enclosing)

    def _error(self) -> UsageError:
        names = self._run.journal.unreached.finished(self._enclosing)
        shown = ", ".join(map(repr, names[:_NAMES_SHOWN]))
        if others := len(names[_NAMES_SHOWN:]):
            shown += f" and {pluralize(others, 'other')}"
        if self._placeholder is not None and not self._run.journal.code.is_changed:
            step, path = self._placeholder
            return UsageError(
                f"the stored error of step {step!r} lacks {path}, and the job would start the new "
                f"step or wait {self._name!r} although it has not reached the finished {shown}",
                hint="read the value inside the step, and raise an exception that contains only "
                f"what the job needs; to run {self._name!r} anyway, redrive the job with "
                "--accept-changes",
            )
        return UsageError(
            f"the job's code has changed, and would start the new step or wait {self._name!r} "
            f"although it has not reached the finished {shown}, so it could repeat an effect",
            hint="restore the old names or put the change behind embedq.patched(), and redrive "
            f"the job; to run {self._name!r} anyway, redrive it with --accept-changes",
        )


def patch_applies(run: Run, name: str) -> bool:
    """Return the stored answer of `patched`, or decide it."""
    journal = run.journal
    if (answer := journal.patch(name)) is None:
        # If the same code had passed this point, it would have stored an answer.
        is_same_code = _note_code(run, journal.callers.current())
        is_same_code = is_same_code and not journal.code.has_other_entries
        is_new = is_same_code or not journal.has_got_further(enclosing_names(run))
        answer = journal.note_patch(name, applies=is_new)
    return answer
