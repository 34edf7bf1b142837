"""Actions on jobs, for `Jobs`, the command line and the dashboard.

An action on a selection returns the seqs that it changed, and skips the others.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from embedq.broker.backend import Backend
from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.jobs.signal_keys import SignalOutcome
from embedq.broker.jobs.suspension import check_signal
from embedq.envelope.ids import is_outbox_id
from embedq.errors import (
    InvalidName,
    InvalidOption,
    InvalidPayload,
    JobError,
    UnknownMessage,
    short_repr,
)
from embedq.jobs.handle import JobHandle, existing, job_seq
from embedq.jobs.inspection.outcomes import ActionOutcome
from embedq.jobs.interfaces import JobBroker
from embedq.names import check_key
from embedq.platform.shell import quote
from embedq.storage.read.jobs import FINAL_STATES, JOB_GROUP, PAGE_MAX, STATES, JobRecord

#: Redacts names of waits and steps, given the seq of their job.
Hide = Callable[[int, list[str]], list[str]]
_NAMES_SHOWN: Final = 50
_ACCEPTED_SIGNALS: Final = {
    SignalOutcome.RECEIVED: ActionOutcome.RECEIVED,
    SignalOutcome.KEPT: ActionOutcome.KEPT,
    SignalOutcome.LATE: ActionOutcome.LATE,
    SignalOutcome.KEPT_FOR_REDRIVE: ActionOutcome.KEPT_FOR_REDRIVE,
    SignalOutcome.REPLACED: ActionOutcome.REPLACED,
    SignalOutcome.REPEATED: ActionOutcome.DUPLICATE,
}


class _Job(NamedTuple):
    """A selected job. `seq` is the one that it has after its redrives."""

    seq: int
    queue: str
    parent: int | None


def checked_ids(job_ids: Iterable[str]) -> list[str]:
    """Return the argument as a list, or raise InvalidOption."""
    if isinstance(job_ids, str | bytes) or not isinstance(job_ids, Iterable):
        found = short_repr(job_ids)
    else:
        ids = list(job_ids)
        objects = [each for each in ids if hasattr(each, "id")]  # statuses or handles
        if not objects:
            return ids
        found = f"a list that contains {short_repr(objects[0])}"
    raise InvalidOption(
        f"ids must be a list of job ids, got {found}",
        hint="for example, [job.id for job in broker.jobs.list(state='retrying')]",
        argument="ids",
    )


def selected_jobs(backend: Backend, job_ids: Iterable[str]) -> dict[int, str]:
    """Return job ids by seq, without duplicates. Raises JobNotFound if one is not a job id."""
    outbox_job = backend.admin.outbox_job
    return {job_seq(backend.ids, each, outbox_job): each for each in checked_ids(job_ids)}


def can_run_now(job: JobRecord) -> bool:
    """Return whether a job is delayed or retrying, or is suspended with work left to do."""
    has_work = any(wait.is_backoff for wait in job.waits) or any(job.warnings.values())
    return job.state in {"delayed", "retrying"} or (job.state == "suspended" and has_work)


def run_now(backend: Backend, seqs: Sequence[int]) -> list[int]:
    """End the wait of delayed and retrying jobs, and the backoff of steps."""
    batches = (list(seqs[at : at + PAGE_MAX]) for at in range(0, len(seqs), PAGE_MAX))
    return [seq for batch in batches for seq in backend.admin.job_run_now(batch)]


def cancel(backend: Backend, seqs: Sequence[int], *, force: bool = False) -> list[int]:
    """Cancel waiting jobs, and with `force` also running ones."""
    cancelled = []
    for seq in sorted(seqs, reverse=True):  # cancelling a job can start the next one of its key
        record = backend.admin.job_get(seq)
        if record is not None and record.state not in FINAL_STATES:
            record = backend.admin.job_cancel(seq, force=bool(force))
            if record is not None and record.state == "cancelled":
                cancelled.append(seq)
    return cancelled[::-1]


def cancel_with_cleanup(backend: Backend, seqs: Sequence[int]) -> list[int]:
    """Ask unfinished jobs to compensate, and cancel those that have nothing to undo."""
    jobs = _find(backend, seqs, set(STATES) - FINAL_STATES)
    # Parents first, so that none of them handles the cancellation of a child instead of its own.
    accepted = []
    for seq in reversed(_children_first(jobs)):
        record = backend.admin.job_cancel(seq, cleanup=True)
        if record is not None and record.accepts_cleanup:
            accepted.append(seq)
    return sorted(accepted)


def cancel_one(
    backend: Backend, job_id: str, *, force: bool = False, cleanup: bool = False
) -> tuple[ActionOutcome, JobRecord]:
    """Cancel a job, and return what has happened and its new record. Raises JobNotFound."""
    seq = job_seq(backend.ids, job_id, backend.admin.outbox_job)
    record = existing(backend.admin.job_get(seq), job_id)
    if record.state == "cancelled":
        return ActionOutcome.ALREADY_CANCELLED, record
    record = existing(backend.admin.job_cancel(seq, force=force, cleanup=cleanup), job_id)
    if record.was_cancelled_while_running:
        outcome = ActionOutcome.CANCELLED_WHILE_RUNNING
    elif cleanup and record.cleanup == "finished":  # it has compensated since the request
        outcome = ActionOutcome.CLEANUP_STARTED
    elif record.state == "cancelled":
        outcome = ActionOutcome.CANCELLED
    elif record.state == "succeeded":
        outcome = ActionOutcome.HAS_SUCCEEDED
    elif record.state == "failed":
        outcome = ActionOutcome.HAS_FAILED
    elif not cleanup:
        outcome = ActionOutcome.WAS_RUNNING
    elif record.cleanup == "requested":
        outcome = ActionOutcome.CLEANUP_PENDING
    else:
        outcome = ActionOutcome.CLEANUP_STARTED
    return outcome, record


def run_one_now(backend: Backend, job_id: str) -> ActionOutcome:
    """Like `run_now`, for one job. Raises JobNotFound."""
    seq = job_seq(backend.ids, job_id, backend.admin.outbox_job)
    if backend.admin.job_run_now([seq]):
        return ActionOutcome.DUE
    state = existing(backend.admin.job_get(seq), job_id).state
    if state in FINAL_STATES:
        return ActionOutcome.HAS_FINISHED
    return ActionOutcome.IS_SUSPENDED if state == "suspended" else ActionOutcome.ALREADY_DUE


def redrive(
    backend: Backend,
    seqs: Sequence[int],
    *,
    by: str,
    reopen: Iterable[str] = (),
    accept_changes: bool = False,
    hide: Hide = lambda _seq, names: names,
    unchanged: dict[int, list[str]] | None = None,
    held: set[int] | None = None,
) -> list[int]:
    """Redrive failed jobs, oldest first, except those whose unique key another call holds.

    Args:
        backend: The host.
        seqs: The jobs. A child precedes its parent, so that it can reopen the parent's wait.
        by: Who requested the redrive.
        reopen: The steps and failed waits to repeat. Each must exist in at least one of the jobs.
        accept_changes: Whether the jobs continue although their code has changed.
        hide: Redacts the names in `unchanged` and in errors.
        unchanged: Receives the names that could be reopened in each job where nothing was.
        held: Receives the jobs whose unique key another call holds.
    """
    names = _checked_names(reopen)
    jobs = _find(backend, seqs, {"failed"})
    finished: tuple[str, ...] = ()
    if names and jobs:
        finished = _finished_steps(backend, [job.seq for job in jobs.values()], names, hide)
    redriven = []
    for seq in _children_first(jobs):
        job = jobs[seq]
        others = {} if unchanged is None else unreopened(backend, [job.seq], names)
        ids = (backend.ids.encode(job.seq),)
        letter = DeadLetterFilter(
            ids, group=JOB_GROUP, reopen=names, repeat=finished, accept_changes=accept_changes
        )
        with suppress(UnknownMessage):  # another process has redriven or purged it
            letter = msgspec.structs.replace(letter, report_skipped=True)
            new_seqs = backend.admin.redrive(job.queue, letter, by)
            if held is not None and any(new < 0 for new in new_seqs):
                held.add(seq)
            if any(new > 0 for new in new_seqs):
                redriven.append(seq)
                if unchanged is not None and others:
                    unchanged[seq] = hide(seq, others[job.seq])
    return sorted(redriven)


def unreopened(
    backend: Backend, seqs: list[int], reopen: Sequence[str] = ()
) -> dict[int, list[str]]:
    """Return the failed waits and steps of the jobs in which a redrive would reopen nothing."""
    return {
        seq: found.on_request
        for seq, found in backend.admin.job_reopenable(seqs).items()
        if found.on_request and not found.automatic
        if set(reopen).isdisjoint(found.on_request + found.finished)
    }


def format_names(names: Sequence[str]) -> str:
    """Return the names of waits and steps as a list for a message."""
    text = ", ".join(map(repr, names[:_NAMES_SHOWN]))
    return f"{text} and {len(names) - _NAMES_SHOWN:,} more" if names[_NAMES_SHOWN:] else text


def _find(backend: Backend, seqs: Sequence[int], states: Container[str]) -> dict[int, _Job]:
    """Return those of `seqs` that are jobs in one of the `states`."""
    return {
        seq: _Job(record.seq, record.queue, record.parent)
        for seq in seqs
        if (record := backend.admin.job_get(seq)) is not None and record.state in states
    }


def _children_first(jobs: dict[int, _Job]) -> list[int]:
    """Return the keys of `jobs` in ascending order, but with each child before its parent."""
    parents = {job.seq: job.parent for job in jobs.values()}

    def depth(seq: int | None) -> int:
        seen = set()
        while seq is not None and seq in parents and seq not in seen:
            seen.add(seq)
            seq = parents[seq]
        return len(seen)

    return sorted(jobs, key=lambda seq: (-depth(jobs[seq].seq), seq))


def _checked_names(reopen: object) -> tuple[str, ...]:
    if isinstance(reopen, str | bytes) or not isinstance(reopen, Iterable):
        raise InvalidOption(
            f"reopen must be a list of names of waits or steps, got {short_repr(reopen)}",
            hint='write reopen=["name"]',
            argument="reopen",
        )
    return tuple(dict.fromkeys(check_key(name, "step name") for name in reopen))


def _finished_steps(
    backend: Backend, seqs: list[int], names: Sequence[str], hide: Hide
) -> tuple[str, ...]:
    """Return the `names` that repeat finished steps. Raises InvalidOption for an unknown name.

    The name of a failure in one job must not repeat a step, such as a payment, in the others.
    """
    failed: dict[int, list[str]] = {}
    finished: dict[int, list[str]] = {}
    for at in range(0, len(seqs), PAGE_MAX):
        for seq, found in backend.admin.job_reopenable(seqs[at : at + PAGE_MAX]).items():
            failed[seq], finished[seq] = found.automatic + found.on_request, found.finished
    others = [name for name in names if not any(name in each for each in failed.values())]
    unknown = [name for name in others if not any(name in each for each in finished.values())]
    if not unknown:
        return tuple(others)
    failures, steps = _redacted(failed, hide), _redacted(finished, hide)
    shown = [*dict.fromkeys(failures + steps)]
    subject = "the job has" if len(seqs) == 1 else "the jobs have"
    raise InvalidOption(
        f"cannot reopen {format_names(unknown)}: {subject} no such step or failed wait; "
        + (f"expected one of {format_names(shown)}" if shown else "nothing can be reopened"),
        hint="no job was redriven; correct the name or omit it; a failed step that no other step "
        "or wait has followed runs again in every redrive",
        argument="reopen",
        valid=failures,
        finished=steps,
    )


def _redacted(names: dict[int, list[str]], hide: Hide) -> list[str]:
    return [*dict.fromkeys(name for seq, each in names.items() for name in hide(seq, each))]


def signal(
    backend: Backend,
    job_id: str,
    name: str,
    text: bytes,
    key: str | None = None,
    *,
    replace: bool = False,
    how_to_replace: str = "pass --replace",
) -> ActionOutcome:
    """Send JSON text as a signal, and return what has happened.

    Raises JobError if the job does not accept it. Its detail `reason` is the name of the
    `SignalOutcome` in lower case. `how_to_replace` names the caller's option in that error.
    """
    seq = job_seq(backend.ids, job_id, backend.admin.outbox_job)
    try:
        msgspec.json.decode(text)
        value = msgspec.json.format(text, indent=-1)
    except (ValueError, RecursionError) as error:
        raise InvalidPayload(
            f"the value of a signal must be JSON: {error}",
            hint=(
                """write true, 42 or {"by": "ann"}, and put a string in double quotes; """
                "in a shell, write " + " or ".join(map(quote, ['"yes"', '{"by": "ann"}']))
            ),
        ) from None
    check_signal(name, value, backend.limits)
    if name != name.strip():
        _check_padded_name(name, existing(backend.admin.job_get(seq), job_id))
    outcome = existing(backend.admin.job_signal(seq, name, value, key, replace=replace), job_id)
    if outcome in _ACCEPTED_SIGNALS:
        return _ACCEPTED_SIGNALS[outcome]
    state = existing(backend.admin.job_get(seq), job_id).state
    problem, hint = _refusal(outcome, name, state, how_to_replace)
    message = f"job {job_id} did not accept the signal {short_repr(name)}: {problem}"
    raise JobError(message, hint=hint, state=state, reason=outcome.name.lower())


def _check_padded_name(name: str, job: JobRecord) -> None:
    """Raise InvalidName for a name with surrounding whitespace, unless the job already uses it."""
    used = [each for wait in job.waits for each in wait.awaited_signals]
    if name not in used + [each.name for each in job.signals]:
        raise InvalidName(
            f"the signal name {short_repr(name)} starts or ends with whitespace, and the job is "
            "not waiting for that name",
            hint="remove the whitespace",
            what="signal name",
        )


def _refusal(
    outcome: SignalOutcome, name: str, state: str, how_to_replace: str
) -> tuple[str, str]:
    """Return why a signal was refused, and what to do."""
    one_value = "a job accepts one value for each name, until its wait has ended"
    reopen = f"to repeat the wait, redrive with --reopen {quote(name)} first"
    has_failed = state == "failed"
    return {
        SignalOutcome.JOB_ENDED: (
            f"its state is {state}",
            "only an unfinished or failed job accepts signals",
        ),
        SignalOutcome.NAME_USED: (
            "it has used this name for a step, a sleep, a gather or a first",
            "send the name that the job passes to wait_for(), or in the signals of first()",
        ),
        SignalOutcome.WAIT_ENDED: (
            "its wait has already ended without a signal",
            reopen if has_failed else one_value,
        ),
        SignalOutcome.OTHER_VALUE: (
            "it already has another value for this name",
            "the job has continued with that value, so it is final" if has_failed else one_value,
        ),
        SignalOutcome.VALUE_PRESENT: (
            "it already has the same value for this name from another event",
            "send a new event again after continue_as; to repeat a request, use the same key",
        ),
        SignalOutcome.NEEDS_REPLACE: (
            "it already has another value for this name, which its redrive will use",
            f"to correct the value of the failed job, {how_to_replace}",
        ),
        SignalOutcome.KEY_REUSED: (
            "it has received another value with this key",
            "only if this is a different event or a further correction, use a new key",
        ),
    }[outcome]


class JobActions:
    """Applies actions to job ids, for `Jobs`. Each method returns the ids that it changed."""

    def __init__(self, broker: JobBroker, handle: Callable[[str], JobHandle[Any]]) -> None:
        self._broker = broker
        self._handle = handle

    def run_now(self, ids: Iterable[str]) -> list[str]:
        """Make waiting jobs due."""
        backend = self._broker.backend
        selected, pending = self._select(ids)
        changed = [selected[seq] for seq in run_now(backend, [*selected])]
        return changed + [id for id in pending if self._handle(id).run_now()]

    def cancel(self, ids: Iterable[str], *, force: bool) -> list[str]:
        """Cancel unfinished jobs."""
        backend = self._broker.backend
        selected, pending = self._select(ids)
        changed = [selected[seq] for seq in cancel(backend, [*selected], force=force)]
        return changed + [id for id in pending if self._handle(id).cancel(force=force)]

    def redrive(
        self, ids: Iterable[str], *, reopen: Iterable[str], accept_changes: bool
    ) -> list[str]:
        """Redrive failed jobs."""
        backend = self._broker.backend
        selected, _ = self._select(ids)
        redriven = redrive(
            backend, [*selected], by="program", reopen=reopen, accept_changes=accept_changes
        )
        return [selected[seq] for seq in redriven]

    def _select(self, ids: Iterable[str]) -> tuple[dict[int, str], list[str]]:
        """Return the ids of stored jobs by seq, and the ids of calls that are in an outbox."""
        backend, outboxes, pending = self._broker.backend, self._broker.transactions.outboxes, {}
        ids = checked_ids(ids)
        if outboxes is not None:
            unknown = (id for id in filter(is_outbox_id, ids) if not backend.admin.outbox_job(id))
            pending = dict.fromkeys(filter(outboxes.pending_job, unknown))
            ids = [id for id in ids if not (is_outbox_id(id) and id in pending)]
        return selected_jobs(backend, ids), [*pending]
