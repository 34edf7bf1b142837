"""Enforcement of rate and concurrency limits."""

import dataclasses
import random

import pytest

from embedq.broker.claims.claim import ClaimTask
from embedq.broker.core import StoreOnlyTask
from embedq.broker.dispositions import ACK, Released
from embedq.broker.host import open_engine
from embedq.broker.limits.options import parse_limits
from embedq.broker.recovery.lease_recovery import expect_sessions
from embedq.broker.settlement.retries import CrashTask
from embedq.broker.state import Waiter
from embedq.limits import LIMITS
from embedq.message import ErrorInfo
from embedq.policy import QueuePolicy
from embedq.storage.ops import OpenSession
from tests.broker.limits.limit_keys import keys_of, put
from tests.broker.support import commit_together, die, open_test_engine, plain, seqs, wait


def limit(engine, **options):
    engine.admin.set_limits("orders", "default", parse_limits(**options))


def crash(engine, lease):
    engine.writer.run(CrashTask(engine, lease.group, [lease], ErrorInfo("Killed")))


def test_rate_is_a_sliding_window_on_the_monotonic_clock(engine, group, clock):
    limit(engine, rate="3/10s")
    put(engine, "abcdefg")
    assert keys_of(engine.claim(group, 1)) == "a"
    clock.advance(6)
    assert keys_of(engine.claim(group, 9)) == "bc"
    clock.jump(3_600)
    waiter = wait(engine, group)
    assert group.index.next_due() == engine.now_ms() + 4_000
    clock.advance(4)
    engine.maintenance.wake_due()
    assert waiter.woken
    assert [(lease.message.body, lease.attempt) for lease in engine.claim(group, 9)] == [(b"d", 1)]


def test_waiter_is_woken_when_the_rate_of_a_key_allows_it(engine, group, clock):
    limit(engine, rate_per_key="1/s")
    put(engine, "aa")
    engine.claim(group)
    waiter = wait(engine, group)
    engine.maintenance.wake_due()
    assert not waiter.woken
    clock.advance(1)
    engine.maintenance.wake_due()
    assert waiter.woken


def test_long_backlog_of_one_key_does_not_block_others(engine, group):
    limit(engine, concurrency_per_key=1)
    for keys in ("a" * 1_000, "a" * 1_000, "b"):
        put(engine, keys)
    assert [keys_of(engine.claim(group)) for _ in range(3)] == ["a", "b", ""]


ENDINGS = {
    "ack": lambda engine, lease: engine.ack(lease),
    "retry": lambda engine, lease: engine.fail(lease, delay_s=60),
    "reject": lambda engine, lease: engine.reject(lease),
    "release": lambda engine, lease: engine.release([lease]),
    "expiry": lambda engine, _: (engine.clock.advance(3_600), engine.expire_leases()),
    "crash": crash,
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_slot_is_freed_however_the_lease_ends(engine, group, ending):
    limit(engine, concurrency_per_key=1)
    put(engine, "aaa")
    (lease,) = engine.claim(group, 9)
    waiter = wait(engine, group)
    ENDINGS[ending](engine, lease)
    assert waiter.woken
    assert keys_of(engine.claim(group, 9)) == "a"


def test_slot_is_reused_in_the_commit_that_frees_it(engine, group):
    limit(engine, concurrency_per_key=1)
    put(engine, "aa")
    (lease,) = engine.claim(group, 9)
    before = engine.writer.commits
    assert keys_of(engine.settle_and_claim(group, [(lease, ACK)]).leases) == "a"
    assert engine.writer.commits == before + 1


def test_put_does_not_bypass_the_limit_by_direct_handoff(engine, queue, group):
    earlier = wait(engine, group, 9)
    limit(engine, rate="1/s")
    later = wait(engine, group, 9)
    engine.put_many(queue, [b"a", b"b"])
    assert later.woken
    assert earlier.handed_leases() == later.handed_leases() == []


def test_claim_notices_a_put_in_the_same_commit(engine, queue, group):
    limit(engine, rate="1/s")
    engine.claim(group)
    claim = ClaimTask(engine, group, 1, 10, engine.session, waiter=Waiter())
    commit_together(engine, plain(engine, queue, b"a"), claim)
    assert claim.should_retry


def test_throttled_suspect_does_not_block_other_keys(engine, group, clock):
    limit(engine, rate_per_key="1/s")
    put(engine, "ab", max_attempts=2)
    crash(engine, *engine.claim(group))
    (other,) = engine.claim(group, 9)
    assert keys_of([other]) == "b"
    clock.advance(1)
    put(engine, "c")
    assert engine.claim(group, 9) == []  # the final attempt of a suspect runs alone
    engine.ack(other)
    assert keys_of(engine.claim(group, 9) + engine.claim(group, 9)) == "a"


def test_removed_messages_do_not_use_the_rate(engine, queue, group, clock):
    limit(engine, rate_per_key="1/s")
    _, cancelled, acked = put(engine, "aaa")
    put(engine, "a", expires_at_ms=engine.now_ms() + 500)
    last = put(engine, "a")
    engine.claim(group, 9)
    engine.cancel(queue, cancelled)
    engine.settle_by_id(group, acked)
    clock.advance(1)
    assert seqs(engine.claim(group)) == last


def test_release_to_the_tail(engine, group):
    limit(engine, concurrency_per_key=1)
    _, second = put(engine, "aa")
    engine.settle([(*engine.claim(group, 9), Released(tail=True))])
    assert seqs(engine.claim(group)) == [second]


def test_scopes_and_groups_are_independent(engine, queue, group):
    audit = engine.group(queue, "audit")
    limits = parse_limits(rate="1/s", scope=("limit-key", "a"))
    limits += parse_limits(rate="2/s", scope=("limit-key", "b"))
    engine.admin.set_limits("orders", "default", limits)
    put(engine, "aaabbbccc")
    assert keys_of(engine.claim(group, 9)) == "abbccc"
    assert len(engine.claim(audit, 9)) == 9


@pytest.mark.parametrize(
    ("option", "values"), [("concurrency_per_key", (1, 2, None)), ("rate", ("1/s", "2/s", None))]
)
def test_changing_a_limit_keeps_usage_and_order(engine, group, option, values):
    first, second, *rest = put(engine, "aaaaa")
    for value, expected in zip(values, ([first], [second], rest), strict=True):
        limit(engine, **{option: value})
        assert seqs(engine.claim(group, 9)) == expected
    assert group.index.limiter is None


@pytest.mark.parametrize("option", ["rate", "rate_per_key"])
@pytest.mark.parametrize("stop", [die, lambda engine: engine.close()])
def test_rate_and_backlog_survive_a_restart(path, clock, option, stop):
    first = open_test_engine(path, clock)
    group = first.group(first.queue("orders"))
    limit(first, **{option: "2/m"})
    put(first, "aaaaa")
    first.ack(*first.claim(group, 9))
    stop(first)
    clock.advance(59)
    with open_test_engine(path, clock) as second:
        group = second.group(second.queue("orders"))
        assert second.claim(group) == []
        clock.advance(1)
        assert keys_of(second.claim(group, 9)) == "aa"
        clock.advance(120)
        second.maintenance.run_once()
        assert second.store.query(lambda db: db.execute("SELECT * FROM dedup").fetchall()) == []


def test_lease_of_a_client_that_has_not_reconnected_holds_its_slot(path, clock):
    first = open_test_engine(path, clock)
    group = first.group(first.queue("orders"))
    limit(first, concurrency_per_key=1)
    session = OpenSession("client", first.now_ms(), b"t" * 16)
    first.writer.run(StoreOnlyTask(session))
    put(first, "a")
    first.claim(group, session=session.id)
    put(first, "ab", priority=9)  # loaded before the leased message
    die(first)
    with open_test_engine(path, clock) as second:
        expect_sessions(second, [session.token])
        assert keys_of(second.claim(second.group(second.queue("orders")))) == "b"


@pytest.mark.parametrize("seed", range(8))
def test_random_operations_match_a_model(clock, seed):
    rng = random.Random(seed)
    small = dataclasses.replace(LIMITS, head_max=8, load_chunk=4)
    waiting, held, started = {}, {}, []  # waiting: seq -> (key, priority, due)

    def expected():
        now = clock.monotonic()
        recent = [key for at, key in started if at > now - 3]
        running = [key for key, _, _ in held.values()]
        allowed = [
            (-priority, seq)
            for seq, (key, priority, due) in waiting.items()
            if due <= now and len(recent) < 7 and recent.count(key) < 3 and running.count(key) < 2
        ]
        return min(allowed)[1] if allowed else None

    with open_engine(":memory:", clock=clock, limits=small, maintenance=False) as engine:
        group = engine.group(engine.queue("orders", QueuePolicy(max_attempts=0)))
        limit(engine, rate="7/3s", rate_per_key="3/3s", concurrency_per_key=2)
        for action in rng.choices("pcsti", (5, 6, 7, 2, 0.3), k=400):
            if action == "p":
                key, priority = rng.choice("aaabbcd"), rng.choice((0, 0, 5))
                waiting[put(engine, key, priority=priority)[0]] = key, priority, 0
            elif action == "c":
                leases = engine.claim(group, rng.choice((1, 3)))
                assert leases or expected() is None
                for lease in leases:
                    assert lease.seq == expected()
                    held[lease] = waiting.pop(lease.seq)
                    started.append((clock.monotonic(), held[lease][0]))
            elif action == "s" and held:
                lease = rng.choice(list(held))
                key, priority, _ = held.pop(lease)
                if rng.random() < 0.7:
                    engine.ack(lease)
                else:
                    engine.fail(lease, delay_s=1)
                    waiting[lease.seq] = key, priority, clock.monotonic() + 1
            elif action == "t":
                clock.advance(1)
            elif action == "i":
                engine.interrupted()
    assert len(started) > 30
