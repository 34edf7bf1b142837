"""Regression tests for bugs that the model-based test found."""

from __future__ import annotations

import dataclasses
from unittest.mock import Mock

import pytest

from embedq.broker.dispositions import RELEASED_TO_TAIL
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import StaleLease, StoreBusy
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.policy import QueuePolicy

pytestmark = pytest.mark.reliability

SMALL = dataclasses.replace(
    LIMITS, load_chunk=3, head_max=4, disk_watermark_bytes=0, ballast_bytes=0
)


class Host:
    """Reopens one database as successive hosts."""

    engine: Engine

    def __init__(self, path):
        self.path = path
        self.clock = VirtualClock()

    def open(self, limits=SMALL):
        self.engine = open_engine(self.path, clock=self.clock, limits=limits, maintenance=False)
        self.queue = self.engine.queue("orders")
        self.group = self.engine.group(self.queue)
        return self.engine

    def crash(self):
        self.engine.store.close(clean=False)

    def claim(self, limit=1):
        return self.engine.claim(self.group, limit)

    def seqs(self, limit=1):
        return [lease.seq for lease in self.claim(limit)]


@pytest.fixture
def host(tmp_path):
    one = Host(tmp_path / "q.db")
    one.open()
    yield one
    one.engine.close()


def test_a_claim_for_more_than_a_chunk_returns(host):
    host.engine.put_many(host.queue, [b"x"] * 10)
    assert host.seqs(2) == [1, 2]
    assert host.seqs(10) == [3, 4, 5, 6, 7, 8, 9, 10]


def test_messages_put_before_a_crash_are_delivered_after_it(host):
    host.engine.put(host.queue, b"x")
    host.crash()
    host.open()
    assert host.seqs() == [1]


def test_claim_skips_cancelled_messages(host):
    first, second = host.engine.put_many(host.queue, [b"x", b"y"])
    host.engine.release(host.claim())
    assert host.engine.cancel(host.queue, first, first) == [first]
    assert host.seqs() == [second]
    assert host.seqs() == []


def test_due_message_waits_behind_older_messages(host):
    now = host.engine.now_ms()
    late = draft(b"late", available_at_ms=now + 1000)
    host.engine.put_drafts(host.queue, [draft(b"now"), late])
    host.clock.advance(1)
    assert host.seqs() == [1]


def test_stale_lease_does_not_prevent_acks_in_other_groups(host):
    mail = host.engine.queue("mail")
    others = host.engine.group(mail)
    host.engine.put(host.queue, b"x")
    host.engine.put(mail, b"y")
    (stale,) = host.claim()
    host.engine.release([stale])
    (held,) = host.engine.claim(others)
    with pytest.raises(StaleLease):
        host.engine.ack(stale, held)
    assert (mail.stored, host.queue.stored) == (0, 1)


def test_duplicate_lease_is_counted_once(host):
    host.engine.group(host.queue, "audit")
    host.engine.put(host.queue, b"x")
    (lease,) = host.claim()
    host.engine.release([lease, lease])
    leases = host.claim(2)
    assert len(leases) == 1
    host.engine.ack(*leases, *leases)
    assert (host.group.settled, host.group.waiting) == (1, 0)


def test_urgent_message_waits_for_an_earlier_message_with_its_key(host):
    host.engine.put_many(host.queue, [b"x"] * 10)
    host.engine.put_drafts(host.queue, [draft(b"first", ordering_key="k")])
    assert host.seqs(2) == [1, 2]  # the keyed message is not loaded yet
    host.engine.put_drafts(host.queue, [draft(b"second", ordering_key="k", priority=9)])
    assert host.seqs(10) == [3, 4, 5, 6, 7, 8, 9, 10, 11]


def test_message_released_after_a_failed_commit_is_delivered_once(host, monkeypatch):
    host.engine.put_many(host.queue, [b"x"] * 4)
    held = host.claim(2)
    busy = StoreBusy("another program holds the write lock")
    with monkeypatch.context() as patch:
        patch.setattr(host.engine.store, "commit", Mock(side_effect=busy))
        with pytest.raises(StoreBusy):
            host.claim()  # rebuilds the index
    host.engine.release(held)
    assert host.seqs(10) == [1, 2, 3, 4]


def test_crash_count_survives_a_release(host):
    host.engine.queue("orders", QueuePolicy(max_attempts=9, max_crashes=2))
    host.engine.put(host.queue, b"killer")
    for given_back in (True, False):
        host.claim()
        host.crash()
        host.open()
        if given_back:
            host.engine.release(host.claim())
            host.engine.close()
            host.open()
    assert host.seqs() == []
    assert host.engine.store.dead_letter(1, host.group.id).reason == "crashed"


def test_claim_refills_a_partly_loaded_tail(host):
    host.engine.put_many(host.queue, [b"x"] * 4)
    for lease in host.claim(3):
        assert host.engine.settle([(lease, RELEASED_TO_TAIL)]) == []
    host.engine.close()
    host.open()
    host.engine.put(host.queue, b"behind them")
    assert host.seqs(10) == [4, 1, 2, 3, 8]


def test_claim_that_a_suspect_limits_to_one_message_returns(host):
    host.engine.queue("orders", QueuePolicy(max_crashes=2))
    host.engine.put_many(host.queue, [b"x"] * 6)
    host.engine.settle([(lease, RELEASED_TO_TAIL) for lease in host.claim(3)])
    assert host.seqs() == [4]
    host.crash()
    host.open()
    host.clock.advance(40)
    host.engine.maintenance.run_once()
    assert host.seqs(10) == [4]
