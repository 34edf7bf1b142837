"""The workers' reports of their running steps, which the host keeps only in memory."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from embedq.broker.core import Core
from embedq.broker.state import Lease
from embedq.envelope.lifecycle import Outcome
from embedq.message import ErrorInfo
from embedq.storage.ops.timeline import SaveInterruptedSteps
from embedq.storage.read.jobs import JOB_GROUP
from embedq.support.locks import new_lock

_lock = new_lock()
_INTERRUPTIONS: Final = {
    Outcome.TIMED_OUT: ErrorInfo("timed_out", "the attempt timed out during the step"),
    Outcome.CRASHED: ErrorInfo("crashed", "the process died during the step"),
}


class StepReport(msgspec.Struct, frozen=True):
    """The running steps of the job with this lease, and for how many milliseconds each has run."""

    queue: str
    seq: int
    token: int
    steps: dict[str, int]


def report(engine: Core, reports: list[StepReport]) -> None:
    """Implement `Admin.job_report_steps`."""
    now = engine.now_ms()
    groups = {each.queue.name: each for each in engine.groups() if each.name == JOB_GROUP}
    with _lock:
        known = {seq: each for seq, each in engine.running_steps.items() if each[0].is_held}
        for each in reports:
            group = groups.get(each.queue)
            lease = None if group is None else group.leases.get(each.seq)
            if lease is not None and lease.counter == each.token:
                known[each.seq] = (lease, {name: now - ms for name, ms in each.steps.items()})
        engine.running_steps = known


def start_times(engine: Core, seq: int) -> dict[str, int]:
    """Return when each running step of a job started. A report ends with its lease."""
    lease, steps = engine.running_steps.get(seq, (None, {}))
    return steps if lease is not None and lease.is_held else {}


def interrupted(
    engine: Core, leases: Iterable[Lease], outcome: Outcome
) -> list[SaveInterruptedSteps]:
    """Return the operations that store the running steps of attempts that end with `outcome`.

    After a timeout or a crash, the worker may be unable to store them itself.
    """
    if (error := _INTERRUPTIONS.get(outcome)) is None:
        return []
    ops = []
    for lease in leases:
        reported, steps = engine.running_steps.get(lease.seq, (None, {}))
        if reported is lease and steps:
            now = engine.now_ms()
            ops.append(SaveInterruptedSteps(lease.seq, lease.attempt, steps, now, error))
    return ops
