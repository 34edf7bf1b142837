"""The engine's public methods, shutdown and recovery from interruptions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from embedq.broker.claims.claim import ClaimTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import (
    ForkedBroker,
    InvalidOption,
    StaleLease,
    StoreBusy,
    StoreClosed,
    UnknownMessage,
)
from embedq.message import AttemptRecord, ErrorInfo, draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import Op
from embedq.storage.writer import Task
from tests.conformance.scenario import attempts_of

pytestmark = pytest.mark.usefixtures("path")  # run `engine` on a file


def opened(path: Path | str, clock: VirtualClock) -> Engine:
    return open_engine(path, durability="normal", clock=clock, maintenance=False)


def test_message_round_trip(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    seq = engine.put(queue, b"\x00body\xff", kind=7)
    (lease,) = engine.claim(group)
    message = lease.message
    assert (message.seq, message.body, message.kind, message.headers) == (
        seq,
        b"\x00body\xff",
        7,
        None,
    )
    assert message.put_at == round(clock.time() * 1000)


def test_seqs_increase_in_put_order_across_queues(engine: Engine, queue: QueueState) -> None:
    mail = engine.queue("mail")
    seqs = [engine.put(queue, b"a"), *engine.put_many(mail, [b"b", b"c"]), engine.put(queue, b"d")]
    assert seqs == [1, 2, 3, 4]
    assert [found.seq for found in engine.peek(queue)] == [1, 4]


def test_putting_nothing_commits_nothing(engine: Engine, queue: QueueState) -> None:
    before = engine.writer.commits
    assert list(engine.put_many(queue, [])) == []
    assert engine.writer.commits == before


def test_ids_decode_to_seqs(engine: Engine, queue: QueueState) -> None:
    seq = engine.put(queue, b"body")
    (receipt,) = engine.put_drafts(queue, [draft(b"other")])
    ident = engine.ids.encode(seq)
    assert (len(ident), engine.seq_of(ident)) == (32, seq)
    assert engine.seq_of(receipt.id) == receipt.seq
    with opened(":memory:", VirtualClock()) as other_engine, pytest.raises(UnknownMessage):
        other_engine.seq_of(ident)


def test_ids_stay_the_same_from_host_to_host(path: Path, clock: VirtualClock) -> None:
    with opened(path, clock) as engine:
        ident = engine.ids.encode(engine.put(engine.queue("orders"), b"body"))
    with opened(path, clock) as engine:
        assert engine.seq_of(ident) == 1


def test_peek_does_not_lease(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.put_many(queue, [b"a", b"b", b"c"])
    assert [found.body for found in engine.peek(queue, 2)] == [b"a", b"b"]
    assert [found.body for found in engine.peek(queue, after=2)] == [b"c"]
    assert group.waiting == 3
    assert engine.store.deliveries(1) == []


def test_hosts_without_deliveries_leave_no_session(path: Path, clock: VirtualClock) -> None:
    worked = []
    for turn in range(4):
        with opened(path, clock) as engine:
            engine.put(engine.queue("orders"), b"body")
            if turn == 1:
                engine.claim(engine.group(engine.queues["orders"]))
                worked.append(engine.session)
            last = engine.session
    with opened(path, clock) as engine:
        assert list(engine.store.session_names(range(1, last))) == [
            engine.listener_session,
            *worked,
        ]


def test_a_failed_attempt_is_kept_with_its_error_until_the_last_one(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders", QueuePolicy(max_attempts=2))
    group = engine.group(queue)
    engine.put(queue, b"body")
    started = engine.now_ms()
    error = ErrorInfo("ValueError", "no")
    engine.fail(engine.claim(group)[0], error, delay_s=1.5)
    assert engine.claim(group) == []
    clock.advance(1.5)
    (lease,) = engine.claim(group)
    assert lease.attempt == 2
    engine.fail(lease, error, outcome=Outcome.TIMED_OUT)
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.reason, letter.detail) == (Reason.MAX_ATTEMPTS, "attempt 2 of 2 failed")
    now = engine.now_ms()
    worker = engine.store.session_names([engine.session])[engine.session]
    expected = [
        AttemptRecord(1, started, started, worker, Outcome.FAILED, error),
        AttemptRecord(2, now, now, worker, Outcome.TIMED_OUT, error),
    ]
    assert attempts_of(letter) == expected
    assert (queue.stored, queue.dead, group.waiting) == (0, 1, 0)


def test_rejection_records_who_rejected_the_message(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"body")
    engine.reject(engine.claim(group)[0], "of no use", by="ann")
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.reason, letter.detail, letter.moved_by) == (Reason.REJECTED, "of no use", "ann")


def test_stale_lease_does_not_prevent_other_settlements(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    engine.put_many(queue, [b"body"] * 2)
    first, second = engine.claim(group, 2)
    (other,) = engine.claim(audit)
    engine.ack(first)
    with pytest.raises(StaleLease, match=r"message 1\b") as caught:
        engine.ack(second, first, other)
    assert caught.value.code == "stale_lease"
    assert (group.leases, audit.leases) == ({}, {})


def test_settling_nothing_is_fine(engine: Engine, group: GroupState) -> None:
    before = engine.writer.commits
    engine.ack()
    engine.release([])
    assert engine.writer.commits == before


def test_invalid_delay_settles_nothing(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group)
    with pytest.raises(InvalidOption, match="-1"):
        engine.fail(lease, delay_s=-1)
    assert lease.is_held


def test_lease_stays_valid_after_a_failed_settlement(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_drafts(queue, [draft(b"", ordering_key="k")] * 2)
    (lease,) = engine.claim(group)

    def busy(_batch: object) -> None:
        engine.store.refused += 1
        raise StoreBusy("database is locked")

    actions: list[Callable[[], None]] = [
        lambda: engine.ack(lease),
        lambda: engine.fail(lease),
        lambda: engine.reject(lease),
        lambda: engine.release([lease]),
    ]
    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "commit", busy)
        for action in actions:
            with pytest.raises(StoreBusy):
                action()
            assert lease.is_held
    assert engine.claim(group) == []  # its key is still blocked
    engine.ack(lease)
    assert [again.seq for again in engine.claim(group)] == [2]


def test_close_releases_leases_without_an_attempt(path: Path, clock: VirtualClock) -> None:
    with opened(path, clock) as engine:
        queue = engine.queue("orders")
        group, audit = engine.group(queue), engine.group(queue, "audit", "beginning")
        engine.put_many(queue, [b"body"] * 3)
        engine.claim(group, 2)
        engine.claim(audit)
    with opened(path, clock) as engine:
        queue = engine.queue("orders")
        assert engine.counts_exact
        assert queue.stored == 3
        for name in ("default", "audit"):
            leases = engine.claim(engine.group(queue, name), 9)
            assert [(lease.seq, lease.attempt) for lease in leases] == [(1, 1), (2, 1), (3, 1)]


def test_close_without_release_counts_open_leases_as_crashes(
    path: Path, clock: VirtualClock
) -> None:
    engine = opened(path, clock)
    queue = engine.queue("orders")
    engine.put(queue, b"body")
    engine.claim(engine.group(queue))
    engine.close(release=False)
    with opened(path, clock) as engine:
        (lease,) = engine.claim(engine.group(engine.queue("orders")))
        assert (lease.attempt, lease.is_suspect) == (2, True)


def test_settling_during_close_is_safe(
    path: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = opened(path, clock)
    queue = engine.queue("orders")
    engine.put_many(queue, [b"body"] * 2)
    first, _ = engine.claim(engine.group(queue), 2)
    close = engine.writer.close

    def slow(last: Iterable[Task] = ()) -> None:
        monkeypatch.setattr(engine.writer, "close", close)
        engine.ack(first)  # the last commit before the writer closes
        close(last)

    monkeypatch.setattr(engine.writer, "close", slow)
    engine.close()
    with opened(path, clock) as engine:
        assert engine.counts_exact
        assert [lease.seq for lease in engine.claim(engine.group(engine.queue("orders")), 9)] == [
            2
        ]


def test_claim_during_close_costs_no_attempt_and_shutdown_is_clean(
    path: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = opened(path, clock)
    group = engine.group(engine.queue("orders"))
    engine.put_many(group.queue, [b"a", b"b"])
    engine.claim(group)
    commit = engine.store.commit

    def commit_then_claim(batch: Sequence[Op]) -> None:
        commit(batch)
        with suppress(StoreClosed):
            engine.writer.send(ClaimTask(engine, group, 2, 30.0, engine.session))

    monkeypatch.setattr(engine.store, "commit", commit_then_claim)
    engine.close()
    with opened(path, clock) as engine:
        assert engine.store.clean
        again = engine.claim(engine.group(engine.queue("orders")), 2)
        assert [(lease.seq, lease.attempt) for lease in again] == [(1, 1), (2, 1)]


def test_a_closed_engine_refuses_everything_and_closes_once(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"body"] * 2)
    (lease,) = engine.claim(group)
    engine.close()
    engine.close()
    calls: dict[str, Callable[[], object]] = {
        "put": lambda: engine.put(queue, b"more"),
        "put_many": lambda: engine.put_many(queue, [b"more"]),
        "put_drafts": lambda: engine.put_drafts(queue, [draft(b"more")]),
        "claim": lambda: engine.claim(group),
        "ack": lambda: engine.ack(lease),
        "cancel": lambda: engine.cancel(queue, 2),
        "queue": lambda: engine.queue("new"),
        "group": lambda: engine.group(queue, "new"),
        "pause": lambda: engine.pause(queue),
        "peek": lambda: engine.peek(queue),
    }
    for name, call in calls.items():
        with pytest.raises(StoreClosed) as caught:
            call()
        assert caught.value.hint, name


def test_engine_closes_even_if_saving_counts_fails(
    path: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = opened(path, clock)
    engine.put(engine.queue("orders"), b"body")

    def busy(_batch: object) -> None:
        raise StoreBusy("database is locked")

    monkeypatch.setattr(engine.store, "commit", busy)
    with pytest.raises(StoreBusy):
        engine.close()
    with opened(path, clock) as engine:
        assert not engine.counts_exact
        assert len(engine.peek(engine.queue("orders"))) == 1


def test_forked_engine_refuses_calls(engine: Engine, queue: QueueState) -> None:
    engine.forked_in_child()
    with pytest.raises(ForkedBroker, match="belongs to the parent") as caught:
        engine.put(queue, b"body")
    assert "Broker or Queue" in (caught.value.hint or "")
    engine.store.close(clean=False)  # an engine that believes it was forked skips this


def test_interruption_reloads_the_state(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"body"] * 3)
    (held,) = engine.claim(group)
    interruptions, generation = engine.interruptions, group.index.generation
    with engine.writer.lock:
        engine.interrupted()
    assert (engine.interruptions, engine.counts_exact) == (interruptions + 1, False)
    assert group.index.generation > generation
    assert held.is_held
    assert [lease.seq for lease in engine.claim(group, 9)] == [2, 3]
    engine.ack(held)


def test_lease_still_expires_after_an_interruption(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    engine.claim(group, lease_s=10)
    engine.deadlines.reset([])
    with engine.writer.lock:
        engine.interrupted()
    clock.advance(10)
    assert engine.expire_leases() == 1
    assert [lease.attempt for lease in engine.claim(group)] == [2]
