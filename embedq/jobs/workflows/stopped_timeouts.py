"""Fails a job whose asyncio timeout would have cancelled a wait during a suspension.

A suspension stops the timeout, so it also opens a durable sleep that ends at the same time. The
sleep is named after the waits that the timeout limits, and the outcome after which it was set.
A run that finds the sleep ended, and the same waits still open within the same timeout, cannot
take the branch that the job's code asks for.
"""

from __future__ import annotations

from asyncio import Future, Task
from collections.abc import Iterable, Iterator
from typing import Any, Final
from zlib import crc32

import msgspec

from embedq.broker.jobs.suspension import Children, Opening, WaitRequest
from embedq.clock import to_ms
from embedq.jobs.workflows.job_tasks import Busy
from embedq.jobs.workflows.parked_waits import Parked
from embedq.jobs.workflows.turns import Key
from embedq.jobs.workflows.waits import Waits
from embedq.limits import LIMITS
from embedq.storage.read.workflows import TIMEOUT_SLEEP_PREFIX
from embedq.support import awaiting
from embedq.support.awaiting import Timer

#: How much of a wait's name is part of the name of the sleep.
_NAME_CHARS: Final = 40
#: A wait's own timeout starts at the suspension, a little later than one of asyncio.
_SAME_TIMEOUT_MS: Final = 10_000


class TimerOrigins:
    """Identifies a timer in every replay by the last outcome that the job had received before it.

    A timeout that is entered again or rescheduled after another outcome is a new timer.
    """

    def __init__(self) -> None:
        self._latest: Key | None = None
        #: The origins by the `id` of each handle. The entry keeps the handle from being freed.
        self._origins: dict[int, tuple[object, Key | None]] = {}

    def note_outcome(self, key: Key, timers: Iterable[Timer]) -> None:
        """Record that the job receives an outcome, and which timers it has set before."""
        self._origins = {
            id(handle): self._origins.get(id(handle), (handle, self._latest))
            for handle in map(awaiting.timer_handle, timers)
        }
        self._latest = key

    def origin(self, timer: Timer) -> Key | None:
        """Return the outcome that precedes a timer, or None if there is none with a turn."""
        entry = self._origins.get(id(awaiting.timer_handle(timer)))
        return self._latest if entry is None else entry[1]


def timeout_sleeps(
    waits: Waits, busy: Iterable[Busy], parked: list[Parked], origins: TimerOrigins
) -> list[Opening]:
    """Return the sleeps that a suspension opens, and abandon those of earlier timeouts.

    Raises:
        JobSuspended: A timeout has passed, so the job fails.
    """
    journal, seconds_left = waits.journal, dict[str, float]()
    by_task = {each.task: each.opening.request for each in parked}
    for each in busy:
        timeout = awaiting.cancelling_timeout(each.task) if each.has_timeout else None
        if timeout is None or not (limited := list(_limited_waits(each.task, by_task))):
            continue
        names = sorted(request.name for request in limited)
        digest = crc32(msgspec.json.encode([names, origins.origin(timeout)]))
        name = f"{TIMEOUT_SLEEP_PREFIX}{names[0][:_NAME_CHARS]} ({digest:08x})"
        seconds = awaiting.due(timeout) - each.task.get_loop().time()
        if name in journal.sleeps:
            waits.report_disorder(
                f"the asyncio timeout around the wait {names[0]!r} has passed, but cannot expire "
                "while the job is suspended",
                "for new jobs, use the wait's timeout= option, or race it against embedq.asleep",
                can_repair=False,
            )
        elif seconds <= LIMITS.delay_max_s and not _resumes_within(limited, seconds):
            seconds_left[name] = min(seconds, seconds_left.get(name, seconds))
    earlier = {name for name in journal.awaited if name.startswith(TIMEOUT_SLEEP_PREFIX)}
    waits.abandoned.update(earlier.difference(seconds_left))
    return [
        Opening(WaitRequest(name, "sleep", to_ms(max(seconds, 0))), Children())
        for name, seconds in seconds_left.items()
    ]


def _resumes_within(requests: list[WaitRequest], seconds: float) -> bool:
    """Return whether the duration of a wait ends it before the timeout, or expires with it."""
    limit_ms = to_ms(max(seconds, 0))
    return any(
        each.timeout_ms < limit_ms + (0 if each.kind == "sleep" else _SAME_TIMEOUT_MS)
        for each in requests
        if each.timeout_ms is not None
    )


def _limited_waits(
    task: Task[Any], requests: dict[Task[Any], WaitRequest]
) -> Iterator[WaitRequest]:
    """Yield the waits that a task awaits, unless `asyncio.shield` protects them."""
    remaining: list[Any] = [task]
    seen: set[Future[Any]] = set()
    while remaining:
        if (future := remaining.pop()) in seen or future.done():
            continue
        seen.add(future)
        if future in requests:
            yield requests[future]
        elif not awaiting.shielded(future):
            remaining += awaiting.awaited_futures(future) or ()
