"""What must be true of a finished workflow, whatever the timing of its jobs was."""

from collections import defaultdict
from itertools import pairwise, zip_longest
from pprint import pformat


class Violation(AssertionError):
    """A workflow has broken the invariants with the names in `invariants`."""

    def __init__(self, invariants, message):
        super().__init__(message)
        self.invariants = invariants


def replays_are_equal(program, _job, events, _status):
    """Each run receives the outcomes of the previous run first, in the same order."""
    if not program.is_ordered:
        return
    runs = {each.run: [] for each in events if each.kind == "start"}
    for each in events:
        if each.kind == "seen":
            runs[each.run].append((each.name, each.value))
    for number, (earlier, later) in enumerate(pairwise(runs.values()), 2):
        for expected, actual in zip_longest(earlier, later[: len(earlier)]):
            if expected != actual:
                yield f"run {number} received {actual} where the previous run received {expected}"
                break


def outcomes_are_correct(_program, _job, events, _status):
    return {f"{each.name}: {each.value}" for each in events if each.kind == "wrong"}


def effects_happen_once(_program, _job, events, _status):
    for name, choices in effects(events).items():
        # A retry does not wait for the thread of a cancelled task, and may repeat its step.
        if len(set(choices)) < len(choices) and not name.startswith("loser."):
            yield f"{name} was called {len(choices)} times"


def one_choice_is_made(_program, _job, events, _status):
    """The job acts on one winner of each race, and on one value of each attempt that it reads."""
    for name, choices in effects(events).items():
        if len(set(choices)) > 1:
            yield f"{name} has acted on {choices}"


def reservations_are_resolved(program, _job, events, _status):
    """Each job and branch that has started its work either finishes it or compensates."""
    called = effects(events)
    allowed = [["confirm"], ["release", "refund"]] if program.is_cancelled else [["confirm"]]
    for name in (each.removesuffix(".reserve") for each in called if each.endswith(".reserve")):
        steps = [each for each in ("confirm", "release", "refund") if f"{name}.{each}" in called]
        if steps not in allowed:
            yield f"{name} has run the steps {steps}, expected one of {allowed}"


def jobs_end(program, job, _events, status):
    expected = ["failed" if job.fails else "succeeded"]
    if program.is_cancelled:
        expected = ["cancelled"] if job is program.jobs[0] else [*expected, "cancelled"]
    is_rejected = status.error is not None and "Reject" in status.error.type
    if status.state not in expected or (status.state == "failed" and not is_rejected):
        detail = status.waiting_for or (
            status.error and f"{status.error.traceback}{status.error.message}"
        )
        yield f"the state is {status.state!r}, expected one of {expected}: {detail}"


INVARIANTS = (
    replays_are_equal,
    outcomes_are_correct,
    effects_happen_once,
    one_choice_is_made,
    reservations_are_resolved,
    jobs_end,
)


def effects(events):
    """Return the choice of each call of each step."""
    found = defaultdict(list)
    for each in events:
        if each.kind == "effect":
            found[each.name].append(each.value)
    return found


def is_refused(status):
    return status.state == "failed" and "in the stored order" in status.error.message


def check(program, logs, statuses):
    """Raise Violation unless all invariants hold. Both mappings have the names of jobs as keys.

    A program whose order cannot be replayed may become a dead letter instead.
    """
    if not program.is_ordered and any(map(is_refused, statuses.values())):
        return
    found = [
        (invariant.__name__, job.name, message)
        for job in program.jobs
        if job.name in statuses
        for invariant in INVARIANTS
        for message in invariant(program, job, logs.get(job.name, []), statuses[job.name])
    ]
    if not found:
        return
    lines = [f"seed {program.seed}", *(": ".join(each) for each in found), ""]
    lines += [f"cancel_after={program.cancel_after}", pformat(program.jobs[0], width=120)]
    for job in dict.fromkeys(job for _, job, _ in found):
        lines += ["", f"The events of {job}:"]
        lines += [f"    {e.run} {e.kind} {e.name} {e.value}" for e in logs.get(job, [])]
    raise Violation({name for name, _, _ in found}, "\n".join(lines))
