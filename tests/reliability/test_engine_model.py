"""Model-based tests: the engine must deliver what the reference model does, in the same order."""

from __future__ import annotations

import heapq
from collections.abc import Callable

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from embedq.broker import engine as engine_module
from embedq.broker.claims.claim import abandon_wait
from embedq.broker.claims.ready import ReadyIndex, Timeline
from embedq.broker.claims.refill import advance_key
from embedq.broker.puts import put as put_module
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.put import Handoff, RowsPut
from embedq.broker.queues.registry import DeclareGroupTask
from embedq.broker.settlement.acks import SettleTask
from embedq.broker.state import GroupState, Lease, Waiters
from embedq.envelope import lifecycle
from embedq.errors import EmbedqError
from embedq.storage import tail
from tests.reliability.engine_machine import (
    DelayedKeysMachine,
    EngineMachine,
    LargeIndexMachine,
    WaitingMachine,
)
from tests.reliability.model_settings import (
    LONG,
    RUNS,
    silence,  # noqa: F401
)

pytestmark = pytest.mark.reliability


#: A random search needs minutes to find these, so they always use their scenario.
TOO_RARE = {"a retry has no priority", "an ordering key stays blocked"}


@pytest.mark.long
@pytest.mark.usefixtures("short_gaps")
def test_engine_and_model_agree_with_gaps(storage):
    run_state_machine_as_test(lambda: EngineMachine(storage), settings=storage.runs(RUNS))


@pytest.mark.slow
@pytest.mark.parametrize(
    "machine", [EngineMachine, WaitingMachine, LargeIndexMachine, DelayedKeysMachine]
)
@pytest.mark.essential(cases=1, windows=False)
def test_engine_and_model_agree(storage, machine):
    run_state_machine_as_test(lambda: machine(storage), settings=storage.runs(RUNS))


# Planted faults


def _accept_stale(task):
    task._valid = list(task._leases)
    return task.ops() if task._valid else ()


def _early_pop(timeline, now):
    return heapq.heappop(timeline.heap)[1] if timeline.heap else None


def _count_one_less(lease, attempt):
    return REQUEUE_ENTRY(lease, attempt - 1)


def _forget_priority(lease, attempt):
    entry = REQUEUE_ENTRY(lease, attempt)
    entry.priority = 0
    return entry


def _overtake(index, first, count):
    PUT_PLAIN(index, first, count)
    index.streams[0].head.rotate(count > 1)


def _only_plain(index, now):
    head = index.streams[0].head
    return head.popleft() if head else None


def _ignore_crash(index, seq, entry):
    entry.crashes -= 1
    SUSPECT(index, seq, entry)


def _no_window(draft, now):
    return ROW_FROM_DRAFT(draft, now)._replace(dedup_until=now)


def _from_the_beginning(task):
    task._op.floor = 0
    return (task._op,)


def _settle_twice(group, count, removed):
    COUNT_SETTLED(group, count + (removed < count), removed)


def _all_at_once(put, group, now):
    return range(len(put.op.rows))


def _also_index(handoff, put, positions, now):
    starts = ASSIGN(handoff, put, positions, now)
    handoff.positions = ()
    return starts


def _old_place(index, _due, seq, entry):
    index.requeue(seq, entry)


def _last_in_first_out(priority, place):
    return DUE_OF(priority, 10**15 - place)


def _keep_handoff(engine, waiters, waiter):
    waiters.remove(waiter)


ASSIGN, DUE_OF = Handoff.assign, tail.due_of
REQUEUE_ENTRY, PUT_PLAIN, SUSPECT = Lease.requeue_entry, ReadyIndex.put_plain, ReadyIndex.suspect
ROW_FROM_DRAFT, COUNT_SETTLED = row_from_draft, GroupState.count_settled

FAULTS = {
    "a stale lease is accepted": (SettleTask, "prepare", _accept_stale),
    "a message is ready before its time": (Timeline, "pop_due", _early_pop),
    "an attempt is forgotten": (Lease, "requeue_entry", _count_one_less),
    "a retry has no priority": (Lease, "requeue_entry", _forget_priority),
    "the last of a batch comes first": (ReadyIndex, "put_plain", _overtake),
    "an ordering key stays blocked": (advance_key, "__code__", (lambda *_: None).__code__),
    "the fast path ignores priorities": (ReadyIndex, "take_plain", _only_plain),
    "a crash does not count": (ReadyIndex, "suspect", _ignore_crash),
    "a dedup key is forgotten": (engine_module, "row_from_draft", _no_window),
    "a settlement counts twice": (GroupState, "count_settled", _settle_twice),
    "a released message is lost": (ReadyIndex, "requeue", lambda *_: None),
    "a group begins too early": (DeclareGroupTask, "prepare", _from_the_beginning),
    "a handoff overtakes a ready message": (
        put_module,
        "_can_hand_off",
        lambda _, group, now: bool(group.waiters),
    ),
    "a handed-off message is also indexed": (Handoff, "assign", _also_index),
    "a handoff ignores ordering keys": (RowsPut, "_deliverable", _all_at_once),
    "an abandoned handoff is not released": (abandon_wait, "__code__", _keep_handoff.__code__),
    "a tail release keeps its position": (ReadyIndex, "to_tail", _old_place),
    "the tail is reversed": (tail, "due_of", _last_in_first_out),
    "a put wakes no waiter": (Waiters, "wake", lambda waiters, count=1: None),
}


Step = Callable[[LargeIndexMachine], object]


def put(count: int = 1) -> Step:
    return lambda machine: machine.put_plain("plain", count)


def drafts(*specs: dict[str, object]) -> Step:
    return lambda machine: machine.put_drafts("plain", list(specs))


def claim(limit: int = 1) -> Step:
    return lambda machine: machine.claim_default("plain", limit)


def wait_for(limit: int = 1) -> Step:
    return lambda machine: machine.wait_by_default(limit)


def fail(number: int = 0) -> Step:
    return lambda machine: machine.fail([number], held=True, delay=0)


def ack(number: int = 0, *, held: bool = True) -> Step:
    return lambda machine: machine.ack_or_release([number], held=held, verb="ack")


def to_tail(number: int = 0) -> Step:
    return lambda machine: machine.to_tail([number], held=True, counts=False)


def pass_time(ticks: int) -> Step:
    return lambda machine: machine.wait(ticks)


def release(machine: LargeIndexMachine) -> None:
    machine.ack_or_release([0], held=True, verb="release")


def add_late_group(machine: LargeIndexMachine) -> None:
    machine.add_group("plain", "late", "end")


def crash(machine: LargeIndexMachine) -> None:
    machine.reopen_after_crash(copied=False)


def leave_next(machine: LargeIndexMachine) -> None:
    machine.abandon_next_wait()


SCENARIOS: dict[str, tuple[Step, ...]] = {
    "a retry has no priority": (
        drafts({"priority": 0}, {"priority": 9}, {"priority": 0}),
        claim(),
        fail(),
        claim(),
    ),
    "an ordering key stays blocked": (drafts({"key": "a"}, {"key": "a"}), claim(), ack(), claim()),
    "a stale lease is accepted": (put(), claim(), fail(), ack(held=False)),
    "a message is ready before its time": (claim(), drafts({"delay": 5}), claim()),
    "a dedup key is forgotten": (drafts({"dedup": "d"}), drafts({"dedup": "d"})),
    "a settlement counts twice": (claim(), add_late_group, put(), claim(), ack()),
    "a released message is lost": (put(), claim(), release, claim()),
    "a group begins too early": (claim(), put(), add_late_group),
    "an attempt is forgotten": (put(), claim(), fail(), claim()),
    "the last of a batch comes first": (claim(), put(2), claim()),
    "the fast path ignores priorities": (claim(), put(), drafts({"priority": 9}), claim()),
    "a crash does not count": (put(), claim(), crash, claim(), crash, claim()),
    "a handoff overtakes a ready message": (
        claim(),
        drafts({"delay": 1}),
        wait_for(),
        pass_time(5),
        put(),
    ),
    "a handed-off message is also indexed": (claim(), wait_for(), put(2), claim(7)),
    "a handoff ignores ordering keys": (claim(), wait_for(7), drafts({"key": "a"}, {"key": "a"})),
    "an abandoned handoff is not released": (claim(), wait_for(), leave_next, put()),
    "a tail release keeps its position": (claim(), put(3), claim(), to_tail(), claim()),
    "the tail is reversed": (put(2), claim(2), to_tail(), to_tail(), claim(2)),
    "a put wakes no waiter": (claim(), drafts({"delay": 1}), wait_for(), pass_time(5), put()),
}


def run_scenario(fault: str) -> None:
    """Run the scenario for a fault, checking the invariants after each step."""
    machine = LargeIndexMachine()
    try:
        machine.begin({"priority", "delay", "key", "dedup"}, 0)
        for step in SCENARIOS[fault]:
            step(machine)
            machine.counts_match()
            machine.store_matches()
            machine.transitions_are_documented()
    finally:
        machine.teardown()


#: Stop at the first failure, without shrinking.
SEARCH = settings(
    max_examples=500,
    stateful_step_count=50,
    phases=[Phase.generate],
    report_multiple_bugs=False,
    derandomize=True,
    database=None,
)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.essential(windows=False)
def test_machine_detects_planted_fault(monkeypatch, fault):
    where, name, wrong = FAULTS[fault]
    monkeypatch.setattr(where, name, wrong)
    use_scenario = fault in TOO_RARE or not LONG
    with pytest.raises((AssertionError, EmbedqError, LookupError)):
        run_scenario(fault) if use_scenario else run_state_machine_as_test(
            LargeIndexMachine, settings=SEARCH
        )


@pytest.mark.parametrize("fault", SCENARIOS)
def test_scenario_passes_without_its_fault(fault):
    run_scenario(fault)


@pytest.mark.parametrize("event", ["put", "claim", "ack"])
@pytest.mark.essential(windows=False)
def test_machine_detects_a_transition_missing_from_the_table(monkeypatch, event):
    rows = [row for row in lifecycle.TRANSITIONS if row.event != event]
    monkeypatch.setattr(lifecycle, "TRANSITIONS", rows)
    with pytest.raises(AssertionError, match="undocumented transition"):
        run_scenario("a settlement counts twice")
