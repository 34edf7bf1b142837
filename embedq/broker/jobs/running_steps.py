"""The workers' reports of their running steps, which the host keeps only in memory."""

from __future__ import annotations

import msgspec

from embedq.broker.core import Core
from embedq.storage.read.jobs import JOB_GROUP
from embedq.support.locks import new_lock

_lock = new_lock()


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
