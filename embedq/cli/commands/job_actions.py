"""The commands `embedq jobs run-now`, `cancel`, `redrive` and `signal`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import click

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
from embedq.cli.options import GlobalOptions, global_options, pass_global_options
from embedq.errors import InvalidOption, JobError, LimitExceeded
from embedq.jobs import actions
from embedq.jobs.handle import existing, job_seq
from embedq.jobs.search import JobSearch
from embedq.limits import LIMITS
from embedq.storage.read.job_scan import JobFilter
from embedq.storage.read.jobs import FINAL_STATES, STATES

_ids_argument = click.argument("job_ids", metavar="[ID]...", nargs=-1)


@click.command("run-now")
@_ids_argument
@state_option
@filter_options
@global_options
@pass_global_options
def run_now(common: GlobalOptions, /, job_ids: tuple[str, ...], **filters: Any) -> None:  # noqa: ANN401
    """End the wait of delayed and retrying jobs, given by id or by filter.

    The jobs still wait for a worker, for their limits and for their ordering keys.
    """
    expected = (
        "only delayed and retrying jobs can be run now; use `embedq jobs redrive` for failed "
        "ones, and `embedq jobs show ID` to see why a job is waiting"
    )
    selected = _select(common, job_ids, filters, ("delayed", "retrying"), expected)
    _apply(common, selected, actions.run_now, "due now", expected if job_ids else None)


@click.command()
@_ids_argument
@state_option
@filter_options
@global_options
@pass_global_options
def redrive(common: GlobalOptions, /, job_ids: tuple[str, ...], **filters: Any) -> None:  # noqa: ANN401
    """Enqueue failed jobs again, given by id or by filter. Their finished steps are kept."""
    expected = (
        "a job can be redriven if it has failed and no other call holds its unique key; "
        "use `embedq jobs run-now` for delayed and retrying ones"
    )
    selected = _select(common, job_ids, filters, ("failed",), expected)
    action = partial(actions.redrive, by="command line")
    _apply(common, selected, action, "redriven", expected if job_ids else None)


@click.command()
@_ids_argument
@state_option
@filter_options
@click.option("--force", is_flag=True, help="Also cancel a running job and discard its result.")
@click.option("--yes", is_flag=True, help="Do not ask before cancelling by filter.")
@global_options
@pass_global_options
def cancel(
    common: GlobalOptions,
    /,
    job_ids: tuple[str, ...],
    *,
    force: bool,
    yes: bool,
    **filters: Any,  # noqa: ANN401
) -> None:
    """Cancel jobs that have not finished, given by id or by filter."""
    states = [each for each in STATES if each not in FINAL_STATES and (force or each != "running")]
    expected = "a finished job cannot be cancelled, and a running one needs --force"
    selected = _select(common, job_ids, filters, states, expected)
    if len(job_ids) == 1:
        _cancel_one(common, selected[0], force=force)
        return
    if selected and not job_ids:
        output.confirm(f"Cancel {pluralize(len(selected), 'job')}?", yes=yes)
    action = partial(actions.cancel, force=force)
    _apply(common, selected, action, "cancelled", expected if job_ids else None)


@click.command(context_settings={"ignore_unknown_options": True})  # a value can be negative
@click.argument("job_id", metavar="ID")
@click.argument("name")
@click.argument("value", default="null")
@global_options
@pass_global_options
def signal(common: GlobalOptions, job_id: str, name: str, value: str) -> None:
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
        actions.signal(backend, job_id, name, text)
    if before and before.wait and before.wait.kind == "signal" and before.wait.name != name:
        output.note(
            "the signal is kept, but the job is waiting for one with another name; "
            f"see `embedq jobs show {job_id}`",
            as_json=common.json,
        )
    if common.json:
        output.print_json({"id": job_id, "signal": name})
    else:
        output.echo(f"job {job_id} has received the signal {name!r}")


def _read_signal() -> bytes:
    text = b"" if sys.stdin is None else sys.stdin.buffer.read(LIMITS.signal_bytes + 2)
    if len(text) > LIMITS.signal_bytes + 1:  # a final newline does not count
        raise LimitExceeded(
            f"the value of the signal exceeds signal_bytes={LIMITS.signal_bytes}",
            hint="write the data to a file or a database and send its location",
            limit="signal_bytes",
        )
    return text


def _cancel_one(common: GlobalOptions, job_id: str, *, force: bool) -> None:
    with database.open_backend(common) as backend:
        record = backend.admin.job_cancel(
            job_seq(backend.ids, job_id, backend.admin.outbox_job), force=force
        )
    state = existing(record, job_id).state
    if state != "cancelled":
        hint = "pass --force to cancel a running job" if state == "running" else None
        raise JobError(f"cannot cancel job {job_id}: its state is {state}", hint=hint, state=state)
    if common.json:
        output.print_json({"id": job_id, "state": state})
    else:
        output.echo(f"job {job_id} is cancelled")


def _select(
    common: GlobalOptions,
    job_ids: Sequence[str],
    filters: Mapping[str, Any],
    states: Sequence[str],
    expected: str,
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
) -> None:
    """Run an action and report it. With `expected`, a job that it skips is an error."""
    with database.open_backend(common) as backend:
        selected = actions.selected_jobs(backend, job_ids)
        done = set(action(backend, [*selected]))
        changed = [job_id for seq, job_id in selected.items() if seq in done]
        skipped = [job_id for seq, job_id in selected.items() if seq not in done]
        summary = f"{pluralize(len(changed), 'job')} {outcome}"
        if skipped and expected:
            first = backend.admin.job_get(next(seq for seq in selected if seq not in done))
            if not changed:
                existing(first, skipped[0])
            problem = "does not exist" if first is None else f"has the state {first.state}"
            message = f"{summary} and {len(skipped)} skipped: job {skipped[0]} {problem}"
            raise JobError(message, hint=expected, changed=changed, skipped=skipped)
    if common.json:
        output.print_json({"changed": changed, "skipped": skipped})
    else:
        output.echo(f"{summary}, {len(skipped)} skipped" if skipped else summary)
