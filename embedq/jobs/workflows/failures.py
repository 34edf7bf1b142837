"""The unsuccessful outcomes that a run has met, and how an exception is related to them."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Literal

from embedq.decisions import Retry, Snooze
from embedq.jobs.step_errors.omitted import OmittedError
from embedq.jobs.workflows.concurrency import RunningStep, error_identity
from embedq.storage.read.journal import StepError

#: Replaces an exception that is no longer kept, because it refers to the variables of its frames.
FORGOTTEN: Final = BaseException()


@dataclass(eq=False, slots=True)
class Failure:
    """An unsuccessful outcome that a run has met.

    `kind` is that of the wait, "returned" for an error that a gather has returned, "final" for a
    step with a retry policy, and "caught" for another step. `number` is 0 for a wait. `actions`,
    `waits` and `sections` are the journal's counters at that time.
    """

    error: BaseException
    kind: Literal["gather", "signal", "returned", "caught", "final"]
    name: str
    number: int
    actions: int
    waits: int
    sections: int
    is_replayed: bool = False
    #: Whether the code that received the error of a step has started another step or wait.
    is_handled: bool = False
    #: Whether the job has cancelled the task of the step.
    is_cancellation: bool = False
    #: The entry of a step's error, until it is stored.
    unsaved: StepError | None = None
    #: The steps that contain the step.
    outer: tuple[RunningStep, ...] = ()


def related_errors(
    error: BaseException, *, context: bool = False, last: Container[int] = ()
) -> Iterator[BaseException]:
    """Yield an exception, its causes and its members, and with `context` those being handled.

    The search ends at an exception whose identity is in `last`.
    """
    seen: set[int] = set()
    remaining: list[BaseException | None] = [error]
    while remaining:
        each = remaining.pop()
        if each is not None and type(each) is not OmittedError and id(each) not in seen:
            seen.add(id(each))
            yield each
            if error_identity(each) not in last:
                remaining += (each.__cause__, each.__context__ if context else None)
                remaining += each.exceptions if isinstance(each, BaseExceptionGroup) else ()


def among(failures: Iterable[Failure], errors: Iterable[BaseException]) -> list[Failure]:
    """Return the failures that have one of the exceptions."""
    identities = set(map(error_identity, errors))
    return [each for each in failures if error_identity(each.error) in identities]


def nearest(
    failures: list[Failure], error: BaseException, *, context: bool = False
) -> list[Failure]:
    """Return the related failures, except those that `error` has only through another one."""
    last = {error_identity(each.error) for each in failures}
    return among(failures, related_errors(error, context=context, last=last))


def requested(failures: list[Failure], error: BaseException) -> list[Failure]:
    """Return the failures of steps that `error`, or a member of that group, asks to repeat."""
    if isinstance(error, BaseExceptionGroup):
        return [each for member in error.exceptions for each in requested(failures, member)]
    own = among(failures, [error])
    if not isinstance(error, Retry | Snooze):
        return []
    if any(each.is_handled or each.kind == "final" for each in own):
        return []
    handled = nearest([each for each in failures if each not in own], error, context=True)
    if own:  # the function of a step has raised it, and knows only of the steps inside that one
        names = {each.name for each in own}
        handled = [each for each in handled if any(step.name in names for step in each.outer)]
    names_to_reopen = error.reopen if isinstance(error, Retry) else ()
    named = [each for each in failures if each.name in names_to_reopen]
    return [each for each in (*handled, *named) if each.number]
