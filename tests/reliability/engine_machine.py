"""Hypothesis state machines that apply the same operations to an engine and to its model."""

from __future__ import annotations

import dataclasses
import shutil
import threading
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from embedq.broker.claims import scan_starts
from embedq.broker.claims.claim import ClaimTask, abandon_wait
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.dispositions import ACK, RELEASED_TO_TAIL, Disposition, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, Lease, Waiter
from embedq.clock import VirtualClock
from embedq.envelope import lifecycle
from embedq.envelope.lifecycle import Event, State
from embedq.errors import StaleLease
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.policy import QueuePolicy
from tests.reliability.engine_model import ClaimCheck, Group, Message, Queue
from tests.storages import SQLITE, Sqlite

UNLIMITED = 0
LEASE_S = 30.0
TICK_S = 0.25  # exact in binary, so engine and model agree on every millisecond

queues = st.sampled_from(("plain", "plain", "history"))
groups = st.sampled_from(("default", "audit", "late"))
picks = st.lists(st.integers(0, 30), min_size=1, max_size=5)
ticks = st.sampled_from((0, 0, 1, 2, 5, 40, 200))
limit = st.sampled_from((1, 1, 2, 3, 10))
drafts = st.fixed_dictionaries(
    {},
    optional={
        "priority": st.sampled_from((0, 9)),
        "delay": st.integers(1, 12),
        "ttl": st.integers(1, 60),
        "key": st.sampled_from(("k1", "k1", "k2")),
        "dedup": st.sampled_from(("d1", "d2")),
        "max_attempts": st.sampled_from((1, 2, UNLIMITED)),
    },
)
keyed_drafts = st.fixed_dictionaries(
    {"key": st.sampled_from(("k1", "k2", "k3", "k4"))},
    optional={"delay": st.sampled_from((1, 2, 5, 40, 200)), "priority": st.just(9)},
)

FIELDS = ("priority", "delay", "ttl", "key", "dedup", "max_attempts")

SETTINGS: dict[str, dict[str, Any]] = {
    "plain": {"max_attempts": 3, "max_crashes": 2},
    "history": {"max_attempts": 4, "max_crashes": 1, "retain_ms": 5000},
}


def reachable(start: State | None, events: set[Event]) -> set[State | None]:
    """Return the states that `lifecycle.TRANSITIONS` allows after any sequence of `events`."""
    rows = [row for row in lifecycle.TRANSITIONS if row.event in events]
    states = {start}
    while new := {row.target for row in rows if row.source in states} - states:
        states |= new
    return states


class EngineMachine(RuleBasedStateMachine):
    """Uses a tiny ready index, so that refills are frequent."""

    load_chunk = 3
    head_max = 8

    def __init__(self, storage: Sqlite = SQLITE) -> None:
        super().__init__()
        self.storage, self.databases = storage, ExitStack()
        self.location = self.databases.enter_context(storage.database())
        self.clock = VirtualClock()
        self.limits = dataclasses.replace(
            LIMITS,
            load_chunk=self.load_chunk,
            head_max=self.head_max,
            disk_watermark_bytes=0,
            ballast_bytes=0,
        )
        self.model = {
            name: Queue(
                max_attempts=setting["max_attempts"],
                max_crashes=setting["max_crashes"],
                retain=setting.get("retain_ms"),
            )
            for name, setting in SETTINGS.items()
        }
        #: Every lease of this epoch: (lease, queue name, model group, model token).
        self.leases: list[tuple[Lease, str, Group, object]] = []
        self.put_count = 0
        #: The lifecycle events that the current step may cause.
        self.possible_events: set[Event] = set()
        #: Message states at the previous step, by group id and seq.
        self.states: dict[int, dict[int, State]] = {}

    @initialize(fields=st.sets(st.sampled_from(FIELDS)), backlog=st.sampled_from((0, 0, 4, 12)))
    def begin(self, fields: set[str], backlog: int) -> None:
        """Restrict the message options of this run, which makes faults easier to reach."""
        self.fields = fields
        self.open()
        if backlog:
            self.put_plain("plain", backlog)

    def open(self) -> None:
        self.engine: Engine = open_engine(
            self.location,
            durability="normal",
            clock=self.clock,
            limits=self.limits,
            maintenance=False,
        )
        for name, setting in SETTINGS.items():
            self.engine.queue(name, QueuePolicy(**setting))

    def teardown(self) -> None:
        if hasattr(self, "engine"):
            self.engine.store.close(clean=False)
        self.databases.close()

    # Helpers

    @property
    def now(self) -> int:
        return int(self.clock.time() * 1000)

    def group(self, queue: str, group: str) -> Any:
        return self.engine.group(self.engine.queue(queue), group)

    def body(self) -> bytes:
        self.put_count += 1
        return b"body %d" % self.put_count

    def chosen(self, numbers: list[int], *, held: bool) -> list[tuple[Lease, str, Group, object]]:
        known = [entry for entry in self.leases if not held or self.counts(*entry)]
        return [known[number % len(known)] for number in numbers] if known else []

    def counts(self, lease: Lease, queue: str, group: Group, token: object) -> bool:
        return lease.seq in self.model[queue].messages and group.of(lease.seq).token is token

    # Putting

    @rule(queue=queues, count=st.sampled_from((1, 2, 7)))
    def put_plain(self, queue: str, count: int) -> None:
        self.possible_events |= {Event.PUT}
        bodies = [self.body() for _ in range(count)]
        state = self.engine.queue(queue)
        if count == 1:
            seqs = [self.engine.put(state, bodies[0])]
        else:
            seqs = list(self.engine.put_many(state, bodies))
        for seq, body in zip(seqs, bodies, strict=True):
            self.model[queue].messages[seq] = Message(seq, body)
        self.serve(queue)

    @rule(queue=queues, specs=drafts)
    def put_draft(self, queue: str, specs: dict[str, Any]) -> None:
        self.put_drafts(queue, [specs])

    @rule(queue=queues, specs=st.lists(drafts, min_size=1, max_size=4))
    def put_drafts(self, queue: str, specs: list[dict[str, Any]]) -> None:
        self.possible_events |= {Event.PUT, Event.PUT_LATER}
        now, model = self.now, self.model[queue]
        bodies = [self.body() for _ in specs]
        specs = [
            {name: options[name] for name in options if name in self.fields} for options in specs
        ]
        made = []
        for options, body in zip(specs, bodies, strict=True):
            delay, ttl = options.get("delay"), options.get("ttl")
            due = None if delay is None else now + int(delay * 1000 * TICK_S)
            expires = None if ttl is None else (due or now) + int(ttl * 1000 * TICK_S)
            made.append(
                draft(
                    body,
                    priority=options.get("priority", 0),
                    available_at_ms=due,
                    expires_at_ms=expires,
                    ordering_key=options.get("key"),
                    dedup_key=options.get("dedup"),
                    dedup_window_ms=3000,
                    max_attempts=options.get("max_attempts"),
                )
            )
        receipts = self.engine.put_drafts(self.engine.queue(queue), made)
        for one, receipt in zip(made, receipts, strict=True):
            known = None if one.dedup_key is None else model.known(one.dedup_key, now)
            assert receipt.duplicate == (known is not None)
            if known is not None:
                assert receipt.seq == known
                continue
            if one.dedup_key is not None:
                model.dedup[one.dedup_key] = (receipt.seq, now + 3000)
            model.messages[receipt.seq] = Message(
                receipt.seq,
                one.body,
                one.priority,
                one.available_at_ms,
                one.expires_at_ms,
                one.ordering_key,
                one.max_attempts,
            )
        self.serve(queue)

    # Claiming

    @rule(queue=queues, group=groups, start=st.sampled_from(("auto", "beginning", "end")))
    def add_group(self, queue: str, group: str, start: str) -> None:
        model = self.model[queue]
        state = self.engine.queue(queue)
        if not model.groups and start == "end":
            start = "auto"
        self.engine.group(state, group, start)
        if group not in model.groups:
            model.add_group(group, start, self.engine.store.last_seq)

    @rule(queue=queues, limit=limit)
    def claim_default(self, queue: str, limit: int) -> None:
        self.claim(queue, "default", limit, LEASE_S)

    @rule(queue=queues, group=groups, limit=limit, lease_s=st.sampled_from((LEASE_S, 1.0, 0.25)))
    def claim(self, queue: str, group: str, limit: int, lease_s: float) -> None:
        model = self.model[queue]
        if group not in model.groups:
            self.add_group(queue, group, "auto")
        leases = self.engine.claim(self.group(queue, group), limit, lease_s)
        self.check_claim(queue, group, leases, limit, lease_s)

    def check_claim(
        self, queue: str, group: str, leases: list[Lease], limit: int, lease_s: float
    ) -> None:
        self.possible_events |= {Event.CLAIM, Event.EXHAUST, Event.EXPIRE}
        model, state, store = self.model[queue], self.group(queue, group), self.engine.store
        model_group = model.groups[group]
        deadline = self.clock.monotonic() + lease_s
        check = ClaimCheck(
            model,
            model_group,
            [lease.seq for lease in leases],
            limit,
            is_dead=lambda seq: store.dead_letter(seq, state.id) is not None,
            entry_limit=self.head_max,
            queues=list(self.model.values()),
        )
        check.run(self.now, deadline)
        for lease in leases:
            assert lease.message.body == model.messages[lease.seq].body
            assert lease.attempt == model_group.of(lease.seq).attempt
            self.leases.append((lease, queue, model_group, model_group.of(lease.seq).token))

    # Settling

    def settle(self, numbers: list[int], *, held: bool) -> tuple[list[Lease], list[Any], bool]:
        entries = self.chosen(numbers, held=held)
        good = [entry for entry in dict.fromkeys(entries) if self.counts(*entry)]
        return [entry[0] for entry in entries], good, len(good) == len(set(entries))

    @precondition(lambda self: self.leases)
    @rule(numbers=picks, held=st.booleans(), verb=st.sampled_from(("ack", "ack", "release")))
    def ack_or_release(self, numbers: list[int], *, held: bool, verb: str) -> None:
        self.possible_events |= {Event.ACK if verb == "ack" else Event.RELEASE}
        leases, good, fresh = self.settle(numbers, held=held)
        try:
            self.engine.ack(*leases) if verb == "ack" else self.engine.release(leases)
            assert fresh
        except StaleLease:
            assert not fresh
        for lease, queue, model_group, _ in good:
            if verb == "ack":
                self.model[queue].settle(model_group, lease.seq, self.now)
            else:
                self.model[queue].release(model_group, lease.seq)

    @precondition(lambda self: self.leases)
    @rule(number=picks, held=st.booleans(), delay=st.sampled_from((0, 0, 1, 6, 30)))
    def fail(self, number: list[int], *, held: bool, delay: int) -> None:
        self.possible_events |= {Event.NACK_LATER if delay else Event.NACK, Event.EXHAUST}
        leases, good, fresh = self.settle(number[:1], held=held)
        if not leases:
            return
        try:
            self.engine.fail(leases[0], None, delay * TICK_S)
            assert fresh
        except StaleLease:
            assert not fresh
        for lease, queue, model_group, _ in good:
            self.model[queue].fail(model_group, lease.seq, self.now, int(delay * TICK_S * 1000))

    @precondition(lambda self: self.leases)
    @rule(number=picks, held=st.booleans())
    def reject(self, number: list[int], *, held: bool) -> None:
        self.possible_events |= {Event.REJECT}
        leases, good, fresh = self.settle(number[:1], held=held)
        if not leases:
            return
        try:
            self.engine.reject(leases[0], "no")
            assert fresh
        except StaleLease:
            assert not fresh
        for lease, queue, model_group, _ in good:
            self.model[queue].dead_letter(model_group, lease.seq, "rejected", self.now)

    @precondition(lambda self: self.leases)
    @rule(number=picks, held=st.booleans(), seconds=st.sampled_from((1.0, 60.0)))
    def extend(self, number: list[int], *, held: bool, seconds: float) -> None:
        leases, good, fresh = self.settle(number[:1], held=held)
        if not leases:
            return
        try:
            self.engine.extend(leases[0], seconds)
            assert fresh
        except StaleLease:
            assert not fresh
        for lease, _, model_group, _ in good:
            model_group.of(lease.seq).deadline = self.clock.monotonic() + seconds

    @rule(queue=queues, numbers=picks)
    def cancel(self, queue: str, numbers: list[int]) -> None:
        self.possible_events |= {Event.CANCEL}
        model = self.model[queue]
        known = sorted(model.messages)
        seqs = [known[number % len(known)] for number in numbers] if known else [numbers[0]]
        removed = self.engine.cancel(self.engine.queue(queue), *seqs)
        assert sorted(removed) == sorted(model.cancel(seqs))

    @rule(queue=queues, paused=st.booleans())
    def pause(self, queue: str, *, paused: bool) -> None:
        self.engine.pause(self.engine.queue(queue), paused=paused)
        self.model[queue].paused = paused

    @precondition(lambda self: self.leases)
    @rule(numbers=picks, held=st.booleans(), counts=st.booleans())
    def to_tail(self, numbers: list[int], *, held: bool, counts: bool) -> None:
        self.possible_events |= {Event.NACK if counts else Event.RELEASE, Event.EXHAUST}
        leases, good, _ = self.settle(numbers, held=held)
        disposition: Disposition = Nack(tail=True) if counts else RELEASED_TO_TAIL
        for lease, queue, model_group, _ in good:  # separate commits fix the order
            before = self.engine.store.last_seq
            assert self.engine.settle([(lease, disposition)]) == []
            moved = self.model[queue].to_tail(
                model_group, lease.seq, self.now, before + 1, counts=counts
            )
            assert self.engine.store.last_seq == before + moved
        stale = self.engine.settle([(lease, disposition) for lease in leases])
        assert set(stale) == set(leases)

    # Time and restarts

    @rule(ticks=ticks)
    def wait(self, ticks: int) -> None:
        self.clock.advance(ticks * TICK_S)

    @rule()
    def expire_leases(self) -> None:
        self.possible_events |= {Event.LEASE_EXPIRED, Event.EXHAUST}
        ended = self.engine.expire_leases()
        monotonic = self.clock.monotonic()
        assert ended == sum(q.expire_leases(self.now, monotonic) for q in self.model.values())

    @rule(ticks=ticks)
    def maintain(self, ticks: int) -> None:
        self.possible_events |= {Event.LEASE_EXPIRED, Event.EXHAUST, Event.EXPIRE}
        self.clock.advance(ticks * TICK_S)
        self.engine.maintenance.run_once()
        assert self.engine.maintenance.last_error is None
        for model in self.model.values():
            model.expire_leases(self.now, self.clock.monotonic())
            model.expire(self.now)
            model.retire(self.now)

    def stored(self, queue: str) -> set[int]:
        return {message.seq for message in self.engine.peek(self.engine.queue(queue), 10_000)}

    @rule(how=st.sampled_from(("clean", "crash", "copy")))
    def reopen(self, how: str) -> None:
        if how == "clean":
            self.reopen_clean()
        else:
            self.reopen_after_crash(copied=how == "copy")

    def reopen_clean(self) -> None:
        self.possible_events |= {Event.RELEASE}
        self.engine.close()
        for model in self.model.values():
            model.closed_clean()
        self.leases.clear()
        self.open()
        assert self.engine.counts_exact

    def reopen_after_crash(self, *, copied: bool) -> None:
        """Simulate a crash. With `copied`, the next host also has to recover the WAL."""
        self.possible_events |= {Event.HOST_DIED}
        if copied and not self.storage.is_postgres:
            old = self.location
            self.location = self.databases.enter_context(self.storage.database())
            for suffix in ("", "-wal"):
                shutil.copyfile(f"{old}{suffix}", f"{self.location}{suffix}")
        self.engine.store.close(clean=False)
        for model in self.model.values():
            model.crashed(self.engine.store.epoch)
        self.leases.clear()
        self.open()
        self.engine.maintenance.recount()

    # Invariants

    def serve(self, filled: str | None = None) -> None:
        """Hook for `WaitingMachine`. `filled` names a queue that has just received a put."""

    @invariant()
    def counts_match(self) -> None:
        self.serve()
        for name, model in self.model.items():
            queue = self.engine.queue(name)
            assert (queue.stored, queue.dead) == (len(model.messages), len(model.dead))
            for group in queue.groups:
                model_group = model.groups[group.name]
                settled = sum(model_group.has_settled(seq) for seq in model.messages)
                leased = {
                    seq for seq in model_group.statuses if model_group.of(seq).token is not None
                }
                assert set(group.leases) == leased
                assert group.settled == settled
                assert group.waiting == len(model.messages) - settled - len(leased)

    @invariant()
    def store_matches(self) -> None:
        for name, model in self.model.items():
            queue = self.engine.queue(name)
            assert self.stored(name) == set(model.messages)
            names = {0: "", **{group.id: group.name for group in queue.groups}}
            dead = {}
            for row in self.engine.store.dead(queue.id, 0, 10_000):
                attempts = msgspec.msgpack.decode(row.attempts or b"\x90")
                dead[row.seq, names[row.group]] = (row.reason, len(attempts))
            assert dead == model.dead

    @invariant()
    def transitions_are_documented(self) -> None:
        """Every state change observed in the engine must follow `lifecycle.TRANSITIONS`."""
        events, self.possible_events = self.possible_events | {Event.DUE, Event.FORGET}, set()
        for group in self.engine.groups():
            after = self.observe(group)
            before = self.states.get(group.id, after)
            self.states[group.id] = after
            for seq in before.keys() | after.keys():
                old, new = before.get(seq), after.get(seq)
                assert old is new or new in reachable(old, events), (
                    f"undocumented transition of message {seq}: {old} -> {new} by {events}"
                )

    def observe(self, group: GroupState) -> dict[int, State]:
        store, states = self.engine.store, {}
        for message in self.engine.peek(group.queue, 10_000):
            if message.seq in group.leases:
                states[message.seq] = State.LEASED
            elif group.id not in store.unsettled(message.seq):
                states[message.seq] = State.ACKED
            else:
                due = (store.latest(group.id, message.seq) or message).due or 0
                states[message.seq] = State.DELAYED if due > self.now else State.READY
        for row in store.dead(group.queue.id, 0, 10_000):
            if row.group == group.id:
                states[row.seq] = State.EXPIRED if row.reason == "expired" else State.DEAD
        return states


_MAX_WAKEUPS = 1000


@dataclass(eq=False)
class Waiting:
    """A consumer that waits for up to `limit` messages."""

    queue: str
    group: str
    limit: int
    state: Any
    waiter: Waiter


class WaitingMachine(EngineMachine):
    """Adds waiting consumers, whose threads are simulated after each step.

    A direct handoff must deliver exactly what a claim would have delivered.
    """

    def open(self) -> None:
        super().open()
        self.waiting: list[Waiting] = []
        #: The next consumer that is woken abandons its wait.
        self.abandon_next = False

    @rule(queue=queues, group=groups, limit=limit)
    def wait_for_messages(self, queue: str, group: str, limit: int) -> None:
        if not self.claims(queue, group, limit):
            self.enqueue(Waiting(queue, group, limit, self.group(queue, group), Waiter()))

    @rule(limit=limit)
    def wait_by_default(self, limit: int) -> None:
        self.wait_for_messages("plain", "default", limit)

    def claims(self, queue: str, group: str, limit: int) -> bool:
        known = len(self.leases)
        self.claim(queue, group, limit, LEASE_S)
        return len(self.leases) > known

    def enqueue(self, consumer: Waiting) -> None:
        """Enqueue a consumer whose claim has just found nothing."""
        engine = self.engine
        task = ClaimTask(
            engine, consumer.state, consumer.limit, LEASE_S, engine.session, waiter=consumer.waiter
        )
        engine.writer.run(task)
        assert task.enqueued
        self.waiting.append(consumer)

    @precondition(lambda self: self.leases)
    @rule(numbers=picks, held=st.booleans(), limit=limit)
    def settle_and_claim(self, numbers: list[int], *, held: bool, limit: int) -> None:
        """Ack and claim in one commit. Excludes acks that would unblock another message."""
        self.possible_events |= {Event.ACK}
        entries = [
            entry
            for entry in self.chosen(numbers, held=held)
            if entry[0].key is None and not entry[0].is_suspect
        ]
        if not entries:
            return
        good = [entry for entry in dict.fromkeys(entries) if self.counts(*entry)]
        group, queue = entries[0][0].group, entries[0][1]
        pairs = [(entry[0], ACK) for entry in entries]
        found = self.engine.settle_and_claim(group, pairs, limit, lease_s=LEASE_S)
        assert {*found.stale} == {entry[0] for entry in entries} - {entry[0] for entry in good}
        for lease, name, model_group, _ in good:
            self.model[name].settle(model_group, lease.seq, self.now)
        self.check_claim(queue, group.name, found.leases, limit, LEASE_S)

    @rule()
    def abandon_next_wait(self) -> None:
        self.abandon_next = bool(self.waiting)

    @rule(number=st.integers(0, 9))
    def give_up(self, number: int) -> None:
        if self.waiting:
            consumer = self.waiting.pop(number % len(self.waiting))
            abandon_wait(self.engine, consumer.state.waiters, consumer.waiter)

    # Simulated consumer threads

    def serve(self, filled: str | None = None) -> None:
        """Resume every consumer that was woken or received a handoff."""
        self.serve_all()
        if filled is None or self.model[filled].paused:
            return
        for _ in range(len(self.waiting)):
            self.engine.maintenance.wake_due()
            self.serve_all()
        for consumer in self.waiting:
            if consumer.queue == filled:
                self.check_nothing_is_ready(consumer)

    def serve_all(self) -> None:
        for _ in range(_MAX_WAKEUPS):
            consumer = self.next_to_go()
            if consumer is None:
                return
            self.serve_one(consumer)
        raise AssertionError("the waiters wake each other indefinitely")

    def next_to_go(self) -> Waiting | None:
        """Return the consumer with the earliest handoff, or else any that was woken."""
        handed = [consumer for consumer in self.waiting if consumer.waiter.handed_leases()]
        if handed:
            return min(handed, key=lambda consumer: consumer.waiter.handed_leases()[0].counter)
        asleep = [waiter for consumer in self.waiting for waiter in consumer.state.waiters._queue]
        return next((consumer for consumer in self.waiting if consumer.waiter not in asleep), None)

    def serve_one(self, consumer: Waiting) -> None:
        self.waiting.remove(consumer)
        got = consumer.waiter.handed_leases()
        if got:
            self.check_claim(consumer.queue, consumer.group, got, consumer.limit, LEASE_S)
        # Other handoffs happened before this release, so the model must process them first.
        if self.abandon_next and not any(other.waiter.handed_leases() for other in self.waiting):
            self.abandon_next = False
            self.leave(consumer, got)
        elif not got and not self.claims(consumer.queue, consumer.group, consumer.limit):
            self.enqueue(consumer)

    def leave(self, consumer: Waiting, got: list[Lease]) -> None:
        """Abandon the wait, which releases handed-off messages in the background."""
        self.possible_events |= {Event.RELEASE}
        abandon_wait(self.engine, consumer.state.waiters, consumer.waiter)
        committed = threading.Event()
        self.engine.writer.send(ExclusiveOpsTask([]), committed.set)
        assert committed.wait(30)
        with self.engine.writer.lock:
            pass
        for lease in got:
            assert not lease.is_held, "the abandoned lease was not released"
            self.model[consumer.queue].release(
                self.model[consumer.queue].groups[consumer.group], lease.seq
            )

    def check_nothing_is_ready(self, consumer: Waiting) -> None:
        model = self.model[consumer.queue]
        model_group = model.groups[consumer.group]
        if not any(
            status.suspect or status.suspect_leased for status in model_group.statuses.values()
        ):
            ready = [message.seq for message in model.ready(model_group, self.now)]
            assert ready == [], f"{ready} are ready, and {consumer} waits"


class DelayedKeysMachine(WaitingMachine):
    """Puts many delayed messages with ordering keys, most of which do not fit in memory."""

    load_chunk = 2
    head_max = 1

    def __init__(self, storage: Sqlite = SQLITE) -> None:
        super().__init__(storage)
        patches = self.databases.enter_context(pytest.MonkeyPatch.context())
        patches.setattr(scan_starts, "MIN_MESSAGES", 1)

    @rule(queue=queues, specs=st.lists(keyed_drafts, min_size=1, max_size=6))
    def put_keyed(self, queue: str, specs: list[dict[str, Any]]) -> None:
        self.fields |= {"key", "delay"}
        self.put_drafts(queue, specs)

    @rule(queue=queues)
    def advance_scan_start(self, queue: str) -> None:
        list(scan_starts.advance_scan_start(self.engine, self.engine.queue(queue)))


class LargeIndexMachine(WaitingMachine):
    """Uses the default limits, so that the whole backlog fits in memory."""

    load_chunk = LIMITS.load_chunk
    head_max = LIMITS.head_max
