"""The fast paths for claiming and acknowledging one plain message."""

import random
import sqlite3

import pytest

from embedq.broker.claims.large_bodies import LARGE_BODY_BYTES
from embedq.broker.claims.single import AckOneTask, ClaimOneTask, claim_one
from embedq.broker.dispositions import ACK, RELEASED, Nack
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Reason
from embedq.errors import GroupNotFound, StoreBusy
from embedq.message import Draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import Ack as AckOp, Start
from tests.broker.support import TIMEOUT_S, commit_together, open_test_engine, seqs
from tests.storage.faults import error_of, fail_at


@pytest.fixture
def loaded(path, engine, queue, group):
    """A group with the messages 2 to 4 in its ready index, in a database file."""
    engine.put_many(queue, [b"body"] * 4)
    engine.ack(*engine.claim(group))
    return group


def fail_once(store, statement, error):
    fail_at(store, statement, error)
    store._tx.execute = store._execute  # also the statements of operations


def run_workload(path, seed, *, fast):
    """Run random operations, and yield the observable state after each."""
    rng, clock = random.Random(seed), VirtualClock()
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("q", QueuePolicy(retain_ms=60_000 if seed % 3 == 1 else None))
        groups = [engine.group(queue, name) for name in ("ab" if seed % 3 == 2 else "a")]
        held = []
        for _ in range(200):
            choice, group = rng.random(), rng.choice(groups)
            if choice < 0.2:
                engine.put_many(queue, [b"body"] * 2)
            elif choice < 0.23:
                expiring = {"expires_at_ms": engine.now_ms() + 1000}
                options = rng.choice([{"priority": 3}, {"ordering_key": "k"}, expiring])
                engine.put_drafts(queue, [Draft(b"body", **options)])
            elif choice < 0.26:
                engine.pause(queue, paused=rng.random() < 0.3)
            elif choice < 0.28:
                clock.advance(rng.choice([2, 100]))
                engine.expire_leases()
            elif choice < 0.65:
                held += engine.wait_claim(group, 1, 0) if fast else engine.claim(group)
            elif held:
                pairs = [(held.pop(0), rng.choice([*[ACK] * 8, RELEASED, Nack()]))]
                yield seqs(engine.settle(pairs if fast else iter(pairs)))
            yield [(each.message, each.attempt, each.counter, each.deadline) for each in held]
            yield engine.admin.queue_stats("q")
            yield engine.store.connection.execute(
                "SELECT seq,grp,attempt,counter,session,started,ended,outcome FROM delivery"
            ).fetchall()


@pytest.mark.parametrize("seed", range(6))
def test_fast_paths_have_the_effect_of_the_general_ones(tmp_path, monkeypatch, seed):
    fast = list(run_workload(tmp_path / "fast.db", seed, fast=True))
    for op in (Start, AckOp):
        monkeypatch.delattr(op, "execute_alone")
    assert fast == list(run_workload(tmp_path / "general.db", seed, fast=False))


def run_puts(path, seed, *, inline):
    """Put messages with random options, and yield what is stored and delivered."""
    rng, clock = random.Random(seed), VirtualClock()
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        if not inline:
            engine.writer.put = lambda *_: False
        for _ in range(100):
            options = {
                "available_at_ms": engine.now_ms() + 2000,
                "expires_at_ms": engine.now_ms() + 5000,
                "priority": 3,
                "ordering_key": rng.choice("ab"),
                "dedup_key": rng.choice("ab"),
                "headers": {"name": "value"},
                "max_attempts": 2,
            }
            draft = Draft(b"body", **dict(rng.sample(list(options.items()), rng.randrange(4))))
            receipts = engine.put_drafts(queue, [draft] * rng.choice([1, 1, 2]))
            yield [(receipt.seq, receipt.duplicate) for receipt in receipts]
            yield engine.store.range(queue.id, 0, 1000)
            clock.advance(rng.randrange(2))
            for lease in engine.claim(group, rng.choice([1, 2])):
                yield lease.seq
                engine.ack(lease)


@pytest.mark.parametrize("seed", range(2))
def test_inline_put_with_options_has_the_effect_of_its_task(tmp_path, seed):
    inline = list(run_puts(tmp_path / "inline.db", seed, inline=True))
    assert inline == list(run_puts(tmp_path / "task.db", seed, inline=False))


def test_second_ack_in_one_commit_is_stale(engine, loaded):
    (lease,) = claim_one(engine, loaded)
    first, second = AckOneTask(engine, lease), AckOneTask(engine, lease)
    claims = [ClaimOneTask(engine, loaded) for _ in range(3)]
    commit_together(engine, first, second, *claims)
    assert (first.stale, second.stale, loaded.acked) == ([], [lease], 2)
    assert [seqs(claim.leases) for claim in claims] == [[3], [4], []]


@pytest.mark.parametrize("body", [b"damaged", 5, "body"])
def test_corrupt_message_is_dead_lettered(engine, queue, loaded, body):
    engine.store.connection.execute("UPDATE msg SET body=? WHERE seq=2", (body,))
    assert seqs(engine.wait_claim(loaded, 1, 0)) == [3]
    assert [row.reason for row in engine.store.dead(queue.id, 0, 9)] == [Reason.CORRUPT]


def test_missing_message_is_skipped(engine, loaded):
    engine.store.connection.execute("DELETE FROM msg WHERE seq=2")
    assert seqs(engine.wait_claim(loaded, 1, 0)) == [3]


def test_large_bodies_are_read_outside_the_commit(engine, queue, loaded):
    engine.ack(*engine.claim(loaded, 3))
    body = bytes(LARGE_BODY_BYTES + 1)
    engine.put_many(queue, [body] * 2)
    for _ in range(2):
        assert [lease.message.body for lease in claim_one(engine, loaded)] == [body]
        assert queue.has_large_bodies


def test_removed_group_is_reported(engine, loaded):
    engine.group(loaded.queue, "other")
    engine.admin.remove_group("orders", "default")
    with pytest.raises(GroupNotFound):
        engine.wait_claim(loaded, 1, 0)


@pytest.mark.parametrize("interrupt", [False, True])
@pytest.mark.parametrize("statement", ["BEGIN", "INSERT", "SELECT seq,queue", "COMMIT"])
def test_failed_claim_uses_no_attempt(engine, loaded, statement, interrupt):
    error = KeyboardInterrupt() if interrupt else error_of(sqlite3.SQLITE_BUSY)
    fail_once(engine.store, statement, error)
    with pytest.raises(KeyboardInterrupt if interrupt else StoreBusy):
        claim_one(engine, loaded)
    (lease,) = engine.wait_claim(loaded, 1, TIMEOUT_S)
    assert (lease.seq, lease.attempt) == (2, 1)


@pytest.mark.parametrize("interrupt", [False, True])
@pytest.mark.parametrize("statement", ["BEGIN", "DELETE FROM d", "DELETE FROM m", "COMMIT"])
def test_failed_ack_can_be_repeated(engine, loaded, statement, interrupt):
    pairs = [(lease, ACK) for lease in claim_one(engine, loaded)]
    error = KeyboardInterrupt() if interrupt else error_of(sqlite3.SQLITE_BUSY)
    fail_once(engine.store, statement, error)
    with pytest.raises(KeyboardInterrupt if interrupt else StoreBusy):
        engine.settle(pairs)
    assert engine.settle(pairs) == []
    assert engine.admin.queue_stats("orders").length == 2
