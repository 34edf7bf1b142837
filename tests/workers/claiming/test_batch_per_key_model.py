"""Random sequences of operations on ordered batches, compared with a model."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass

import pytest

from embedq import Batch, Reject, RetryPolicy, StaleLease
from embedq.broker.aio import settle_crashed
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.dispositions import ACK, timeout_rejection
from embedq.broker.host import open_engine
from embedq.broker.limits.options import parse_limits
from embedq.broker.state import Waiter
from embedq.ipc.host.progress_recovery import recover_progress
from embedq.message import ErrorInfo, draft
from embedq.workers.calling.runner import Runner
from embedq.workers.claiming.claims import Claimer
from embedq.workers.consumer.spec_factory import make_spec

SIZE, PER_KEY, ATTEMPTS = 6, 4, 3
CAUSE = ErrorInfo("Killed")
RETRY = RetryPolicy(max_attempts=ATTEMPTS, base=1, cap=1, jitter="none")


class NonBlockingClaimer(Claimer):
    def settle_and_claim(self, settlements, limit, timeout=None, **options):
        return super().settle_and_claim(settlements, limit, 0.0, **options)


@dataclass
class Unsettled:
    key: str | None
    attempts: int = 0
    lease: object = None


class Model:
    """The unsettled messages of one group in put order, and its dead letters."""

    def __init__(self):
        self.messages = {}
        self.dead = {}

    def holds(self, lease):
        return lease.seq in self.messages and self.messages[lease.seq].lease is lease

    def start(self, leases):
        for key in {lease.key for lease in leases} - {None}:
            of_key = {seq: each for seq, each in self.messages.items() if each.key == key}
            claimed = [lease.seq for lease in leases if lease.key == key]
            assert claimed == list(of_key)[: min(len(claimed), PER_KEY)]
            assert not any(each.lease for each in of_key.values())
        for lease in leases:
            message = self.messages[lease.seq]
            assert (message.lease, lease.attempt) == (None, message.attempts + 1)
            message.lease = lease

    def end(self, lease, how):
        if not self.holds(lease):
            return
        message = self.messages[lease.seq]
        message.lease = None
        if how in {"fail", "give_up", "release"} and message.key is not None:
            for seq, later in self.messages.items():
                if seq > lease.seq and later.key == message.key:
                    later.lease = None
        message.attempts += how == "fail"
        if how in {"reject", "give_up"} or message.attempts == ATTEMPTS:
            self.dead[lease.seq] = self.messages.pop(lease.seq).key
        elif how == "ack":
            del self.messages[lease.seq]

    def end_call(self, marks, default):
        for lease, mark in marks.items():
            if mark in {"ack", "reject"}:
                self.end(lease, mark)
        failed_keys = set()
        for lease, mark in marks.items():
            how = mark or default
            # A message whose lease was lost, as in a purge, still holds back the later ones.
            self.end(lease, "release" if lease.key in failed_keys else how)
            if how in {"fail", "give_up"} and lease.key is not None:
                failed_keys.add(lease.key)


class Exploration:
    """Applies each operation to an engine and to the models of its groups."""

    def __init__(self, location, clock, seed, coverage):
        self.location, self.clock, self.coverage = location, clock, coverage
        self.random = random.Random(seed)
        self.models = {name: Model() for name in ["a", "b"][: 1 + seed % 2]}
        self.retain_ms = 10**9 if seed % 3 == 0 else None
        self.open()

    def open(self):
        self.engine = engine = open_engine(self.location, clock=self.clock, maintenance=False)
        recover_progress(engine, strict=True)
        self.queue = engine.declare("q", {"max_attempts": ATTEMPTS, "retain_ms": self.retain_ms})
        self.batches, self.runners = [], {}

        def handle(batch: Batch[bytes]):
            self.handler(batch)

        for name in self.models:
            options = {"batch": SIZE, "batch_per_key": PER_KEY, "retry": RETRY}
            spec = make_spec(handle, queue="q", group=name, **options)
            self.runners[name] = Runner(engine, engine.group(self.queue, name), spec)

    def put(self):
        keys = self.random.choices(["x", "x", "x", "y", None], k=self.random.randint(1, 8))
        priorities = self.random.choices([0, 0, 0, 5], k=len(keys))
        drafts = [
            draft(b"m", ordering_key=key, priority=priority)
            for key, priority in zip(keys, priorities, strict=True)
        ]
        for key, receipt in zip(keys, self.engine.put_drafts(self.queue, drafts), strict=True):
            for model in self.models.values():
                model.messages[receipt.seq] = Unsettled(key)

    def claim(self, name=None):
        name = name or self.random.choice(list(self.models))
        runner, fail = self.runners[name], pytest.fail
        claimer = NonBlockingClaimer(runner, Waiter(), is_closed=bool, close=fail, wait=fail)
        if leases := claimer.claim_batch([], SIZE):
            assert len(leases) <= SIZE
            assert not self.queue.paused
            self.models[name].start(leases)
            self.batches.append((runner, self.models[name], leases))
            self.coverage.update(Counter(each.key for each in leases if each.key).values())
        return leases

    def handle(self, runner, model, leases):
        """Run a handler that sets some outcomes, at once or when it ends, and may then raise."""
        choices = ["ack", "reject", "fail", "ack_now", "nack_now", "reject_now", "release_now"]
        marks = {each: self.random.choice(choices + [None] * 20) for each in leases}
        error = self.random.choice([None, None, OSError(), Reject()])

        def handler(batch):
            for index, (lease, mark) in enumerate(marks.items()):
                if mark in {"ack", "reject", "fail"}:
                    getattr(batch, "retry" if mark == "fail" else mark)(index)
                elif mark is not None:
                    how = mark.removesuffix("_now")
                    try:
                        getattr(batch.deliveries[index], how)()
                    except StaleLease:
                        marks[lease] = None
                    outcomes.append((marks[lease] is not None, model.holds(lease)))
                    model.end(lease, "fail" if how == "nack" else how)
            if error is not None:
                raise error

        self.handler, outcomes = handler, []
        self.engine.settle(runner.run(runner.new_invocation(leases)))
        assert all(succeeded == was_held for succeeded, was_held in outcomes)
        default = {type(None): "ack", OSError: "fail", Reject: "give_up"}[type(error)]
        model.end_call(marks, default)

    def end_batch(self):
        if not self.batches:
            return
        engine = self.engine
        runner, model, leases = self.batches.pop(self.random.randrange(len(self.batches)))
        ending = self.random.choice(["crash", "expire", "timeout", "drain", "give_up", *[""] * 8])
        if not ending:
            self.handle(runner, model, leases)
            return
        if ending == "crash":
            asyncio.run(settle_crashed(engine, leases, CAUSE))
        elif ending == "expire":
            for lease in leases:
                engine.stop_auto_renew(lease)
            self.clock.advance(31)
            engine.expire_leases()
        elif ending == "give_up":
            engine.settle([(lease, timeout_rejection(CAUSE, "host")) for lease in leases])
        else:
            count = self.random.randrange(len(leases))
            acked, leases = leases[:count], leases[count:]
            settlements = runner.abandoned(runner.new_invocation(leases), ending)
            engine.settle([(lease, ACK) for lease in acked] + settlements)
            for lease in acked:
                model.end(lease, "ack")
        for lease in leases:
            model.end(lease, {"drain": "release", "give_up": "give_up"}.get(ending, "fail"))

    def kill_host(self):
        self.engine.store.close(clean=False)
        for _, model, leases in self.batches:
            for lease in leases:
                model.end(lease, "fail")
        self.open()
        self.drain()  # only a claim dead-letters a message that has used its last attempt

    def unleased(self):
        """Return a random message that no group has leased, as a list."""
        messages = [pair for model in self.models.values() for pair in model.messages.items()]
        seqs = {seq for seq, _ in messages} - {seq for seq, each in messages if each.lease}
        return self.random.sample(sorted(seqs), min(1, len(seqs)))

    def cancel(self):
        leased = [
            each.seq for _, model, batch in self.batches for each in batch if model.holds(each)
        ]
        seqs = self.unleased()
        assert self.engine.cancel(self.queue, *seqs, *leased) == seqs
        for model in self.models.values():
            model.messages = {seq: each for seq, each in model.messages.items() if seq not in seqs}

    def expire_message(self):
        for seq in self.unleased():
            self.engine.admin.set_expiry("q", seq, self.engine.now_ms() - 1)
            self.engine.maintenance.expiry.run()
            for model in self.models.values():
                if seq in model.messages:
                    model.dead[seq] = model.messages.pop(seq).key

    def purge(self):
        name = self.random.choice([None, *self.models])
        self.engine.admin.purge("q", name)
        for each in self.models if name is None else [name]:
            self.models[each].messages.clear()

    def redrive(self):
        for name, model in self.models.items():
            for seq in list(model.dead)[:2]:
                selection = DeadLetterFilter(ids=(self.engine.ids.encode(seq),), group=name)
                (new,) = self.engine.admin.redrive("q", selection, "test")
                model.messages[new] = Unsettled(model.dead.pop(seq))

    def pause(self):
        self.engine.admin.pause("q", paused=self.random.random() < 0.3)

    def limit(self):
        rate = self.random.choice(["3/s", None, None])
        self.engine.admin.set_limits("q", "a", parse_limits(rate=rate))

    def rebuild(self):
        with self.engine.writer.entry, self.engine.writer.lock:
            for group in self.queue.groups:
                rebuild_index(self.engine, group)

    def wait(self):
        self.clock.advance(2)

    def check(self):
        dead = self.engine.store.dead(self.queue.id, 0, 10_000)
        for name, model in self.models.items():
            group = self.runners[name].group
            assert set(group.leases) == {seq for seq, each in model.messages.items() if each.lease}
            assert {row.seq for row in dead if row.group == group.id} == set(model.dead)
            first = {each.key: seq for seq, each in reversed(model.messages.items())}
            assert group.index.keys.active.items() <= first.items()
            indexed = list(group.index.pending(retries=True))
            assert len(indexed) == len(set(indexed)) or group.index.limiter

    def drain(self):
        """Acknowledge everything, which fails if a message is never delivered."""
        self.engine.admin.pause("q", paused=False)
        while True:
            for _, model, leases in self.batches:
                if held := [lease for lease in leases if model.holds(lease)]:
                    self.engine.ack(*held)
                for lease in held:
                    model.end(lease, "ack")
            self.batches.clear()
            self.wait()
            if not any(self.claim(name) for name in self.models):
                break
        assert not any(model.messages for model in self.models.values())

    def run(self, steps):
        common = [self.put, self.claim, self.claim, self.end_batch, self.end_batch, self.wait]
        rare = [self.cancel, self.expire_message, self.redrive, self.rebuild, self.pause]
        operations = common * 8 + rare * 2 + [self.purge, self.limit, self.kill_host]
        for _ in range(steps):
            self.random.choice(operations)()
            self.check()
        self.drain()


@pytest.mark.long
def test_ordered_batches_match_the_model(storage, clock):
    coverage = Counter()
    for seed in range(6 if storage.is_postgres else 40):
        with storage.database() as location:
            exploration = Exploration(location, clock, seed, coverage)
            try:
                exploration.run(150)
            except AssertionError as error:
                error.add_note(f"seed {seed}")
                raise
            finally:
                exploration.engine.close()
    assert set(coverage) == set(range(1, PER_KEY + 1))
