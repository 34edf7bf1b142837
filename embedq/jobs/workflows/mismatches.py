"""Detect a wait that is not the one which an earlier run of the job has stored."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from embedq.broker.jobs.suspension import WaitRequest
from embedq.errors import UsageError
from embedq.storage.read.workflows import WaitRecord

_RENAME_HINT: Final = "rename the step, then redrive the job with --accept-changes"
_OTHER_CALLS_HINT: Final = (
    "compute the arguments in embedq.step, and build the calls from its result; to repair "
    "this job, restore its calls and redrive it, or rename the step, which runs all of them, and "
    "redrive it with --accept-changes"
)


def has_calls(digest: str) -> bool:
    """Return whether a stored wait has calls. It then differs from a wait that has none."""
    return bool(digest)


def mismatch(
    request: WaitRequest, wait: WaitRecord, differs: Callable[[str], bool]
) -> UsageError | None:
    """Return an error if the stored wait is not the one that the job has reached.

    `differs` returns whether a stored digest belongs to other calls.
    """
    if (now := _describe(request)) != (before := _describe(wait)):
        is_same_kind = (wait.kind, wait.signals is None) == (request.kind, request.signals is None)
        return UsageError(
            f"step {request.name!r} is {now}, but it was {before} in an earlier run of this job",
            hint=_OTHER_CALLS_HINT if is_same_kind else _RENAME_HINT,
        )
    if wait.digest != request.digest and differs(wait.digest):
        return UsageError(
            f"{function_name(request)} {request.name!r} has calls with other arguments or in "
            "another order than in an earlier run of this job, so the stored results do not "
            "belong to them",
            hint=_OTHER_CALLS_HINT,
        )
    if request.signals is not None and wait.signal not in {None, *request.signals}:
        return UsageError(
            f"the signal {wait.signal!r} was the first to arrive in first({request.name!r}) in an "
            "earlier run of this job, but is no longer among its signals",
            hint=f"restore the signal and redrive the job, or {_RENAME_HINT}",
        )
    return None


def reordered_list(wait: WaitRecord) -> UsageError:
    """Return the error for calls that differ only in the order of the items in an argument."""
    return UsageError(
        f"{function_name(wait)} {wait.name!r} has an argument whose items are in another order "
        "than in an earlier run of this job, so the stored results may not match them",
        hint="sort the list, or compute it in embedq.step; to repair this job, restore the order "
        "and redrive it, or redrive it with --accept-changes if the order does not matter",
    )


def changing_name(
    request: WaitRequest, stored: Iterable[WaitRecord], is_unreached: Callable[[str], bool]
) -> UsageError | None:
    """Return an error if an earlier run has enqueued a new gather's calls by another name."""
    if not request.total:
        return None
    for wait in stored:
        is_at_position = (wait.kind, wait.position) == ("gather", request.position)
        if is_at_position and wait.digest == request.digest and is_unreached(wait.name):
            return UsageError(
                f"{function_name(request)} {request.name!r} was named {wait.name!r} in an earlier "
                "run of this job, so it would enqueue the same children again",
                hint="use the same name in every run, or compute the name in embedq.step; to run "
                "the children again, redrive the job with --accept-changes",
            )
    return None


def function_name(wait: WaitRequest | WaitRecord) -> str:
    """Return "gather" or "first" for a wait that can have children."""
    return "gather" if wait.signals is None else "first"


def _describe(wait: WaitRequest | WaitRecord) -> str:
    if wait.kind == "gather":
        return f"a {function_name(wait)} of {wait.total} call{'' if wait.total == 1 else 's'}"
    return "a sleep" if wait.kind == "sleep" else "a wait for a signal"
