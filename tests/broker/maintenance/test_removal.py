"""Cancelled, dropped, expired and retained messages do not slow other calls down."""

import asyncio

import pytest

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.dispositions import UNSTARTED
from embedq.broker.engine import Engine
from embedq.broker.maintenance import expiry
from embedq.message import draft
from embedq.policy import QueuePolicy
from tests.broker.support import die, open_test_engine, seqs

OPTIONS = {
    "plain": lambda _: {},
    "priority": lambda n: {"priority": n % 3},
    "delayed": lambda n: {"available_at_ms": 10_000 - n},
    "one key": lambda _: {"ordering_key": "key"},
    "many keys": lambda n: {"ordering_key": str(n)},
}
each_kind = pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)


@pytest.fixture
def commits(engine, monkeypatch):
    batches, commit = [], engine.store.commit
    monkeypatch.setattr(engine.store, "commit", lambda ops: (batches.append(ops), commit(ops)))
    return batches


def put(engine, queue, count, options=OPTIONS["plain"], **shared):
    drafts = [draft(b"x", **options(n), **shared) for n in range(count)]
    return seqs(engine.put_drafts(queue, drafts))


@each_kind
def test_claims_do_not_commit_for_cancelled_messages(engine, queue, group, commits, options):
    engine.claim(group)
    stored = put(engine, queue, 100, options)
    kept = stored[9::10]
    engine.cancel(queue, *set(stored[:50]) - set(kept))
    for seq in set(stored[50:]) - set(kept):
        engine.cancel(queue, seq)
    commits.clear()
    delivered = []
    while leases := engine.claim(group):
        delivered += seqs(leases)
        engine.ack(*leases)
    assert sorted(delivered) == kept
    assert len(commits) == 2 * len(kept)


@each_kind
def test_claims_do_not_commit_for_dropped_messages(engine, commits, options):
    queue = engine.queue("latest", QueuePolicy(max_length=10, when_full="drop_oldest"))
    groups = [engine.group(queue, name) for name in "ab"]
    for group in groups:
        engine.claim(group)
    for _ in range(10):
        latest = put(engine, queue, 10, options)
    commits.clear()
    assert all(engine.claim(group)[0].seq in latest for group in groups)
    assert len(commits) == len(groups)


def put_expired(engine, queue, count, options=OPTIONS["plain"]):
    return put(engine, queue, count, options, expires_at_ms=engine.now_ms() - 5)


def sqlite_steps(engine, call):
    steps = []
    engine.store.connection.set_progress_handler(lambda: steps.append(None), 1)
    call()
    engine.store.connection.set_progress_handler(None, 0)
    return len(steps)


@each_kind
@pytest.mark.parametrize("limit", [1, 100])
def test_claim_expires_messages_in_batches(engine, queue, group, commits, options, limit):
    put_expired(engine, queue, 1_000, options)
    fresh = put(engine, queue, 1, options)
    assert seqs(engine.claim(group, limit)) == fresh
    assert len(commits) < 60
    assert queue.dead == engine.events.count("dead") == engine.events.count("expired") == 1_000


@pytest.mark.parametrize("is_async", [False, True])
def test_timeout_holds_behind_expired_messages(engine, queue, group, clock, monkeypatch, is_async):
    put_expired(engine, queue, 100)
    fresh = put(engine, queue, 1)
    commit = engine.store.commit
    monkeypatch.setattr(engine.store, "commit", lambda ops: (clock.advance(1), commit(ops)))
    if is_async:
        assert asyncio.run(engine.await_claim(group, timeout=3)) == []
    else:
        assert engine.wait_claim(group, timeout=3) == []
    assert queue.dead == 2
    assert seqs(engine.claim(group)) == fresh


@pytest.mark.parametrize("retain_ms", [None, 60_000])
@pytest.mark.parametrize("names", ["", "a", "ab"])
def test_one_maintenance_pass_expires_a_backlog(engine, commits, monkeypatch, names, retain_ms):
    monkeypatch.setattr(expiry, "BATCH_SIZE", 250)
    queue = engine.queue("prices", QueuePolicy(retain_ms=retain_ms))
    groups = [engine.group(queue, name) for name in names]
    for group in groups:
        engine.claim(group)
    put_expired(engine, queue, 1_500)
    statements = []
    engine.store.connection.set_trace_callback(statements.append)
    engine.maintenance.run_once()
    assert len(statements) < 300
    assert queue.dead == len(engine.store.dead(queue.id, 0, 9_999)) == 1_500 * (len(groups) or 1)
    assert queue.stored == len(engine.peek(queue, 9_999)) == (1_500 if retain_ms and names else 0)
    commits.clear()
    assert not any(group.waiting or engine.claim(group) for group in groups)
    assert commits == []


def test_large_bodies_expire_in_several_commits(engine, queue, group, commits, monkeypatch):
    monkeypatch.setattr(expiry, "_BATCH_BYTES", 5)
    put_expired(engine, queue, 20)
    commits.clear()
    engine.maintenance.expiry.run()
    assert queue.dead == 20
    assert max(len(op.moved) for (op,) in commits) == 5


@pytest.mark.parametrize("listens", [False, True])
def test_batch_is_logged_once_but_listeners_get_each_message(
    engine, queue, group, caplog, listens
):
    notices = []
    if listens:
        engine.events.on("dead", notices.append)
    stored = put_expired(engine, queue, 150)
    engine.maintenance.run_once()
    engine.events.flush(None)
    if listens:
        assert [notice.fields["seq"] for notice in notices] == stored
    else:
        assert ["149 more" in text for text in caplog.messages] == [True]


@pytest.fixture
def retained(engine, clock):
    """A group whose 200 acknowledged, retained messages have passed their expiry time."""
    policy = QueuePolicy(retain_ms=600_000, max_length=200, when_full="drop_oldest")
    group = engine.group(engine.queue("events", policy))
    put(engine, group.queue, 200, expires_at_ms=engine.now_ms() + 1)
    engine.ack(*engine.claim(group, 200))
    clock.advance(1)
    engine.maintenance.run_once()
    return group


def test_idle_pass_does_not_read_retained_messages(engine, retained):
    assert sqlite_steps(engine, engine.maintenance.run_once) < 600


def test_drop_oldest_does_not_read_retained_messages(engine, retained):
    waiting = put(engine, retained.queue, 200)
    assert sqlite_steps(engine, lambda: put(engine, retained.queue, 1)) < 600
    assert seqs(engine.claim(retained)) == waiting[1:2]


@pytest.mark.parametrize(
    ("change", "stored", "dead"),
    [
        (lambda e, q: e.admin.seek(q.name, "default", 191), 200, 10),
        (lambda e, q: e.group(q, "audit", "beginning"), 200, 200),
        (lambda e, q: e.admin.remove_group(q.name, "default"), 0, 0),
        (lambda e, q: put_expired(e, q, 2), 202, 2),
        (lambda e, q: e.admin.set_expiry(q.name, e.put(q, b"x"), 5), 201, 1),
    ],
)
def test_messages_behind_the_scan_position_expire(engine, retained, change, stored, dead):
    change(engine, retained.queue)
    engine.maintenance.run_once()
    assert (retained.queue.stored, retained.queue.dead) == (stored, dead)


def test_message_that_was_leased_at_its_expiry_time_expires_later(engine, queue, group, clock):
    audit = engine.group(queue, "audit")
    put(engine, queue, 1, expires_at_ms=engine.now_ms() + 1)
    leases = engine.claim(group) + engine.claim(audit)
    clock.advance(1)
    engine.maintenance.run_once()
    for dead, lease in enumerate(leases, 1):
        engine.fail(lease, delay_s=3600)
        engine.maintenance.run_once()
        assert queue.dead == dead


def test_group_that_is_added_before_the_recount_expires_retained_messages(path, clock):
    first = open_test_engine(path, clock)
    group = first.group(first.queue("events", QueuePolicy(retain_ms=600_000)))
    put(first, group.queue, 3, expires_at_ms=first.now_ms() + 1)
    first.ack(*first.claim(group, 3))
    die(first)
    clock.advance(1)
    with open_test_engine(path, clock) as second:
        second.maintenance.run_once()
        queue = second.group(second.queue("events"), "audit", "beginning").queue
        second.maintenance.run_once()
        assert len(second.store.dead(queue.id, 0, 9)) == 3


class NothingStarted:
    """The progress of a consumer that has not started its prefetched messages."""

    def outcomes(self, leases):
        return [(lease, UNSTARTED) for lease in leases]


def test_new_expiry_time_applies_to_a_prefetched_message(engine, queue, group):
    _, second = put(engine, queue, 2)
    leases = engine.settle_and_claim(group, limit=2, prefetch=NothingStarted()).leases
    assert len(leases) == 2
    engine.admin.set_expiry("orders", second, 5)
    engine.maintenance.run_once()
    assert seqs(engine.store.dead(queue.id, 0, 9)) == [second]


@pytest.mark.parametrize("stop", [die, Engine.close])
def test_expiry_resumes_after_a_restart_and_spares_redriven_messages(
    path, clock, monkeypatch, stop
):
    monkeypatch.setattr(expiry, "BATCH_SIZE", 10)
    monkeypatch.setattr(expiry, "_SLICE_S", 0)
    first = open_test_engine(path, clock)
    queue = first.queue("orders")
    left, _ = first.group(queue, "left"), first.group(queue, "right")
    stored = put(first, queue, 30, expires_at_ms=first.now_ms() + 1)
    first.ack(*first.claim(left, 15))
    clock.advance(1)
    first.maintenance.expiry.run()
    assert (queue.dead, first.maintenance.expiry.is_behind) == (10, True)
    stop(first)
    with open_test_engine(path, clock) as second:
        queue = second.queue("orders")
        second.maintenance.recount()
        for _ in range(3):
            second.maintenance.expiry.run()
        letters = second.store.dead(queue.id, 0, 99)
        assert sorted(seqs(letters)) == sorted(stored + stored[15:])
        assert (queue.stored, queue.dead) == (0, 45)
        redriven = second.admin.redrive("orders", DeadLetterFilter(), "test")
        second.maintenance.run_once()
        assert (len(redriven), len(set(redriven))) == (45, 30)
        assert seqs(second.peek(queue, 99)) == sorted(set(redriven))
