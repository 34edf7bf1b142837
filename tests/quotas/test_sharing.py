"""Groups that share a quota, on the engine: reservations, wake-ups and recovery."""

import pytest

from embedq.broker.claims.claim import ClaimTask, abandon_wait
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.core import StoreOnlyTask
from embedq.broker.jobs.suspension import report_waiting
from embedq.broker.limits.options import COST_HEADER, JOB_HEADER, KEY_HEADER, parse_limits
from embedq.broker.limits.quota_status import QuotaQuery
from embedq.broker.recovery.lease_recovery import expect_sessions
from embedq.broker.state import WaitingRun
from embedq.errors import StorageError
from embedq.message import draft
from embedq.storage.ops import OpenSession
from tests.broker.support import LEASE_S, commit_together, die, open_test_engine, seqs, wait
from tests.quotas.model import failing_commits


@pytest.fixture
def engine(path, clock):
    with open_test_engine(path, clock) as opened:
        yield opened


def user(engine, name, quotas="q"):
    """Return the group of a queue that uses the quotas with these one-letter names."""
    group = engine.group(engine.queue(name))
    engine.admin.set_limits(name, "default", parse_limits(quotas=quotas, cost=len))
    return group


def put(engine, group, *costs, key=""):
    headers = [{JOB_HEADER: "j", KEY_HEADER: key, COST_HEADER: str(cost)} for cost in costs]
    return seqs(engine.put_drafts(group.queue, [draft(b"", 0, each) for each in headers]))


DEPARTURES = {
    "pause": lambda engine, group, _waiter, _seq: engine.pause(group.queue),
    "stop": lambda engine, _group, waiter, _seq: engine.cancel_wait(waiter),
    "interrupt": lambda engine, group, waiter, _seq: abandon_wait(engine, group.waiters, waiter),
    "cancel": lambda engine, group, _waiter, seq: engine.cancel(group.queue, seq),
    "purge": lambda engine, group, _waiter, _seq: engine.admin.purge(group.queue.name),
    "delete": lambda engine, group, _waiter, _seq: engine.admin.delete_queue(group.queue.name),
    "limits": lambda engine, *_: engine.admin.set_limits("large", "default", []),
}


@pytest.mark.parametrize("departure", DEPARTURES)
def test_end_of_a_reservation_wakes_the_other_queues(engine, departure):
    engine.admin.quota_declare("q", {"rate": "10/h"})
    large, small = user(engine, "large"), user(engine, "small")
    put(engine, small, 1)
    engine.ack(*engine.claim(small))
    (seq,) = put(engine, large, 10)
    reserving = wait(engine, large)
    cheap = put(engine, small, 1)
    waiter = wait(engine, small)
    DEPARTURES[departure](engine, large, reserving, seq)
    assert waiter.woken
    assert seqs(engine.claim(small)) == cheap


def test_reservation_of_a_stopped_worker_ends_with_its_last_call(engine):
    engine.admin.quota_declare("q", {"rate": "10/h"})
    large, small = user(engine, "large"), user(engine, "small")
    put(engine, large, 1, 10)
    running = engine.claim(large)
    engine.cancel_wait(wait(engine, large))
    cheap = put(engine, small, 1)
    waiter = wait(engine, small)
    engine.ack(*running)
    assert waiter.woken
    assert seqs(engine.claim(small)) == cheap


def test_reservation_of_a_claim_that_does_not_wait_ends(engine, monkeypatch):
    engine.admin.quota_declare("q", {"rate": "10/h"})
    large, small = user(engine, "large"), user(engine, "small")
    put(engine, large, 1, 10)
    engine.ack(*engine.claim(large))
    assert engine.claim(large) == []
    cheap = put(engine, small, 1)
    waiter = wait(engine, small)
    monkeypatch.setattr("embedq.broker.limits.limiter._POLL_TIMEOUT_S", 0)
    engine.maintenance.wake_due()
    assert waiter.woken
    assert seqs(engine.claim(small)) == cheap


def test_call_with_two_busy_quotas_is_not_starved(engine, clock):
    for name in "qr":
        engine.admin.quota_declare(name, {"rate": "6/h"})
    both, others = user(engine, "both", "qr"), [user(engine, name, name) for name in "qr"]
    for group in others:
        put(engine, group, *[1] * 100)
    for _ in range(6):
        for group in others:
            engine.ack(*engine.claim(group))
            clock.advance(300)
    put(engine, both, 6)
    for _ in range(8 * 36):
        if engine.claim(both):
            return
        for group in others:
            engine.ack(*engine.claim(group))
        clock.advance(100)
    pytest.fail("the call did not start in eight periods")


def test_calls_of_one_queue_use_no_memory_in_a_queue_without_workers(engine):
    engine.admin.quota_declare("q", {"concurrency": 5})
    stopped, busy = user(engine, "stopped"), user(engine, "busy")
    put(engine, stopped, 1)
    engine.ack(*engine.claim(stopped))
    put(engine, stopped, 1)
    stopped.index.limiter.can_deliver(engine.now_ms())
    put(engine, busy, *[1] * 30)
    for _ in range(30):
        engine.ack(*engine.claim(busy))
    assert 0 < len(stopped.index.limiter.scopes[None]._candidates) < 10


@pytest.mark.parametrize("values", [{"rate": "1/h"}, {"concurrency": 1}])
def test_claims_in_one_commit_share_the_capacity(engine, values):
    engine.admin.quota_declare("q", values)
    groups = [user(engine, name) for name in ("first", "second")]
    for group in groups:
        assert engine.claim(group) == []
    for group in groups:
        put(engine, group, 1)
    claims = [ClaimTask(engine, group, 1, LEASE_S, engine.session) for group in groups]
    with failing_commits(engine):
        commit_together(engine, *claims)
    assert [len(engine.claim(group)) for group in groups] == [1, 0]


def test_failed_commit_does_not_mark_a_call_as_too_expensive(engine):
    engine.admin.quota_declare("q", {"rate": "10/h"})
    group = user(engine, "jobs")
    assert engine.claim(group) == []
    expensive = put(engine, group, 20)
    with failing_commits(engine), pytest.raises(StorageError):
        engine.claim(group)
    engine.admin.quota_set("q", None, {"rate": "30/h"})
    assert seqs(engine.claim(group)) == expensive


def test_recovered_lease_keeps_its_slot_after_a_failed_commit(path, clock):
    first = open_test_engine(path, clock)
    first.admin.quota_declare("q", {"concurrency": 1})
    holder, other = user(first, "holder"), user(first, "other")
    session = OpenSession("client", first.now_ms(), b"t" * 16)
    first.writer.run(StoreOnlyTask(session))
    put(first, holder, 1)
    first.claim(holder, session=session.id)
    put(first, other, 1)
    die(first)
    with open_test_engine(path, clock) as second:
        expect_sessions(second, [session.token])
        holder, other = (second.group(second.queue(name)) for name in ("holder", "other"))
        assert second.claim(other) == []
        rebuild_index(second, holder)
        assert second.claim(other) == []


def test_status_counts_a_running_call_whose_key_is_unknown(engine):
    group = engine.group(engine.queue("jobs"))
    engine.put(group.queue, b"")
    engine.claim(group)
    engine.admin.set_limits("jobs", "default", parse_limits(quotas="q", computed_key=True))
    (status,) = engine.admin.quota_list(QuotaQuery("q"))
    assert status.running == 1


@pytest.mark.parametrize("limit", ["concurrency", "concurrency_per_key"])
def test_waiting_run_learns_that_another_queue_needs_its_slot(engine, limit):
    engine.admin.quota_declare("q", {limit: 1})
    parents, children = user(engine, "parents"), user(engine, "children")
    put(engine, parents, 1, key="a")
    (lease,) = engine.claim(parents)

    def may_keep_slot():
        run = WaitingRun("held", ["child"], "heartbeat")
        return report_waiting(engine, "parents", lease.seq, lease.counter, run)

    assert may_keep_slot()
    put(engine, children, 1, key="a")
    wait(engine, children)
    assert not may_keep_slot()
