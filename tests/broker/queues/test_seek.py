"""Moving a consumer group backward, and reading its position."""

import pytest

from embedq import InvalidOption, QueuePolicy
from embedq.message import draft
from tests.broker.support import die, open_test_engine, seqs, wait


@pytest.fixture
def queue(engine):
    return engine.queue("orders", QueuePolicy(retain_ms=3_600_000))


def test_seek_redelivers_settled_messages_and_keeps_leases(engine, queue, group, clock):
    engine.put_many(queue, [b"x"] * 4)
    *settled, held = engine.claim(group, 4, lease_s=600)
    engine.ack(*settled)
    clock.advance(60)
    engine.maintenance.run_once()
    assert group.floor == 3
    waiter = wait(engine, group)
    engine.admin.seek("orders", "default", 2)
    assert waiter.wait(0)
    assert (group.waiting, engine.admin.position("orders", "default")) == (2, 2)
    again = engine.claim(group, 9)
    assert [(lease.seq, lease.attempt) for lease in again] == [(2, 1), (3, 1)]
    engine.ack(held, *again)
    assert (group.waiting, engine.admin.position("orders", "default")) == (0, 5)


def test_seek_before_the_start_of_a_group_survives_a_crash(engine, queue, group, path, clock):
    engine.put_many(queue, [b"x"] * 3)
    engine.group(queue, "late")
    engine.admin.seek("orders", "late", 0)
    die(engine)
    with open_test_engine(path, clock) as reopened:
        late = reopened.group(reopened.queue("orders"), "late")
        assert seqs(reopened.claim(late, 9)) == [1, 2, 3]


def test_replayed_message_follows_the_leased_message_of_its_key(engine, queue, group):
    engine.put_drafts(queue, [draft(b"x", ordering_key="k")] * 2)
    engine.ack(*engine.claim(group))
    (held,) = engine.claim(group)
    engine.admin.seek("orders", "default", 1)
    assert engine.claim(group) == []
    engine.ack(held)
    assert seqs(engine.claim(group)) == [1]


def test_second_rejection_replaces_the_dead_letter(engine, queue, group):
    engine.put(queue, b"x")
    engine.reject(*engine.claim(group))
    engine.admin.seek("orders", "default", 1)
    engine.reject(*engine.claim(group))
    assert queue.dead == len(engine.store.dead(queue.id, 0, 9)) == 1


def test_position_skips_settled_messages_that_are_not_loaded(engine, queue, group):
    engine.put_many(queue, [b"x"] * 3)
    engine.settle_by_id(group, 1)
    engine.admin.seek("orders", "default", 2**70)
    assert engine.admin.position("orders", "default") == 2


@pytest.mark.parametrize(
    ("name", "seq", "argument"), [("default", -1, "seq"), ("spark", 1, "group")]
)
def test_invalid_seek_is_refused(engine, group, name, seq, argument):
    engine.admin.feed_register("orders", "spark")
    with pytest.raises(InvalidOption) as caught:
        engine.admin.seek("orders", name, seq)
    assert caught.value.details["argument"] == argument
