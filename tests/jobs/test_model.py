"""Compares debounced calls and failure handlers with a model, over seeded random operations."""

import json
import random
from contextlib import closing
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from embedq import Broker, Limits, RetryPolicy
from embedq.broker.claims.claim import ClaimTask, deliverable_leases
from embedq.broker.claims.ready import ReadyIndex
from embedq.broker.core import CompositeTask
from embedq.broker.dispositions import ACK, RELEASED, UNSTARTED, Nack, Rejected
from embedq.broker.limits.limiter import Limiter
from embedq.broker.limits.options import apply_limits
from embedq.broker.puts import debounce
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.put import RowsPut
from embedq.broker.settlement.retries import CrashTask, NackTask
from embedq.broker.state import GroupState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome
from embedq.message import ErrorInfo
from embedq.node.host import Host
from embedq.storage.ops import debounce as debounce_ops
from embedq.storage.ops.base import Transaction
from embedq.storage.read.jobs import current_seq, failed_group
from tests.broker.support import Progress

DELAY, MAX_DELAY, TTL, RETRY_DELAY, MAX_ATTEMPTS = 3000, 7000, 12_000, 6000, 3
VARIANTS = ["plain", "small index", "ordered", "some ordered", "limited", "fair", "retained"]
WORKERS = 3


@dataclass
class Call:
    key: str
    revision: int
    first: int
    due: int
    expires: int | None
    ordering_key: str | None
    priority: int
    attempts: int = 0
    is_redriven: bool = False
    inherited_failures: int = 0


class Model:
    def __init__(self, location, variant, seed):
        self.location, self.variant, self.random = location, variant, random.Random(seed)
        self.clock, self.revision = VirtualClock(), 0
        self.calls, self.dead, self.newest, self.failures = {}, {}, {}, []
        self.ran = {}  # the highest revision that has started, by key
        self.open()

    def open(self):
        small = {"head_max": 1, "load_chunk": 1} if self.variant == "small index" else {}
        self.broker = broker = Broker(
            self.location, clock=self.clock, durability="normal", limits=Limits(**small)
        )
        limits = {"concurrency_per_key": 1, "limit_key": lambda key, _: key}
        options = {"limited": limits, "fair": {**limits, "fair": True}}.get(self.variant, {})
        retry = RetryPolicy(max_attempts=MAX_ATTEMPTS)
        self.job = broker.job(lambda key, revision: None, name="job", retry=retry, **options)
        self.job.on_failure(broker.job(print, name="handler"))
        broker.queue("job", lease="12h", retain="1d" if self.variant == "retained" else None)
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
        actions |= {"settle_and_claim": 3, "interrupt": 1, "run_now": 1}
        [action] = self.random.choices(list(actions), list(actions.values()))
        getattr(self, action)()
        self.progress.unstarted = {each for each in self.progress.unstarted if each.is_held}
        self.expire()
        self.check()

    # Producers

    def new_call(self):
        key, self.revision = self.random.choice("abc"), self.revision + 1
        ordering_keys = {"ordered": [key], "some ordered": [None, None, "x", "y"]}
        job = self.job.using(
            unique_key=key,
            debounce=self.random.choice([0, DELAY]) / 1000,
            max_delay=MAX_DELAY / 1000,
            ttl=self.random.choice([None, TTL / 1000]),
            ordering_key=self.random.choice(ordering_keys.get(self.variant, [None])),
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
        order = call.options["ordering_key"], call.options["priority"]
        is_kept = old is None or old.attempts or old.is_redriven or held in self.running
        if is_kept or old.ordering_key != order[0] or (order[0] and old.priority != order[1]):
            assert seq not in self.calls, "a call that had started was replaced"
            self.calls[seq], self.newest[key] = Call(key, revision, now, due, expires, *order), seq
        else:
            assert seq == held, "a waiting call was not replaced"
            self.calls[seq] = Call(
                key, revision, old.first, min(due, old.first + MAX_DELAY), expires, *order
            )
            self.calls[seq].inherited_failures = old.inherited_failures

    def race(self):
        """Commit a put and a claim together, in either order."""
        engine, call, now = self.engine, self.new_call(), self.engine.now_ms()
        [draft] = call.job.producer.child_drafts(engine, "job", [call.options])
        draft = replace(draft, body=call.body)
        put = RowsPut(engine, self.group.queue, [row_from_draft(draft, now)], now)
        claim = ClaimTask(engine, self.group, 1, 43_200, engine.session)
        engine.writer.run(CompositeTask(self.random.sample([put, claim], 2)))
        self.superseded()
        for lease in deliverable_leases(engine, claim):
            self.started(lease)
        self.stored(call, put.op.seqs[0])

    # Consumers

    def older(self, seq, field="key"):
        value = getattr(self.calls[seq], field)
        same = [s for s, call in self.calls.items() if value and getattr(call, field) == value]
        return [each for each in same if each < seq]

    def is_in_backoff(self, seq):
        return self.calls[seq].attempts and self.calls[seq].due > self.engine.now_ms()

    def superseded(self):
        """Remove the calls whose ids the latest claim has pointed at other calls, or failed."""
        now = self.engine.now_ms()
        for seq, call in sorted(self.calls.items()):
            failures = call.attempts + call.inherited_failures
            if call.attempts and (newer := self.engine.reader.read(current_seq, seq)) != seq:
                assert self.is_in_backoff(seq), "a call that could run was superseded"
                assert seq in self.older(newer), "a call was superseded by the wrong one"
                assert self.calls[newer].due <= self.engine.now_ms(), "superseded too early"
                assert failures < MAX_ATTEMPTS, "a call was superseded at its limit"
                self.calls[newer].inherited_failures += failures
                del self.calls[seq]
            elif self.is_in_backoff(seq) and self.engine.reader.read(failed_group, seq):
                assert failures >= MAX_ATTEMPTS, "a call failed before its limit"
                due = [each for each, other in self.calls.items() if other.due <= now]
                assert any(seq in self.older(each) for each in due), "the newest call failed early"
                self.failed(seq)

    def unrestricted(self):
        """Return the calls that only an older call of their unique key can hold back."""
        now = self.engine.now_ms()
        leased = {*self.running, *[lease.seq for lease in self.progress.unstarted]}
        found = {seq for seq, call in self.calls.items() if call.due <= now} - leased
        found = {seq for seq in found if not self.older(seq, "ordering_key")}
        if self.variant in {"limited", "fair"}:
            busy = {self.calls[seq].key for seq in leased}
            found = {seq for seq in found if self.calls[seq].key not in busy}
        return found

    def take(self, limit, pairs=(), **options):
        leases = self.engine.settle_and_claim(self.group, pairs, limit, **options).leases
        self.superseded()
        due = self.unrestricted()
        expected = {seq for seq in due if not self.older(seq)}
        assert {lease.seq for lease in leases} <= expected, "a call was delivered too early"
        is_isolating = self.group.leases and (self.group.isolated or self.group.index.suspects)
        if not (leases or options or pairs or is_isolating):
            assert not expected, "a due call was not delivered"
            in_backoff = [seq for seq in due if self.is_in_backoff(min(self.older(seq)))]
            assert not in_backoff, "a due call waits for the backoff of an older one"
        return leases

    def claim(self, pairs=()):
        if (idle := WORKERS - len(self.running)) > 0:
            for lease in self.take(self.random.randint(1, idle), pairs):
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
        assert call.revision >= self.ran.get(call.key, 0), "a call ran after a newer one"
        assert call.key not in [self.calls[seq].key for seq in self.running], "concurrent calls"
        self.running[lease.seq], self.ran[call.key] = lease, call.revision

    def settle(self):
        assert not self.engine.settle(self.finish_attempt())

    def settle_and_claim(self):
        now = self.engine.now_ms()
        has_expired = any((self.calls[seq].expires or now + 1) <= now for seq in self.running)
        if len(self.running) <= WORKERS and not has_expired:  # `expire` models the expiry
            self.claim(self.finish_attempt())

    def interrupt(self):
        """End an attempt as an expired lease or the crash of its worker does."""
        if self.running:
            lease = self.running.pop(self.random.choice(list(self.running)))
            target = (self.engine, self.group, [lease])
            expiry = NackTask(*target, Outcome.TIMED_OUT, None, 0)
            crash = CrashTask(*target, ErrorInfo.capped("WorkerDied", "killed"))
            self.engine.writer.run(self.random.choice([expiry, crash]))
            self.calls[lease.seq].attempts += 1
            if self.calls[lease.seq].attempts == MAX_ATTEMPTS:
                self.failed(lease.seq)

    def finish_attempt(self):
        if not self.running:
            return []
        seq = self.random.choice(list(self.running))
        nack, rejected = Nack(delay_s=RETRY_DELAY / 1000), Rejected()
        how, call = (
            self.random.choice([ACK, ACK, nack, nack, nack, rejected, RELEASED]),
            self.calls[seq],
        )
        call.attempts += how is nack
        if how is ACK:
            del self.calls[seq]
        elif how is rejected or call.attempts == MAX_ATTEMPTS:
            self.failed(seq)
        elif how is nack:
            call.due = self.engine.now_ms() + RETRY_DELAY
        return [(self.running.pop(seq), how)]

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

    def run_now(self):
        now = self.engine.now_ms()
        if waiting := [seq for seq, call in self.calls.items() if call.due > now]:
            seq = self.random.choice(waiting)
            assert self.broker.jobs.run_now([self.engine.ids.encode(seq)])
            self.calls[seq].due = now

    def redrive(self):
        if self.dead:
            seq = self.random.choice(list(self.dead))
            if self.broker.jobs.redrive([self.engine.ids.encode(seq)]):
                old, new = self.dead.pop(seq), self.engine.admin.job_get(seq).seq
                order = old.ordering_key, old.priority
                self.calls[new] = Call(old.key, old.revision, 0, 0, None, *order, is_redriven=True)
                self.newest[old.key] = new

    def restart(self):
        self.close()
        self.open()

    def check(self):
        def arguments(queue):
            rows = self.engine.store.range(self.engine.existing_queue(queue).id, 0, 10_000)
            return {row.seq: json.loads(row.body)["args"] for row in rows}

        expected = {seq: [call.key, call.revision] for seq, call in self.calls.items()}
        stored, unsettled = arguments("job"), self.engine.store.unsettled
        if self.variant == "retained":
            stored = {seq: stored[seq] for seq in stored if unsettled(seq)}
        assert stored == expected, "the stored arguments differ"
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
    monkeypatch.setattr("embedq.node.roles._connect_to_postgres", Host)  # for direct engine calls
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
    "older call ignored": (debounce, "blocking_predecessors", lambda *_, **__: {}),
    "successor stays blocked": (GroupState, "unblock", lambda *_: None),
    "retry not superseded": (debounce, "can_supersede", lambda *_: False),
    "failures not counted": (debounce, "consecutive_failures", lambda *_: (0, None)),
    "older dead letter redriven": (
        "embedq.storage.read.jobs.holder_of_same_key",
        lambda *_: None,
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
        for seed in range(40):
            explore(tmp_path / f"{seed}.db", ["limited", "plain"][seed % 2], seed)
