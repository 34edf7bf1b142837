"""Compares debounced calls and failure handlers with a model, over seeded random operations."""

import json
import random
from contextlib import closing
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from embedq import Broker, Limits, RetryPolicy
from embedq.app.host import Host
from embedq.broker import debounce
from embedq.broker.claim import ClaimTask, deliverable_leases
from embedq.broker.core import CompositeTask
from embedq.broker.dispositions import ACK, RELEASED, UNSTARTED, Nack, Rejected
from embedq.broker.encoding import row_from_draft
from embedq.broker.limits.limiter import Limiter
from embedq.broker.limits.options import apply_limits
from embedq.broker.put import RowsPut
from embedq.broker.ready import ReadyIndex
from embedq.clock import VirtualClock
from embedq.storage.ops import debounce as debounce_ops
from embedq.storage.ops.base import Transaction

DELAY, MAX_DELAY, TTL, RETRY_DELAY, MAX_ATTEMPTS = 3000, 7000, 12_000, 2000, 2
VARIANTS = ["plain", "small index", "ordered", "limited"]


@dataclass
class Call:
    key: str
    revision: int
    first: int
    due: int
    expires: int | None
    attempts: int = 0
    is_redriven: bool = False


class Progress:
    """The record of a consumer that has prefetched."""

    def __init__(self):
        self.unstarted = set()

    def finished(self, leases):
        return [False if lease in self.unstarted else None for lease in leases]

    def outcomes(self, leases):
        return [(lease, UNSTARTED) for lease in leases if lease in self.unstarted]


class Model:
    def __init__(self, location, variant, seed):
        self.location, self.variant, self.random = location, variant, random.Random(seed)
        self.clock, self.revision = VirtualClock(), 0
        self.calls, self.dead, self.newest, self.failures = {}, {}, {}, []
        self.open()

    def open(self):
        small = {"head_max": 1, "load_chunk": 1} if self.variant == "small index" else {}
        self.broker = broker = Broker(
            self.location, clock=self.clock, durability="normal", limits=Limits(**small)
        )
        limits = {"concurrency_per_key": 1, "limit_key": lambda key, _: key}
        options = limits if self.variant == "limited" else {}
        retry = RetryPolicy(max_attempts=MAX_ATTEMPTS)
        self.job = broker.job(lambda key, revision: None, name="job", retry=retry, **options)
        self.job.on_failure(broker.job(print, name="handler"))
        broker.queue("job", lease="12h")
        broker.jobs.schedules()  # registers the queues
        self.engine = engine = broker.backend
        engine.maintenance.stop()
        self.group = engine.group(engine.existing_queue("job"))
        [spec] = [each for each in broker.consumers if each.queue == "job"]
        apply_limits(engine.admin, "job", "default", spec.limits)
        self.running, self.progress = {}, Progress()

    def close(self):
        self.broker.stop()

    def step(self):
        actions = {"enqueue": 8, "race": 3, "advance": 6, "claim": 5, "prefetch": 3, "start": 2}
        actions |= {"settle": 6, "cancel": 0.5, "redrive": 1, "restart": 0.3}
        [action] = self.random.choices(list(actions), list(actions.values()))
        getattr(self, action)()
        self.progress.unstarted = {each for each in self.progress.unstarted if each.is_held}
        self.expire()
        self.check()

    # Producers

    def new_call(self):
        key, self.revision = self.random.choice("abc"), self.revision + 1
        job = self.job.using(
            unique_key=key,
            debounce=self.random.choice([0, DELAY]) / 1000,
            max_delay=MAX_DELAY / 1000,
            ttl=self.random.choice([None, TTL / 1000]),
            ordering_key=key if self.variant == "ordered" else None,
            priority=0 if self.variant == "ordered" else self.random.choice([0, 0, 5]),
        )
        return job.call(key, self.revision)

    def enqueue(self):
        calls = [self.new_call() for _ in range(self.random.choice([1, 1, 3]))]
        for call, handle in zip(calls, self.broker.jobs.enqueue_many(calls), strict=True):
            self.stored(call, self.engine.ids.decode(handle.id))

    def stored(self, call, seq):
        (key, revision), now = json.loads(call.body)["args"], self.engine.now_ms()
        due = now + call.options["unique_key"].debounce_ms
        expires = None if call.options["ttl"] is None else now + TTL
        held = self.newest.get(key)
        old = self.calls.get(held)
        if old is None or old.attempts or old.is_redriven or held in self.running:
            assert seq not in self.calls, "a call that had started was replaced"
            self.calls[seq], self.newest[key] = Call(key, revision, now, due, expires), seq
        else:
            assert seq == held, "a waiting call was not replaced"
            self.calls[seq] = Call(
                key, revision, old.first, min(due, old.first + MAX_DELAY), expires
            )

    def race(self):
        """Commit a put and a claim together, in either order."""
        engine, call, now = self.engine, self.new_call(), self.engine.now_ms()
        [draft] = self.broker.jobs.child_drafts(engine, "job", [call.options])
        draft = replace(draft, body=call.body)
        put = RowsPut(engine, self.group.queue, [row_from_draft(draft, now)], now)
        claim = ClaimTask(engine, self.group, 1, 43_200, engine.session)
        engine.writer.run(CompositeTask(self.random.sample([put, claim], 2)))
        for lease in deliverable_leases(engine, claim):
            self.started(lease)
        self.stored(call, put.op.seqs[0])

    # Consumers

    def deliverable(self):
        now = self.engine.now_ms()
        leased = {*self.running, *[lease.seq for lease in self.progress.unstarted]}
        found = {seq for seq, call in self.calls.items() if call.due <= now} - leased
        if self.variant == "ordered":
            found &= {
                min(s for s, c in self.calls.items() if c.key == call.key)
                for call in self.calls.values()
            }
        if self.variant == "limited":
            busy = {self.calls[seq].key for seq in leased}
            found = {seq for seq in found if self.calls[seq].key not in busy}
        return found

    def take(self, limit, **options):
        expected = self.deliverable()
        leases = self.engine.settle_and_claim(self.group, (), limit, **options).leases
        assert {lease.seq for lease in leases} <= expected, "a call was delivered too early"
        assert bool(leases) == bool(expected) or options, "a due call was not delivered"
        return leases

    def claim(self):
        for lease in self.take(1):
            self.started(lease)

    def prefetch(self):
        if not self.progress.unstarted:
            self.counters = list(self.engine.recalls.row(self.group.queue.id))
            self.progress.unstarted = set(self.take(3, prefetch=self.progress))

    def start(self):
        unstarted = self.progress.unstarted
        if unstarted and self.counters != list(self.engine.recalls.row(self.group.queue.id)):
            self.engine.settle([(lease, UNSTARTED) for lease in unstarted])
        elif unstarted:
            unstarted.remove(lease := min(unstarted, key=lambda each: each.counter))
            self.started(lease)

    def started(self, lease):
        call = self.calls[lease.seq]
        assert json.loads(lease.message.body)["args"] == [call.key, call.revision], "arguments"
        assert call.due <= self.engine.now_ms(), "a call started too early"
        self.running[lease.seq] = lease

    def settle(self):
        if not self.running:
            return
        seq = self.random.choice(list(self.running))
        nack, rejected = Nack(delay_s=RETRY_DELAY / 1000), Rejected()
        how, call = self.random.choice([ACK, ACK, nack, rejected, RELEASED]), self.calls[seq]
        assert not self.engine.settle([(self.running.pop(seq), how)])
        call.attempts += how is nack
        if how is ACK:
            del self.calls[seq]
        elif how is rejected or call.attempts == MAX_ATTEMPTS:
            self.failed(seq)
        elif how is nack:
            call.due = self.engine.now_ms() + RETRY_DELAY

    def failed(self, seq):
        self.dead[seq] = call = self.calls.pop(seq)
        self.failures.append(call.revision)

    # Time and operators

    def advance(self):
        self.clock.advance(self.random.choice([1, 2, 4]))

    def expire(self):
        self.engine.maintenance.expiry.run()
        leased = {*self.running, *[lease.seq for lease in self.progress.unstarted]}
        for seq, call in list(self.calls.items()):
            is_expired = call.expires is not None and call.expires <= self.engine.now_ms()
            if is_expired and seq not in leased:
                self.failed(seq)

    def cancel(self):
        if waiting := sorted(self.calls.keys() - self.running.keys()):
            seq = self.random.choice(waiting)
            assert self.broker.jobs.cancel([self.engine.ids.encode(seq)])
            del self.calls[seq]

    def redrive(self):
        if self.dead:
            seq = self.random.choice(list(self.dead))
            if self.broker.jobs.redrive([self.engine.ids.encode(seq)]):
                old, new = self.dead.pop(seq), self.engine.admin.job_get(seq).seq
                self.calls[new] = Call(old.key, old.revision, 0, 0, None, is_redriven=True)
                self.newest[old.key] = new

    def restart(self):
        self.close()
        self.open()

    def check(self):
        def arguments(queue):
            rows = self.engine.store.range(self.engine.existing_queue(queue).id, 0, 10_000)
            return {row.seq: json.loads(row.body)["args"] for row in rows}

        expected = {seq: [call.key, call.revision] for seq, call in self.calls.items()}
        assert arguments("job") == expected, "the stored arguments differ"
        handled = sorted(status["args"][1] for [status] in arguments("handler").values())
        assert handled == sorted(self.failures), "the failure handlers differ"

    def finish(self):
        """Every remaining call and every handler can be delivered."""
        self.engine.settle([(lease, UNSTARTED) for lease in self.progress.unstarted])
        self.progress.unstarted = set()
        self.clock.advance(60)
        self.expire()
        while self.calls:
            self.claim()
            self.settle()
            self.advance()
            self.expire()
        assert len(self.broker.queue("handler").get_many(10_000)) == len(self.failures), "handlers"


def explore(location, variant, seed, steps=120):
    with closing(Model(location, variant, seed)) as model:
        for _ in range(steps):
            model.step()
        model.finish()


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("variant", VARIANTS)
def test_engine_agrees_with_the_model(location, variant, seed, monkeypatch):
    monkeypatch.setattr("embedq.app.roles._connect_to_postgres", Host)  # for direct engine calls
    explore(location, variant, seed)


FAULTS = {
    "claim in the same commit": (debounce, "is_leased", lambda *_: False),
    "no recall": (debounce, "recall_holders", lambda *_: []),
    "old due time": (ReadyIndex, "reschedule", lambda *_: None),
    "old place in a backlog": (Limiter, "discard", lambda *_: None),
    "started call replaced": (
        debounce_ops,
        "_UNSTARTED_HOLDER",
        debounce_ops._UNSTARTED_HOLDER.replace("AND NOT", "AND TRUE OR NOT"),
    ),
    "no handler": (Transaction, "note_dead", lambda *_: None),
    "handler not indexed": (
        "embedq.broker.jobs.failure_handlers.RowsPut",
        type("Unindexed", (RowsPut,), {"apply": lambda _: None}),
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_planted_faults_are_detected(tmp_path, monkeypatch, fault):
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(20):
            explore(tmp_path / f"{seed}.db", "limited", seed)
