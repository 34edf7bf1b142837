"""Cancelled, dropped, expired and retained messages do not slow other calls down."""

import pytest

from embedq.message import draft
from embedq.policy import QueuePolicy
from tests.broker.support import seqs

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
