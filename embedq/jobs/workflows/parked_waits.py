"""The waits that the tasks of an async job are parked in, and how a running job polls them."""

from __future__ import annotations

from asyncio import AbstractEventLoop, Future, Task
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from embedq.broker.jobs.suspension import EndedWaits, Opening
from embedq.errors import UsageError
from embedq.jobs.workflows.concurrency import RunningStep
from embedq.jobs.workflows.run_end import open_waits
from embedq.jobs.workflows.waits import JobSuspended, Waits

#: While steps are running, the pauses between requests for the waits that have ended.
_FIRST_POLL_S: Final = 0.01
LONGEST_POLL_S: Final = 0.25


@dataclass(eq=False, slots=True)
class Parked:
    """A task in a wait or a backoff. `outer` are the steps that contain it."""

    opening: Opening
    future: Future[None]
    task: Task[Any]
    outer: tuple[RunningStep, ...]
    #: Whether the host has the wait as it is now.
    is_open: bool = False
    #: The time of the event loop at which a backoff ends.
    due: float | None = None
    is_interrupted: bool = False

    def to_open(self, waits: Waits) -> Opening:
        """Return the request for the host, which says whether the outcome takes a turn."""
        turn = 0 if waits.journal.is_concurrent and not self.outer else None
        return replace(self.opening, request=replace(self.opening.request, turn=turn))


def check_new_waits(waits: Waits, parked: list[Parked]) -> None:
    """Count the waits that the journal lacks, and refuse a gather whose name keeps changing."""
    for request in (each.opening.request for each in parked if not each.is_open):
        if request.name not in waits.journal.other_waits:
            if error := waits.changing_name(request):
                waits.refuse(error)
            waits.journal.note_entries(request.kind != "backoff")


@dataclass(eq=False, repr=False)
class WaitPoller:
    """Opens parked waits without a suspension, and asks the host which of them have ended.

    `on_response` receives None if the request has failed.
    """

    _waits: Waits
    _loop: AbstractEventLoop
    _on_response: Callable[[EndedWaits | None], None]
    is_busy: bool = False
    #: The time of the event loop before which no request starts.
    next_at: float = 0.0
    _pause_s: float = _FIRST_POLL_S

    def reset(self) -> None:
        """Allow the next request at once, because there is a new wait."""
        self.next_at, self._pause_s = 0.0, _FIRST_POLL_S

    def start(self, parked: list[Parked]) -> None:
        """Start a request in a thread."""
        waits, new = self._waits, [each for each in parked if not each.is_open]
        check_new_waits(waits, new)
        openings, abandoned = [each.to_open(waits) for each in new], sorted(waits.abandoned)
        nested = [each.opening.request.name for each in parked if each.outer]
        for each in new:
            each.is_open = True
            waits.journal.awaited.add(each.opening.request.name)

        def request() -> EndedWaits:
            if openings:
                waits.journal.save_caught_errors()
                waits.journal.save_observations()
                open_waits(waits, openings, abandoned, suspends=False)
            return waits.delivery.backend.admin.job_ended_waits(waits.delivery.seq, nested)

        self.is_busy, self.next_at = True, self._loop.time() + self._pause_s
        self._pause_s = min(2 * self._pause_s, LONGEST_POLL_S)
        response = self._loop.run_in_executor(None, copy_context().run, request)
        response.add_done_callback(partial(self._finish, new))

    def _finish(self, opened: list[Parked], response: Future[EndedWaits]) -> None:
        self.is_busy = False
        error = response.exception()
        for each in opened:
            if error is None:
                each.opening = Opening(each.opening.request)  # the host has the children
            else:  # the next request or the suspension opens it
                each.is_open = False
        if type(error) is UsageError:
            with suppress(JobSuspended):
                self._waits.refuse(error)
        self._on_response(response.result() if error is None else None)
