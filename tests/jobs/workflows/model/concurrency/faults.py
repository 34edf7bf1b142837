"""Faults to plant in embedq, each with a program that detects it whatever the timing is."""

import asyncio
import re
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from embedq.jobs.workflows.journal import Journal
from embedq.jobs.workflows.steps import StepCall
from embedq.jobs.workflows.task_scheduler import TaskScheduler
from embedq.jobs.workflows.turns import Turns
from embedq.storage import descendants
from embedq.storage.read import journal
from embedq.storage.read.workflows import Winner
from embedq.support import awaiting
from tests.jobs.workflows.model.concurrency import invariants, statements as s
from tests.jobs.workflows.model.concurrency.generator import Program
from tests.jobs.workflows.model.faults import Fault as SequentialFault


class Fault(NamedTuple):
    """Replaces a function with `replacement`, which receives the original before the arguments."""

    program: Program
    #: The invariant that the program then breaks.
    invariant: Callable
    owner: object
    attribute: str
    replacement: Callable = lambda *_, **__: None

    plant = SequentialFault.plant


def program(*body, children=(), is_cancelled=False):
    return Program([s.Job("root", list(body)), *children], is_cancelled)


def blocked(name, *pause):
    return s.Reservation(name, [s.Block(f"{name}.block")], list(pause))


QUICK = s.Job("quick", [])
GRANDCHILD = s.Job("grandchild", [blocked("seat")], is_concurrent=False)
CHILD = s.Job("child", [s.Reservation("room", [s.Children("seats", [GRANDCHILD])], [])])

RACE = program(
    s.Race("race", "await losers", [[s.Step("slow", failures=1)], [s.Step("fast")]]),
    s.Sleep("pause"),
)
FIRST = program(s.First("first", ["late"], [QUICK]), children=[QUICK])
ERROR = program(s.CatchError("error", 250, s.Sleep("pause")))
ATTEMPT = program(s.FailAttempts("failure"), s.ChooseByAttempt("provider", s.Sleep("pause")))
TREE = program(s.Children("rooms", [CHILD]), children=[CHILD, GRANDCHILD], is_cancelled=True)
BRANCHES = program(
    s.Branches("trip", "gather", [[blocked("flight")], [blocked("hotel", s.Sleep("pause"))]]),
    is_cancelled=True,
)


WORK = program(s.Background("stop", [s.Pause(20, False, s.Step("work"))]))
CAUGHT = program(
    s.CatchCancellation("catch", [s.Race("race", "await losers", [[s.Sleep("pause")]])])
)


def forget_turns(initialize, turns, _stored):
    initialize(turns, journal.StoredOrder())


def prefer_a_signal(load, db, seq, *args, **kwargs):
    """Choose the winner of each `first` again, among the signals that have arrived by now."""
    stored = load(db, seq, *args, **kwargs)
    for (name,) in db.execute("SELECT name FROM job_signal WHERE seq=?", (seq,)).fetchall():
        for wait in stored.waits:
            if name in (wait.signals or ()):
                wait.winner, wait.value = Winner(name), f'"{name}"'.encode()
    return stored


def substitute_in_errors(pattern, text):
    def save_errors(save, journal_, errors):
        save(journal_, [replace(e, error=re.sub(pattern, text, e.error)) for e in errors])

    return save_errors


FAULTS = {
    "a replay ignores the order of turns": Fault(
        RACE, invariants.one_choice_is_made, Turns, "__init__", forget_turns
    ),
    "a suspension ignores a busy task": Fault(
        WORK, invariants.jobs_end, TaskScheduler, "_busy_tasks", lambda *_: []
    ),
    "a suspension cancels the tasks": Fault(
        CAUGHT,
        invariants.outcomes_are_correct,
        awaiting,
        "fail",
        lambda _, future, __: future.cancel() * [],
    ),
    "the winner of first is not stored": Fault(
        FIRST, invariants.one_choice_is_made, journal, "load", prefer_a_signal
    ),
    "the result of a step is not stored": Fault(
        ATTEMPT, invariants.effects_happen_once, StepCall, "_store"
    ),
    "a stored error is cut": Fault(
        *(ERROR, invariants.replays_are_equal, Journal, "save_errors"),
        substitute_in_errors(rb"x{4097,}", b"x" * 4096),
    ),
    "a stored error is redacted": Fault(
        *(ERROR, invariants.replays_are_equal, Journal, "save_errors"),
        substitute_in_errors(s.SECRET_PATTERN.encode(), b"[hidden]"),
    ),
    "the attempt is not replayed": Fault(
        *(ATTEMPT, invariants.one_choice_is_made, Journal, "attempt"),
        lambda _, journal_: journal_._delivery.attempt,
    ),
    "descendants are cancelled without cleanup": Fault(
        *(TREE, invariants.reservations_are_resolved, descendants, "cancel"),
        lambda cancel, *args, **_: cancel(*args, cleanup=False),
    ),
    "a cleanup skips the children": Fault(TREE, invariants.jobs_end, descendants, "cancel"),
    "a cleanup abandons a branch": Fault(
        *(BRANCHES, invariants.reservations_are_resolved, TaskScheduler, "_finish_tasks"),
        lambda *_: asyncio.sleep(0),
    ),
}
