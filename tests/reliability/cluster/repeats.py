"""Check that jobs repeat no work and see no error, unless their own machine was interrupted.

The death of a process permits another execution of its unfinished work. So does a freeze, or
the loss of its connection to the host, because the host cannot distinguish those from a death.
A clean stop, a change of host, an unavailable database and a held GIL permit nothing.

Each interruption may cost a queue at most `prefetch` * `concurrency` attempts. Every repetition
uses an attempt, so that also limits the repetitions.
"""

from collections import defaultdict
from typing import NamedTuple


class Interruption(NamedTuple):
    """A period in which the processes of a machine were dead, frozen or unable to reach a host."""

    machine: str
    start: float
    end: float
    died: bool


def _was_interrupted(entry, until, interruptions):
    """Return whether the run that wrote `entry` was interrupted before the time `until`."""
    return any(
        each.machine == entry.machine and entry.started <= each.end and each.start <= until
        for each in interruptions
    )


def _unexplained(executions, kept, interruptions):
    """Yield each execution other than `kept` that was not interrupted before the next one."""
    for entry, following in zip(executions, [*executions[1:], executions[-1]], strict=True):
        if entry is not kept and not _was_interrupted(entry, following.at, interruptions):
            yield entry


def _group(entries, event):
    groups = defaultdict(list)
    for each in sorted(entries):
        if each.event == event:
            groups[each.kind, each.tag].append(each)
    return groups


def exceeded_bounds(fault, lost, bounds, interruptions):
    """Yield each queue that has lost more attempts in a fault than its interruptions permit."""
    for queue, count in sorted(lost.items()):
        if count > (limit := bounds[queue] * interruptions):
            yield f"bound exceeded: {fault} cost {queue} {count} attempts, but may cost {limit}"


def problems(entries, interruptions):
    """Yield each repeated step, repeated job and error in a job that no interruption explains."""
    survived = [each for each in interruptions if not each.died]
    returns = _group(entries, "returned")
    for key, effects in _group(entries, "effect").items():
        results = {each.detail for each in returns[key]}
        if len(results) > 1:
            yield f"step returned different results: {returns[key]}"
        kept = next((each for each in effects if each.detail in results), effects[-1])
        # Only a process that has outlived its lease can start a step that has already returned.
        late = [each for each in effects if returns[key] and each.at > returns[key][0].at]
        if any(_unexplained(effects, kept, interruptions)) or not all(
            _was_interrupted(each, each.at, survived) for each in late
        ):
            yield f"step was repeated: {effects}"

    for runs in _group(entries, "ran").values():
        # The last run has stored the result, unless it has outlived its lease.
        last = runs[-1]
        is_late = _was_interrupted(last, last.at, survived)
        if len(list(_unexplained(runs, last, interruptions))) > is_late:
            yield f"finished job was repeated: {runs}"

    for each in entries:
        if each.event == "raised":
            has_lost_lease = each.detail.startswith(("StaleLease:", "CancelledError:"))
            if not (has_lost_lease and _was_interrupted(each, each.at, survived)):
                yield f"job saw an error: {each}"
