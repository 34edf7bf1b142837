"""The actions on a selection of jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final, NamedTuple

from msgspec.structs import replace
from starlette.exceptions import HTTPException
from starlette.responses import Response

from embedq.access.records import FINAL_STATES, PAGE_MAX, STATES, JobRecord
from embedq.broker.backend import Backend
from embedq.jobs.handle import job_seq
from embedq.jobs.inspection import actions
from embedq.jobs.inspection.search import JobSearch
from embedq.support.humanize import pluralize
from embedq.web.context import Context
from embedq.web.skipped import skipped_param
from embedq.web.unreopened import unreopened_param
from embedq.web.views.job_actions import CLEANUP_TEXT
from embedq.web.views.job_list import SEARCH_S, filter_params, job_filter, job_scan


class _Action(NamedTuple):
    apply: Callable[[Backend, Sequence[int]], list[int]]
    states: tuple[str, ...]
    question: str
    text: str
    button: str
    done: str
    #: Selects among the jobs in `states`.
    accepts: Callable[[JobRecord], bool] | None = None


_redrive = partial(actions.redrive, by="dashboard")
_ACTIONS: Final = {
    "/jobs/run": _Action(
        actions.run_now,
        ("delayed", "retrying", "suspended"),
        "Run {} now?",
        "Each job starts as soon as a worker, its limits and its ordering key allow. A suspended "
        "job is included only if it waits for the retry of a step.",
        "Run now",
        "jobs-due",
        actions.can_run_now,
    ),
    "/jobs/redrive": _Action(
        _redrive,
        ("failed",),
        "Redrive {}?",
        "Each job is enqueued again and keeps its finished steps.",
        "Redrive",
        "jobs-redriven",
    ),
    "/jobs/cancel": _Action(
        actions.cancel,
        tuple(state for state in STATES if state not in {*FINAL_STATES, "running"}),
        "Cancel {}?",
        "A cancelled job does not run. This cannot be undone.",
        "Cancel jobs",
        "jobs-cancelled",
    ),
    "/jobs/cleanup": _Action(
        actions.cancel_with_cleanup,
        tuple(state for state in STATES if state not in FINAL_STATES),
        "Cancel {} with cleanup?",
        CLEANUP_TEXT,
        "Cancel with cleanup",
        "jobs-cleanup",
    ),
}


def confirm(context: Context) -> Response:
    """Ask before an action on the selected jobs. It affects only those that are counted here."""
    action, reader = _ACTIONS[context.path], context.reader
    *others, last = action.states
    states = f"{', '.join(others)} or {last}" if others else last
    text = action.text
    if "all" in context.params:
        seqs, is_complete = _matching(context, action)
        if not is_complete:
            text += " More jobs may match: repeat the action, or use the embedq jobs command."
    else:
        selected = _decode(context, context.request.query_params.getlist("id"))
        seqs = [seq for seq, state in reader.job_states(selected) if state in action.states]
        if accepts := action.accepts:
            seqs = [job.seq for job in map(reader.job_get, seqs) if job and accepts(job)]
        if skipped := len(selected) - len(seqs):
            text += f" This skips {pluralize(skipped, 'selected job')}, as it applies only to "
            text += f"{states} jobs."
    question = action.question.format(pluralize(len(seqs), "job"))
    filters = filter_params(context)
    return context.render(
        "confirm.html",
        title=question if seqs else "No jobs to change",
        text=text if seqs else f"Select at least one {states} job.",
        button=action.button if seqs else None,
        destructive=action.apply in {actions.cancel, actions.cancel_with_cleanup},
        fields={**filters, "ids": " ".join(map(reader.ids.encode, seqs))},
        back=context.url("/jobs", **filters),
    )


def _matching(context: Context, action: _Action) -> tuple[list[int], bool]:
    """Return the jobs that match the filter and the action, and whether these are all of them."""
    selection, scan = job_filter(context), job_scan(context)
    seqs: list[int] = []
    is_complete = True
    for state in action.states:
        if selection.state in {None, state}:
            in_state = replace(selection, state=state)
            search = JobSearch(scan, context.reader.ids, context.redact, in_state)
            found = search.page(None, PAGE_MAX + 1, 4 * SEARCH_S)
            seqs += [record.seq for record in filter(action.accepts, found.records)]
            is_complete &= found.before is None
    return seqs[:PAGE_MAX], is_complete and len(seqs) <= PAGE_MAX


def _decode(context: Context, job_ids: list[str]) -> list[int]:
    if len(job_ids) > PAGE_MAX:
        problem = f"An action accepts at most {PAGE_MAX:,} jobs, got {len(job_ids):,}."
        raise HTTPException(HTTPStatus.BAD_REQUEST, problem)
    return list(dict.fromkeys(job_seq(context.reader.ids, each) for each in job_ids))


def apply(context: Context) -> Response:
    """Perform an action on the confirmed jobs, and return to the list."""
    action, seqs = _ACTIONS[context.path], _decode(context, context.text("ids").split())
    unchanged: dict[int, list[str]] = {}
    held: set[int] = set()
    run = action.apply
    if run is _redrive:
        run = partial(_redrive, unchanged=unchanged, held=held)
    with context.source.writable() as backend:
        # An id follows its job through redrives, but the confirmation counted only this run.
        same = [seq for seq in seqs if (job := backend.admin.job_get(seq)) and job.seq == seq]
        changed = run(backend, same)
        skipped = Counter(
            "held" if seq in held else _why_skipped(backend, seq)
            for seq in set(seqs).difference(changed)
        )
    return context.redirect(
        "/jobs",
        **filter_params(context),
        done=action.done,
        count=len(changed),
        skipped=skipped_param(skipped),
        unreopened=unreopened_param(unchanged),
    )


def _why_skipped(backend: Backend, seq: int) -> str:
    """Return the code for `skipped_param` of a job that an action has not changed."""
    job = backend.admin.job_get(seq)
    if job is None:
        return "missing"
    return job.state if job.seq == seq else "redriven"
