"""The commands `embedq jobs run-now`, `cancel`, `redrive` and `signal`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from itertools import islice
from typing import Any, Final

import click

from embedq.access.records import FINAL_STATES, STATES, JobFilter, JobRecord
from embedq.broker.backend import Backend
from embedq.cli import database, output
from embedq.cli.formatting import pluralize
from embedq.cli.job_filters import (
    explain_no_match,
    filter_options,
    full_id,
    job_filter,
    state_option,
    with_full_parent,
)
from embedq.cli.options import GlobalOptions, with_global_options
from embedq.errors import InvalidOption, JobError, LimitExceeded, UniqueKeyHeld
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.inspection import actions
from embedq.jobs.inspection.outcomes import ActionOutcome
from embedq.jobs.inspection.search import JobSearch
from embedq.limits import LIMITS
from embedq.support.textfile import decode_text

#: The jobs whose failed waits and steps a redrive prints.
_NOTED_JOBS: Final = 10
_ids_argument = click.argument("job_ids", metavar="[ID]...", nargs=-1)


@click.command("run-now")
@_ids_argument
@state_option
@filter_options
@with_global_options
def run_now(common: GlobalOptions, /, job_ids: tuple[str, ...], **filters: Any) -> None:  # noqa: ANN401
    """End the wait of delayed and retrying jobs, given by id or by filter.

    This includes suspended jobs that wait for the retry of a step. The jobs still wait for a
    worker, for their limits and for their ordering keys.
    """
    expected = (
        "only delayed jobs and the retries of jobs and steps can be run now; use `embedq jobs "
        "redrive` for failed jobs, and `embedq jobs show ID` to see why a job is waiting"
    )
    states = ("delayed", "retrying", "suspended")
    selected = _select(common, job_ids, filters, states, expected, accepts=actions.can_run_now)
    _apply(common, selected, actions.run_now, "due now", expected if job_ids else None)


@click.command()
@_ids_argument
@state_option
@filter_options
@click.option(
    "--reopen",
    metavar="NAME",
    multiple=True,
    help="Repeat this finished step, or this failed wait or step even if the job has handled the "
    "failure. Later steps, such as a refund, are neither undone nor repeated. Repeatable.",
)
@click.option(
    "--accept-changes",
    is_flag=True,
    help="Let changed code start new steps although it has not reached finished ones. A renamed "
    "step then runs again.",
)
@with_global_options
def redrive(
    common: GlobalOptions,
    /,
    job_ids: tuple[str, ...],
    reopen: tuple[str, ...],
    *,
    accept_changes: bool,
    **filters: Any,  # noqa: ANN401
) -> None:
    """Enqueue failed jobs again, given by id or by filter. Their finished steps are kept."""
    expected = "only a failed job can be redriven; use `embedq jobs run-now` to end a delay"
    selected = _select(common, job_ids, filters, ("failed",), expected)
    unchanged: dict[int, list[str]] = {}

    def action(backend: Backend, seqs: Sequence[int]) -> list[int]:
        redactor = cache(lambda: database.redactor(common, backend.admin, strict=True))

        def hide(seq: int, names: list[str]) -> list[str]:
            job = backend.admin.job_get(seq)
            return [*map(redactor().for_body(job.body if job else None).text, names)]

        return actions.redrive(
            backend,
            seqs,
            by="command line",
            reopen=reopen,
            accept_changes=accept_changes,
            hide=hide,
            unchanged=unchanged,
        )

    _apply(common, selected, action, "redriven", expected if job_ids else None, unchanged)


@click.command()
@_ids_argument
@state_option
@filter_options
@click.option("--force", is_flag=True, help="Also cancel a running job and discard its result.")
@click.option(
    "--cleanup",
    is_flag=True,
    help="Let a job that has started compensate: its current or next wait raises JobCancelled.",
)
@click.option("--yes", is_flag=True, help="Do not ask before cancelling by filter.")
@with_global_options
def cancel(
    common: GlobalOptions,
    /,
    job_ids: tuple[str, ...],
    *,
    force: bool,
    cleanup: bool,
    yes: bool,
    **filters: Any,  # noqa: ANN401
) -> None:
    """Cancel jobs that have not finished, given by id or by filter."""
    if force and cleanup:
        raise click.UsageError(
            "--force and --cleanup cannot be used together; pass only --cleanup, which also "
            "accepts a running job"
        )
    skipped = FINAL_STATES if force or cleanup else {*FINAL_STATES, "running"}
    states = [each for each in STATES if each not in skipped]
    expected = "a finished job cannot be cancelled, and a running one needs --force or --cleanup"
    selected = _select(common, job_ids, filters, states, expected)
    if len(job_ids) == 1:
        _cancel_one(common, selected[0], force=force, cleanup=cleanup)
        return
    if selected and not job_ids:
        output.confirm(f"Cancel {pluralize(len(selected), 'job')}?", yes=yes)
    action = actions.cancel_with_cleanup if cleanup else partial(actions.cancel, force=force)
    outcome = "cancelled with cleanup" if cleanup else "cancelled"
    _apply(common, selected, action, outcome, expected if job_ids else None)


@click.command(context_settings={"ignore_unknown_options": True})  # a value can be negative
@click.argument("job_id", metavar="ID")
@click.argument("name")
@click.argument("value", default="null")
@click.option("--replace", is_flag=True, help="Correct the value that a failed job has.")
@with_global_options
def signal(common: GlobalOptions, job_id: str, name: str, value: str, *, replace: bool) -> None:
    r"""Send the signal NAME to a job. It is kept if the job is not waiting for it yet.

    VALUE is a JSON value, such as true or "{\"by\": \"ann\"}", or "-" to read it from standard
    input. The default is null.
    """
    if name.startswith("--") or value.startswith("--"):
        raise click.NoSuchOption(name if name.startswith("--") else value)
    text = _read_signal() if value == "-" else os.fsencode(value)
    job_id = full_id(common, job_id)
    with database.open_backend(common) as backend:
        before = backend.admin.job_get(job_seq(backend.ids, job_id, backend.admin.outbox_job))
        outcome = actions.signal(backend, job_id, name, text, replace=replace)
    awaited = [each for wait in before.waits for each in wait.awaited_signals] if before else []
    if awaited and outcome is ActionOutcome.KEPT:
        output.note(
            "the signal is kept, but the job is waiting for one with another name; "
            f"see `embedq jobs show {job_id}`",
            as_json=common.json,
        )
    result = {"id": job_id, "signal": name, "outcome": outcome.name.lower()}
    summary = f"job {job_id}, signal {name!r}: {outcome.value}"
    output.print_result(result, summary, as_json=common.json)


def _read_signal() -> bytes:
    text = b"" if sys.stdin is None else sys.stdin.buffer.read(LIMITS.signal_bytes + 2)
    if len(text) > LIMITS.signal_bytes + 1:  # a final newline does not count
        raise LimitExceeded(
            f"the value of the signal exceeds signal_bytes={LIMITS.signal_bytes}",
            hint="write the data to a file or a database and send its location",
            limit="signal_bytes",
        )
    return decode_text(text, "standard input").encode()


def _cancel_one(common: GlobalOptions, job_id: str, *, force: bool, cleanup: bool) -> None:
    with database.open_backend(common) as backend:
        outcome, record = actions.cancel_one(backend, job_id, force=force, cleanup=cleanup)
    state = record.state
    if outcome is ActionOutcome.WAS_RUNNING:
        hint = "pass --force or --cleanup to cancel a running job"
        raise JobError(f"cannot cancel job {job_id}: it is running", hint=hint, state=state)
    if outcome.is_refused_cancel:
        raise JobError(f"cannot cancel job {job_id}: its state is {state}", hint=None, state=state)
    text = f"job {job_id} is cancelled"
    if state != "cancelled":
        text = f"job {job_id} was asked to cancel with cleanup; its state is {state}"
    if not outcome.is_as_requested:
        output.note(outcome.value, as_json=common.json)
    output.print_result({"id": job_id, "state": state}, text, as_json=common.json)


def _select(
    common: GlobalOptions,
    job_ids: Sequence[str],
    filters: Mapping[str, Any],
    states: Sequence[str],
    expected: str,
    *,
    accepts: Callable[[JobRecord], bool] = lambda _: True,
) -> Sequence[str]:
    """Return the given ids, or those of the jobs in `states` that match the filters."""
    has_filter = any(value not in {None, False} for value in filters.values())
    if bool(job_ids) == has_filter:
        raise click.UsageError("pass either job ids or a filter such as --state or --search")
    if job_ids:
        return [full_id(common, each) for each in job_ids]
    if filters["state"] not in {None, *states}:
        message = f"--state must be one of {', '.join(states)}, got {filters['state']!r}"
        raise InvalidOption(message, hint=expected, argument="state")
    view, filters = database.open_reader(common), with_full_parent(common, filters)
    selection = job_filter(view, filters)
    if selection == JobFilter():  # an unset shell variable must not select all
        raise click.UsageError("--search needs at least one word")
    redactor = database.redactor(common, view)
    found = [
        view.ids.encode(record.seq)
        for state in states
        if filters["state"] in {None, state}
        for record in JobSearch(
            view.job_scan, view.ids, redactor, job_filter(view, {**filters, "state": state})
        )
        if accepts(record)
    ]
    if not found:  # a wider search is not suggested, because it could change other jobs
        explain_no_match(common, view, JobFilter(name=selection.name))
    return found


def _apply(
    common: GlobalOptions,
    job_ids: Sequence[str],
    action: Callable[[Backend, Sequence[int]], list[int]],
    outcome: str,
    expected: str | None,
    unchanged: Mapping[int, list[str]] | None = None,
) -> None:
    """Run an action and report it. With `expected`, a job that it skips is an error.

    A redrive fills `unchanged`; see `actions.redrive`.
    """
    with database.open_backend(common) as backend:
        selected = actions.selected_jobs(backend, job_ids)
        done = set(action(backend, [*selected]))
        changed = [job_id for seq, job_id in selected.items() if seq in done]
        skipped = [job_id for seq, job_id in selected.items() if seq not in done]
        summary = f"{pluralize(len(changed), 'job')} {outcome}"
        reopenable = {selected[seq]: names for seq, names in (unchanged or {}).items()}
        details = {"reopenable": reopenable} if reopenable else {}
        _note_reopenable(common, reopenable)
        if skipped and expected:
            first = backend.admin.job_get(next(seq for seq in selected if seq not in done))
            if not changed:
                existing(first, skipped[0])
            problem = "does not exist" if first is None else f"has the state {first.state}"
            if first and first.state == "failed" and unchanged is not None:
                problem, expected = "shares its unique key with another call", UniqueKeyHeld.hint
            message = f"{summary} and {len(skipped)} skipped: job {skipped[0]} {problem}"
            raise JobError(message, hint=expected, changed=changed, skipped=skipped, **details)
    text = f"{summary}, {len(skipped)} skipped" if skipped else summary
    result = {"changed": changed, "skipped": skipped, **details}
    output.print_result(result, text, as_json=common.json)


def _note_reopenable(common: GlobalOptions, reopenable: Mapping[str, list[str]]) -> None:
    lines = [
        f"job {job_id} was redriven, but nothing was reopened; its failed waits and steps are "
        f"{actions.format_names(names)}"
        for job_id, names in islice(reopenable.items(), _NOTED_JOBS)
    ]
    if (others := len(reopenable) - len(lines)) > 0:
        lines.append(f"the same applies to {pluralize(others, 'other job')}")
    if lines:
        lines.append(
            "if such a job fails again, redrive it with --reopen NAME, unless it has compensated "
            "for that failure, as with a refund"
        )
    for line in lines:
        output.note(line, as_json=common.json)
