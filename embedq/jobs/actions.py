"""Actions on jobs, for `Jobs`, the command line and the dashboard.

An action on a selection returns the seqs that it changed, and skips the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from embedq.broker.backend import Backend
from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.jobs.suspension import check_signal
from embedq.errors import InvalidOption, InvalidPayload, JobError, UnknownMessage, short_repr
from embedq.jobs.handle import existing, job_seq
from embedq.platform.shell import quote
from embedq.storage.read.jobs import FINAL_STATES, JOB_GROUP, PAGE_MAX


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


def run_now(backend: Backend, seqs: Sequence[int]) -> list[int]:
    """End the wait of delayed and retrying jobs."""
    batches = (list(seqs[at : at + PAGE_MAX]) for at in range(0, len(seqs), PAGE_MAX))
    return [seq for batch in batches for seq in backend.admin.job_run_now(batch)]


def cancel(backend: Backend, seqs: Sequence[int], *, force: bool = False) -> list[int]:
    """Cancel waiting jobs, and with `force` also running ones."""
    cancelled = []
    for seq in sorted(seqs, reverse=True):  # cancelling a job can start the next one of its key
        record = backend.admin.job_get(seq)
        if record is not None and record.state not in FINAL_STATES:
            record = backend.admin.job_cancel(seq, force=force)
            if record is not None and record.state == "cancelled":
                cancelled.append(seq)
    return cancelled[::-1]


def redrive(backend: Backend, seqs: Sequence[int], *, by: str) -> list[int]:
    """Redrive failed jobs, oldest first, except those whose unique key another call holds."""
    redriven = []
    for seq in sorted(seqs):
        record = backend.admin.job_get(seq)
        if record is not None and record.state == "failed":
            letter = DeadLetterFilter((backend.ids.encode(record.seq),), group=JOB_GROUP)
            with suppress(UnknownMessage):  # another process has redriven or purged it
                if backend.admin.redrive(record.queue, letter, by):
                    redriven.append(seq)
    return redriven


def signal(backend: Backend, job_id: str, name: str, text: bytes) -> None:
    """Send JSON text as a signal. Raises JobError if the job does not accept it."""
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
    if backend.admin.job_signal(seq, name, value):
        return
    state = existing(backend.admin.job_get(seq), job_id).state
    problem = "its wait has already ended, or it has another value or a step with this name"
    hint = "a job accepts one value for each name of a wait_for(), until the wait times out"
    if state in {"succeeded", "cancelled"}:
        problem, hint = f"its state is {state}", "only an unfinished or failed job accepts signals"
    message = f"job {job_id} did not accept the signal {short_repr(name)}: {problem}"
    raise JobError(message, hint=hint, state=state)
