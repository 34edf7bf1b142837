"""Batch delivery of the messages behind the leased message of an ordering key."""

import pytest

from embedq.broker.claims.successors import KeyHead, claim_successors, settle_successors
from embedq.message import draft


@pytest.fixture
def head(engine, queue, group):
    engine.put_drafts(queue, [draft(b"x", ordering_key="k")] * 4)
    (lease,) = engine.claim(group, 9)
    return lease


def claim(engine, head):
    claimed = claim_successors(engine, head.group, [KeyHead(head.seq, head.counter, 0)], 2)
    return {message.seq: token for token, message in claimed}


def test_successors_are_acked_or_released(engine, queue, group, head):
    tokens = claim(engine, head)
    assert list(tokens) == [2, 3]
    assert engine.claim(group) == []
    assert settle_successors(engine, group, {2: tokens[2]}, {3: tokens[3]}) == []
    engine.ack(head)
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(3, 1)]
    assert (queue.stored, group.waiting) == (2, 1)


def test_unsettled_successor_is_requeued_without_an_attempt(engine, group, head):
    tokens = claim(engine, head)
    engine.ack(head)
    assert settle_successors(engine, group, {2: tokens[2]}, {}) == [2]
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(2, 1)]


def test_stale_head_has_no_successors(engine, head):
    engine.release([head])
    assert claim(engine, head) == {}
