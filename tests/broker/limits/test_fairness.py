"""The turns of keys in a group with `fair=True`."""

import dataclasses
import random
import tracemalloc
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import pytest

from embedq.broker.claims.claim import ClaimTask, ReleaseAbandonedTask, deliverable_leases
from embedq.broker.claims.ready import SeqSet
from embedq.broker.claims.refill import refill_index
from embedq.broker.dispositions import UNSTARTED
from embedq.broker.host import open_engine
from embedq.broker.limits import fair as fair_limiter, limiter, scope
from embedq.broker.limits.options import parse_limits
from embedq.clock import VirtualClock
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.policy import QueuePolicy
from tests.broker.limits.limit_keys import keys_of, put
from tests.broker.support import LEASE_S, Progress, die, open_test_engine, seqs


def fair(**options):
    return parse_limits(fair=True, key_header="limit-key", **options)


def declare(engine, limits=None):
    engine.admin.set_limits("orders", "default", fair() if limits is None else limits)


def prefetch(engine, group, count):
    while True:
        task = ClaimTask(engine, group, count, LEASE_S, engine.session, prefetch=Progress())
        engine.writer.run(task)
        leases = deliverable_leases(engine, task)
        if leases or not (task.should_retry or task.needs_refill is not None):
            return leases
        if task.needs_refill is not None:
            refill_index(engine, group, task.needs_refill, count)


def test_keys_take_turns_within_each_priority(engine, group):
    declare(engine)
    put(engine, "aaaabbc")
    put(engine, "xxy", priority=5)
    assert keys_of(engine.claim(group, 5)) == "xyxab"
    put(engine, "d")
    assert keys_of(engine.claim(group, 9)) == "cabdaa"


def test_higher_priority_does_not_use_the_turn_of_a_lower_one(engine, group):
    declare(engine)
    put(engine, "ababab")
    order = ""
    for _ in range(4):
        put(engine, "a", priority=5)
        order += keys_of(engine.claim(group, 2))[1]
    assert order == "abab"


def test_messages_without_the_header_share_one_key(engine, queue, group):
    declare(engine)
    engine.put_many(queue, [b"-"] * 3)
    put(engine, "aa")
    assert keys_of(engine.claim(group, 9)) == "-a-a-"


def test_other_groups_keep_the_order_of_the_puts(engine, queue, group):
    audit = engine.group(queue, "audit")
    declare(engine)
    put(engine, "aaab")
    assert [keys_of(engine.claim(each, 9)) for each in (group, audit)] == ["abaa", "aaab"]


def test_removing_the_setting_restores_the_order_of_the_puts(engine, group):
    declare(engine)
    put(engine, "aaaabb")
    assert keys_of(engine.claim(group, 2)) == "ab"
    declare(engine, ())
    assert keys_of(engine.claim(group, 9)) == "aaab"


def test_seek_and_purge(engine, group):
    engine.declare("orders", {"retain_ms": 60_000})
    declare(engine)
    first, *_ = put(engine, "aaabb")
    engine.ack(*engine.claim(group, 3))
    engine.admin.seek("orders", "default", first)
    assert keys_of(engine.claim(group, 4)) == "abab"
    engine.admin.purge("orders")
    put(engine, "ccd")
    assert keys_of(engine.claim(group, 9)) == "cdc"


def test_expired_messages_do_not_use_turns(engine, group, clock):
    declare(engine)
    put(engine, "aaa", expires_at_ms=engine.now_ms() + 1)
    put(engine, "abb")
    clock.advance(1)
    assert keys_of(engine.claim(group)) == "a"


def test_prefetch_ends_at_the_turn_of_a_key_that_it_has_filled(engine, group):
    declare(engine, fair(concurrency_per_key=1, scope=("limit-key", "a")))
    put(engine, "aapppp")
    assert keys_of(prefetch(engine, group, 9)) == "ap"


@pytest.mark.slow
@pytest.mark.parametrize("stop", [die, lambda engine: engine.close()], ids=["killed", "closed"])
def test_new_key_behind_a_backlog_after_a_restart(location, clock, stop):
    first = open_test_engine(location, clock)
    group = first.group(first.queue("orders"))
    declare(first)
    for keys in ("a" * 5_000, "b" * 5_000, "c"):
        put(first, keys)
    first.ack(*first.claim(group))
    stop(first)
    with open_test_engine(location, clock) as second:
        order = keys_of(second.claim(second.group(second.queue("orders")), 5))
    assert sorted(order[:3]) == ["a", "b", "c"]
    assert order[3:] == order[:3].replace("c", "")


@pytest.mark.slow
def test_scan_of_a_backlog_takes_short_steps_and_little_memory(engine, group, monkeypatch):
    declare(engine)
    for keys in ("a" * 10_000, "b" * 10_000, "ab" * 5_000, "c"):
        put(engine, keys)
    engine.interrupted()
    steps, take = [], limiter.Limiter.take

    def counted(self, *args, **kwargs):
        taken = take(self, *args, **kwargs)
        steps.append(self._scanned)
        return taken

    monkeypatch.setattr(limiter.Limiter, "take", counted)
    tracemalloc.start()
    try:
        assert keys_of(engine.claim(group, 3)) == "abc"
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sum(steps) == 30_001
    assert max(steps) <= 2 * fair_limiter._FAIR_SCAN_BATCH
    assert size < 30 * 30_000


def test_claims_do_not_wait_for_a_producer_that_outpaces_the_scan(engine, group, monkeypatch):
    monkeypatch.setattr(fair_limiter, "_FAIR_SCAN_BATCH", 4)
    declare(engine)
    engine.claim(group)
    leases = []
    for _ in range(6):
        put(engine, "a" * 20)
        task = ClaimTask(engine, group, 1, LEASE_S, engine.session)
        engine.writer.run(task)
        leases += task.leases
    assert len(leases) == 3
    put(engine, "b")
    assert "b" in keys_of(engine.claim(group, 2))


@pytest.mark.parametrize("is_scanned_again", [False, True])
def test_key_keeps_its_turn_if_a_prefetched_message_is_cancelled(
    engine, queue, group, is_scanned_again
):
    declare(engine)
    first, *_ = put(engine, "abb")
    engine.settle([(lease, UNSTARTED) for lease in prefetch(engine, group, 2)])
    if is_scanned_again:
        put(engine, "x", priority=5)
        assert keys_of(engine.claim(group)) == "x"
    put(engine, "a")
    engine.cancel(queue, first)
    assert keys_of(engine.claim(group, 3)) == "abb"


def test_key_without_messages_loses_its_turn(engine, queue, group):
    declare(engine)
    first, *_ = put(engine, "abbcc")
    engine.settle([(lease, UNSTARTED) for lease in prefetch(engine, group, 1)])
    engine.cancel(queue, first)
    assert keys_of(engine.claim(group)) == "b"
    put(engine, "a")
    assert keys_of(engine.claim(group, 3)) == "cba"


def test_keys_keep_their_turns_if_a_claim_is_abandoned(engine, group):
    declare(engine)
    put(engine, "aabbcc")
    engine.claim(group)
    task = ClaimTask(engine, group, 1, LEASE_S, engine.session)
    engine.writer.run(task)
    engine.writer.run(ReleaseAbandonedTask(engine, group, task))
    assert keys_of(engine.claim(group, 3)) == "bca"


def put_by_name(engine, keys, **options):
    drafts = [draft(key.encode(), 0, None, **options) for key in keys]
    engine.put_drafts(engine.queue("orders"), drafts)


def compute_keys(engine):
    """Answer one request for keys, and return the number of keys."""
    exchange = partial(engine.admin.limit_keys_exchange, "orders", "default")
    keys = {seq: (body.decode(), 1) for seq, (_, body) in exchange({}).items()}
    exchange(keys)
    return len(keys)


def test_known_keys_run_while_the_keys_of_an_import_are_computed(engine, group):
    declare(engine, fair(computed_key=True))
    put(engine, "bb")
    put_by_name(engine, "a" * 200)
    put(engine, "c")
    put_by_name(engine, "d")
    assert keys_of(engine.claim(group, 9)) == "bcb"
    assert compute_keys(engine) == 128
    assert keys_of(engine.claim(group, 2)) == "aa"
    assert compute_keys(engine) == 73
    assert keys_of(engine.claim(group, 3)) == "ada"


def test_unknown_keys_delay_no_other_priority_or_job(engine, group):
    declare(engine, fair(computed_key=True, scope=("job", "f")))
    engine.put_drafts(engine.queue("orders"), [draft(b"f", 0, {"job": "f"}, priority=5)])
    put(engine, "pp")
    assert keys_of(engine.claim(group)) == "p"
    compute_keys(engine)
    assert seqs(engine.claim(group)) == [1]


def test_released_prefetch_keeps_its_computed_keys(engine, group):
    declare(engine, fair(computed_key=True))
    put_by_name(engine, "aaaabb")
    assert not engine.claim(group)
    compute_keys(engine)
    leases = prefetch(engine, group, 3)
    engine.settle([(lease, UNSTARTED) for lease in leases])
    assert seqs(engine.claim(group, 3)) == seqs(leases)


def test_running_call_with_an_unknown_key_keeps_its_slot(engine, group):
    put_by_name(engine, "a")
    (running,) = engine.claim(group)
    declare(engine, fair(computed_key=True, concurrency_per_key=1))
    put(engine, "ab")
    assert not engine.claim(group, 2)
    compute_keys(engine)
    assert keys_of(engine.claim(group, 2)) == "b"
    engine.ack(running)
    assert keys_of(engine.claim(group, 2)) == "a"


@pytest.mark.slow
@pytest.mark.parametrize("backlog", ["stored", "computed", "low priority", "changed limits"])
def test_restarts_favour_no_key(location, clock, backlog):
    computed, tenants, served = backlog == "computed", "abcdef", Counter()
    with open_test_engine(location, clock) as engine:
        engine.group(engine.queue("orders"))
        declare(engine, fair(computed_key=computed))
        (put_by_name if computed else put)(engine, "".join(key * 70 for key in tenants))
    for restart in range(20):
        with open_test_engine(location, clock) as engine:
            group = engine.group(engine.queue("orders"))
            if backlog == "low priority":
                put(engine, "x", priority=5)
                engine.ack(*engine.claim(group))
            elif backlog == "changed limits":
                declare(engine, ())
                declare(engine, fair(concurrency_per_key=restart + 1))
            elif computed:  # the oldest calls run before the other keys are known
                assert not engine.claim(group)
                compute_keys(engine)
                engine.ack(*engine.claim(group, 3))
                while compute_keys(engine):
                    pass
            leases = engine.claim(group, 2)
            served.update(keys_of(leases))
            engine.ack(*leases)
    assert min(served[key] for key in tenants[2:]) >= 2
    assert max(served.values()) < 16


def test_keys_that_are_put_after_a_restart_keep_the_order_of_the_puts(location, clock):
    with open_test_engine(location, clock) as engine:
        engine.group(engine.queue("orders"))
        declare(engine)
    with open_test_engine(location, clock) as engine:
        put(engine, "abcdefgh")
        assert keys_of(engine.claim(engine.group(engine.queue("orders")), 8)) == "abcdefgh"


def test_seq_set_matches_a_set():
    rng, packed, expected = random.Random(0), SeqSet(), set()
    for _ in range(500):
        seq = rng.choice((0, 1020, 2**40)) + rng.randrange(8)
        if rng.random() < 0.4:
            packed.add(seq)
            expected.add(seq)
        else:
            assert packed.discard(seq) == (seq in expected)
            expected.discard(seq)
        assert len(packed.blocks) == len({each // 1024 for each in expected})
    assert list(packed) == sorted(expected)


@dataclass
class Message:
    job: str
    key: str
    priority: int
    due: float
    ordering_key: str | None
    is_by_name: bool


class Model:
    """Checks each delivery against the documented rules, without predicting the exact order.

    The jobs "f" and "g" are fair, and "p" and "q" are not. The seed selects their limits, and
    whether some messages of "f" have no stored key. Those must obey the limits, but need no turn
    until their keys are computed.
    """

    def __init__(self, location, seed):
        self.location, self.random, self.clock = location, random.Random(seed), VirtualClock()
        self.jobs = ("f", "ffg", "ffp", "ffgpq")[seed % 4]
        self.computes_keys = seed % 3 == 2
        self.slots = {job: self.random.choice((None, None, 1, 2)) for job in "fgq"}
        self.rates = {job: self.random.choice((None, None, 2)) for job in "fgq"}
        self.waiting, self.held, self.starts, self.deliveries = {}, {}, [], 0
        #: The turns that were taken while a turn with an allowed message was waiting.
        self.passed_by = defaultdict(set)
        #: The messages whose computed key the host knows.
        self.computed = set()
        self.open()
        limits = []
        for job, rate in self.rates.items():
            limits += parse_limits(
                fair=job != "q",
                key_header="limit-key",
                concurrency_per_key=self.slots[job],
                rate_per_key=rate and f"{rate}/3s",
                scope=("job", job),
                computed_key=self.computes_keys and job == "f",
            )
        declare(self.engine, limits)

    def open(self):
        small = dataclasses.replace(LIMITS, head_max=8, load_chunk=4, ballast_bytes=0)
        self.engine = open_engine(
            self.location, durability="normal", clock=self.clock, limits=small, maintenance=False
        )
        self.queue = self.engine.queue("orders", QueuePolicy(max_attempts=0))
        self.group = self.engine.group(self.queue)

    def close(self):
        self.engine.close()

    def run(self, steps):
        weights = {"put": 5, "claim": 6, "settle": 8, "advance": 2, "cancel": 1, "recall": 2}
        weights |= {"interrupt": 0.2, "restart": 0.1, "compute": 2 * self.computes_keys}
        for action in self.random.choices(list(weights), list(weights.values()), k=steps):
            getattr(self, action)()
            ready = {self.turn_of(each) for each in self.known().values()}
            for turn in self.passed_by.keys() - ready:
                del self.passed_by[turn]
            assert self.group.current_floor() < min([*self.waiting, *self.group.leases, 2**62])
        while self.waiting or self.held:
            self.advance()
            self.compute()
            self.claim()
            self.ack_all()
        assert self.deliveries > steps // 8

    @staticmethod
    def turn_of(message):
        return message.priority, (message.job, message.key) if message.job in "fg" else "shared"

    def ready(self):
        unsettled = self.waiting | {lease.seq: each for lease, each in self.held.items()}
        first = {each.ordering_key: seq for seq, each in sorted(unsettled.items(), reverse=True)}
        return {
            seq: each
            for seq, each in self.waiting.items()
            if each.due <= self.clock.monotonic()
            and (each.ordering_key is None or first[each.ordering_key] == seq)
        }

    def is_allowed(self, message):
        name, since = (message.job, message.key), self.clock.monotonic() - 3
        running = sum((each.job, each.key) == name for each in self.held.values())
        recent = sum(each == name and at > since for at, each in self.starts)
        slots, rate = self.slots.get(message.job), self.rates.get(message.job)
        return not (slots and running >= slots) and not (rate and recent >= rate)

    def known(self):
        return {n: x for n, x in self.ready().items() if n in self.computed or not x.is_by_name}

    def allowed(self):
        return {seq: each for seq, each in self.known().items() if self.is_allowed(each)}

    def scan(self):
        limiter = self.group.index.limiter
        while True:
            limiter.can_deliver(self.engine.now_ms())
            if limiter.needs_refill is not None:
                refill_index(self.engine, self.group, limiter.needs_refill, 1)
            elif not limiter.should_retry:
                return

    def compute(self):
        exchange = partial(self.engine.admin.limit_keys_exchange, "orders", "default")
        self.scan()
        keys = {seq: (body.decode(), 1) for seq, (_, body) in exchange({}).items()}
        exchange(keys)
        self.scan()  # counts the leases whose keys were unknown
        self.computed |= keys.keys() & self.waiting.keys()

    def put(self):
        choice = self.random.choice
        job, key, priority = choice(self.jobs), choice("aaabbcde"), choice((0, 0, 0, 5))
        delay, ordering_key = choice([(0, None)] * 4 + [(2, None), (0, "x"), (0, "y")])
        is_by_name = self.computes_keys and job == "f" and choice((False, True))
        message = draft(
            key.encode(),
            0,
            {"job": job} if is_by_name else {"job": job, "limit-key": key},
            priority=priority,
            ordering_key=ordering_key,
            available_at_ms=self.engine.now_ms() + 1000 * delay if delay else None,
        )
        for seq in seqs(self.engine.put_drafts(self.queue, [message] * choice((1, 1, 2, 9)))):
            due = self.clock.monotonic() + delay
            self.waiting[seq] = Message(job, key, priority, due, ordering_key, is_by_name)

    def claim(self):
        count = self.random.choice((1, 1, 4))
        claim = prefetch if self.random.random() < 0.3 else type(self.engine).claim
        leases = claim(self.engine, self.group, count)
        assert leases or not self.allowed(), "a worker is idle"
        for lease in leases:
            self.check_delivery(lease.seq)
            message = self.held[lease] = self.waiting.pop(lease.seq)
            self.starts.append((self.clock.monotonic(), (message.job, message.key)))
            self.computed.discard(lease.seq)
            self.deliveries += 1

    def check_delivery(self, seq):
        allowed = self.allowed()
        assert seq in allowed, "the message is not allowed"
        turn = self.turn_of(allowed[seq])
        assert turn[0] == max(each.priority for each in allowed.values()), "wrong priority"
        assert seq == min(n for n, each in allowed.items() if self.turn_of(each) == turn), "order"
        self.passed_by.pop(turn, None)
        for other in set(map(self.turn_of, allowed.values())) - {turn}:
            if other[0] == turn[0]:
                assert turn not in self.passed_by[other], "a second turn"
                self.passed_by[other].add(turn)

    def recall(self):
        """Release a prefetch, which must change nothing."""
        claimed = []
        for _ in range(2):
            leases = prefetch(self.engine, self.group, 5)
            claimed.append(seqs(leases))
            self.engine.settle([(lease, UNSTARTED) for lease in leases])
        assert all(first == second for first, second in zip(*claimed, strict=False)), "lost turn"

    def settle(self):
        if not self.held:
            return
        lease = self.random.choice(list(self.held))
        message, ending = self.held.pop(lease), self.random.choice("aaaafr")
        if ending == "a":
            self.engine.ack(lease)
            return
        self.waiting[lease.seq] = message
        if ending == "f":
            self.engine.fail(lease, delay_s=1)
            message.due = self.clock.monotonic() + 1
        else:
            self.engine.release([lease])

    def ack_all(self):
        self.engine.ack(*self.held)
        self.held.clear()

    def advance(self):
        self.clock.advance(1)

    def cancel(self):
        for seq in self.random.sample(list(self.waiting), min(3, len(self.waiting))):
            assert self.engine.cancel(self.queue, seq) == [seq]
            del self.waiting[seq]

    def interrupt(self):
        self.engine.interrupted()
        self.passed_by.clear()
        self.computed &= self.group.index.limiter._computed_keys.keys()
        if self.slots["f"] and any(each.is_by_name for each in self.held.values()):
            self.compute()  # the limit cannot be checked without the keys of running calls

    def restart(self):
        self.ack_all()
        self.close()
        self.open()
        self.passed_by.clear()
        self.computed.clear()


def run_model(location, seed, monkeypatch):
    monkeypatch.setattr(fair_limiter, "_FAIR_SCAN_BATCH", 3)
    with closing(Model(location, seed)) as model:
        model.run(250)


@pytest.mark.long
def test_random_operations_follow_the_rules(storage, monkeypatch):
    for seed in range(4 if storage.is_postgres else 24):
        with storage.database() as location:
            run_model(location, seed, monkeypatch)


def _rank_without_turns(self, key, rank, original=scope.Turns.rank):
    original(self, key, rank)
    return rank


def _first_after_unknown_keys(self, original=scope.FairScope.first):
    return None if self.unknown else original(self)


FAULTS = {
    "no turns": (scope.Turns, "rank", _rank_without_turns),
    "a turn never ends": (scope.Turns, "end", lambda *_: None),
    "a released prefetch uses a turn": (scope.Turns, "restore", lambda *_: None),
    "known keys wait for unknown ones": (scope.FairScope, "first", _first_after_unknown_keys),
    "incomplete scan": (fair_limiter.FairLimiter, "_is_outpaced", lambda *_: True),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_model_detects_a_planted_fault(tmp_path, monkeypatch, fault):
    monkeypatch.setattr(*FAULTS[fault])

    def run_all():
        for seed in range(24):
            run_model(tmp_path / f"{seed}.db", seed, monkeypatch)

    with pytest.raises(AssertionError, match=r"turn|order|priority|idle"):
        run_all()
