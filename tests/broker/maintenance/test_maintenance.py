"""Maintenance steps, their isolation from each other, and the maintenance thread."""

from __future__ import annotations

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.engine import Engine
from embedq.broker.queues.group_removal import remove_group
from embedq.broker.state import GroupState, QueueState, Waiter
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import StoreBusy, StoreCorrupt, StoreFailed
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.sqlite import SqliteStore
from embedq.storage.verify import Verifier
from tests.broker.support import die, open_test_engine, wait
from tests.platforms import needs

pytestmark = pytest.mark.usefixtures("path")  # run `engine` on a file

RETAIN_MS = 60_000


def commits(engine: Engine) -> int:
    """Return the number of commits in the next maintenance pass."""
    before = engine.writer.commits
    engine.maintenance.run_once()
    return engine.writer.commits - before


def test_pass_expires_leases_in_every_group(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    audit = engine.group(queue, "audit")
    engine.put_many(queue, [b"body"] * 3)
    engine.claim(group, 2, lease_s=10)
    engine.claim(audit, 1, lease_s=10)
    engine.claim(audit, 1, lease_s=20)
    clock.advance(9.999)
    assert commits(engine) == 0
    clock.advance(0.001)
    assert commits(engine) == 3  # one for each group, and the history
    assert (len(group.leases), len(audit.leases)) == (0, 1)
    (row,) = [row for row in engine.store.deliveries(1) if row.group == group.id]
    assert (row.outcome, row.ended) == (Outcome.TIMED_OUT, engine.now_ms())


def test_failed_lease_expiry_is_retried_after_a_second(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock, monkeypatch
) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group, lease_s=10)
    clock.advance(10)
    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "commit", raiser(StoreBusy("database is locked")))
        engine.maintenance.run_once()
    assert (type(engine.maintenance.last_error), lease.is_held) == (StoreBusy, True)
    clock.advance(1)
    engine.maintenance.run_once()
    assert (engine.maintenance.last_error, lease.is_held) == (None, False)


def raiser(error: BaseException):
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


def expiring(engine: Engine, queue: QueueState, seconds: float, **more) -> int:
    wanted = draft(b"body", expires_at_ms=engine.now_ms() + round(1000 * seconds), **more)
    return engine.put_drafts(queue, [wanted])[0].seq


def test_a_message_expires_in_every_group_that_waits_for_it(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    seq = expiring(engine, queue, 5)
    engine.ack(*engine.claim(audit))
    clock.advance(4.999)
    engine.maintenance.run_once()
    assert queue.dead == 0
    clock.advance(0.001)
    engine.maintenance.run_once()
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.seq, letter.group, letter.reason) == (seq, group.id, Reason.EXPIRED)
    assert (letter.moved_by, letter.died) == ("host", engine.now_ms())
    assert (queue.stored, queue.dead, group.waiting, audit.waiting) == (0, 1, 0, 0)


def test_expired_message_without_groups_is_dead_lettered(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    expiring(engine, queue, 5)
    kept = expiring(engine, queue, 50)
    clock.advance(5)
    engine.maintenance.run_once()
    assert (queue.stored, queue.dead) == (1, 1)
    assert [found.seq for found in engine.peek(queue)] == [kept]


def test_leased_message_can_be_acked_after_its_ttl(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    expiring(engine, queue, 5)
    (lease,) = engine.claim(group, lease_s=100)
    clock.advance(6)
    engine.maintenance.run_once()
    assert queue.dead == 0
    engine.ack(lease)
    assert (queue.stored, queue.dead) == (0, 0)


def test_expiry_unblocks_the_ordering_key(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.claim(group)  # load the index, so that new messages are added directly
    expiring(engine, queue, 5, ordering_key="k", available_at_ms=engine.now_ms() + 4_000)
    (second,) = engine.put_drafts(queue, [draft(b"next", ordering_key="k")])
    assert engine.claim(group, 9) == []
    clock.advance(5)
    engine.maintenance.run_once()
    assert [lease.seq for lease in engine.claim(group, 9)] == [second.seq]


def test_counts_floors_and_bounds_are_saved_once_a_minute(path: Path, clock: VirtualClock) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 5)
    engine.ack(*engine.claim(group, 3))
    clock.advance(59.9)
    assert commits(engine) == 1  # the history
    clock.advance(0.1)
    assert commits(engine) == 1
    ((row,), (member,)) = engine.store.catalogue()
    assert (row.stored, row.last, member.floor, group.floor) == (2, 5, 3, 3)
    clock.advance(60)
    assert commits(engine) == 0  # nothing has happened since
    die(engine)
    with open_test_engine(path, clock) as engine:
        assert not engine.store.clean  # periodic saves are not marked exact
        assert engine.group(engine.queue("orders")).floor == 3


def test_counts_are_saved_after_activity_stops(engine: Engine, clock: VirtualClock) -> None:
    queue = engine.queue("orders")
    engine.group(queue)
    engine.put(queue, b"body")
    clock.advance(30)
    engine.maintenance.run_once()
    engine.maintenance.run_once()
    clock.advance(30)
    assert commits(engine) == 1
    assert engine.store.catalogue()[0][0].stored == 1


def test_expired_dedup_keys_are_pruned(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    def put(key: str) -> bool:
        wanted = draft(b"", dedup_key=key, dedup_window_ms=60_000)
        return engine.put_drafts(queue, [wanted])[0].duplicate

    assert not put("a")
    clock.advance(59)
    assert (put("a"), put("b")) == (True, False)
    clock.advance(1)
    engine.maintenance.run_once()
    assert dedup_keys(engine) == {"b"}
    assert (put("a"), put("b")) == (False, True)


def dedup_keys(engine):
    return {key for (key,) in engine.store.connection.execute("SELECT key FROM dedup")}


def test_pruning_continues_over_several_passes(
    engine: Engine, queue: QueueState, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.batching.BATCH_ROWS", 2)
    monkeypatch.setattr("embedq.broker.batching.BATCHES_PER_PASS", 3)
    drafts = [draft(b"", dedup_key=str(n), dedup_window_ms=60_000) for n in range(9)]
    engine.put_drafts(queue, drafts)
    clock.advance(60)
    left = []
    for _ in range(3):
        engine.maintenance.run_once()
        left.append(len(dedup_keys(engine)))
    assert left == [3, 0, 0]
    engine.maintenance.run_once()
    assert commits(engine) == 0


def test_only_an_idle_file_is_compacted(engine: Engine) -> None:
    queue = engine.queue("orders")
    store = engine.store
    assert isinstance(store, SqliteStore)
    engine.put_many(queue, [b"x" * 5000] * 50)
    engine.cancel(queue, *range(1, 51))
    engine.maintenance.run_once()
    free = store.connection.execute("PRAGMA freelist_count").fetchone()[0]
    checkpoints = store.wal.checkpoints
    assert free > 50
    engine.put(queue, b"body")
    engine.maintenance.run_once()
    assert store.wal.checkpoints == checkpoints
    engine.maintenance.run_once()
    assert store.wal.checkpoints == checkpoints + 1
    assert store.connection.execute("PRAGMA freelist_count").fetchone() == (0,)
    engine.maintenance.run_once()
    engine.maintenance.run_once()
    assert store.wal.checkpoints == checkpoints + 2  # for the freed pages


def test_failing_step_is_logged_and_leases_still_expire(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    engine.put(queue, b"body")
    engine.claim(group, lease_s=10)
    clock.advance(10)
    monkeypatch.setattr(engine.store, "check_health", raiser(StoreFailed("no disk")))
    monkeypatch.setattr(engine.store, "expired", raiser(ZeroDivisionError("a defect")))
    engine.maintenance.run_once()
    assert isinstance(engine.maintenance.last_error, ZeroDivisionError)
    assert not group.leases
    (record,) = [record for record in caplog.records if record.name == "embedq.maintenance"]
    assert "_expire_messages" in record.message


@needs("deletion of open files")
def test_a_removed_file_stops_the_store(engine: Engine, path: Path) -> None:
    path.unlink()
    engine.maintenance.run_once()
    assert isinstance(engine.store.stopped, StoreFailed)
    assert "deleted" in str(engine.store.stopped)
    with pytest.raises(StoreFailed, match="deleted"):
        engine.queue("orders")


def verify_all(engine: Engine) -> None:
    while engine.maintenance.verifier is not None:
        engine.maintenance.verify()


def test_damage_that_is_found_in_the_background_stops_the_store(
    path: Path, clock: VirtualClock
) -> None:
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        engine.put_drafts(queue, [draft(b"x" * 100, priority=1) for _ in range(50)])
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA writable_schema=1")
        (page,) = database.execute(
            "SELECT rootpage FROM sqlite_schema WHERE name='msg_priority'"
        ).fetchone()
        (size,) = database.execute("PRAGMA page_size").fetchone()
    content = bytearray(path.read_bytes())
    content[size * (page - 1) : size * page] = bytes(size)
    path.write_bytes(content)
    engine = open_test_engine(path, clock)
    store = engine.store
    assert isinstance(store, SqliteStore)
    engine.maintenance.verifier = Verifier(store)
    with pytest.raises(StoreCorrupt):
        verify_all(engine)
    assert isinstance(store.stopped, StoreCorrupt)
    engine.maintenance.verify()  # nothing is left to do
    with pytest.raises(StoreCorrupt):
        engine.put(engine.queue("orders"), b"more")
    engine.close()


def test_intact_file_is_verified_once(engine: Engine) -> None:
    store = engine.store
    assert isinstance(store, SqliteStore)
    engine.put_many(engine.queue("orders"), [b"body"] * 10)
    engine.maintenance.verifier = Verifier(store)
    verify_all(engine)
    assert store.stopped is None


class StopOnWait(threading.Event):
    """Stops the maintenance loop at its first wait."""

    def __init__(self, engine: Engine) -> None:
        super().__init__()
        self._engine = engine

    def wait(self, timeout: float | None = None) -> bool:
        self._engine.maintenance._stopping = True
        return True


def test_thread_survives_a_store_that_stops_before_the_recount(
    path: Path, clock: VirtualClock
) -> None:
    die(open_test_engine(path, clock))
    engine = open_test_engine(path, clock)
    assert not engine.counts_exact
    clock.advance(1)
    engine.store.stop(StoreFailed("a test said so"))
    engine.maintenance._wake = StopOnWait(engine)
    engine.maintenance._run()
    assert isinstance(engine.maintenance.last_error, StoreFailed)
    engine.close()


def test_recount_is_deferred_after_a_crash(path: Path, clock: VirtualClock) -> None:
    die(open_test_engine(path, clock))
    with open_test_engine(path, clock) as engine:
        engine.maintenance.recount_when_due()
        assert not engine.counts_exact
        clock.advance(1)
        engine.maintenance.recount_when_due()
        assert engine.counts_exact


def test_thread_wakes_at_the_next_lease_deadline(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    maintenance = engine.maintenance
    assert maintenance._sleep_time() == 1.0
    engine.put_many(queue, [b"body"] * 2)
    engine.claim(group, lease_s=100)
    assert maintenance._sleep_time() == 1.0
    engine.claim(group, lease_s=0.25)
    assert maintenance._sleep_time() == pytest.approx(0.25)
    clock.advance(5)
    assert maintenance._sleep_time() == 0.01  # never a busy loop


def test_wakeup_visits_only_the_groups_that_are_due(engine, queue, group, clock, monkeypatch):
    idle = wait(engine, engine.group(engine.queue("idle")))
    waiters = [wait(engine, group), wait(engine, group)]
    delayed = [draft(b"", available_at_ms=engine.now_ms() + ms) for ms in (250, 750)]
    engine.put_drafts(queue, delayed)
    for waiter in waiters:
        if not waiter.is_enqueued:  # the put has woken it
            group.waiters.enqueue(waiter)
    monkeypatch.setattr(engine, "groups", raiser(AssertionError("all groups were visited")))
    for seconds, left in [(0.25, 1), (0.5, 0)]:
        assert engine.maintenance._sleep_time() == pytest.approx(seconds)
        clock.advance(seconds)
        engine.maintenance._wake_groups()
        assert len(group.waiters) == left
    assert engine.maintenance._sleep_time() == 1.0
    assert idle.is_enqueued
    monkeypatch.undo()


def test_thread_runs_until_stopped(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    turned = threading.Event()
    monkeypatch.setattr(engine.maintenance, "wake_due", turned.set)
    engine.maintenance.start()
    thread = engine.maintenance._thread
    assert thread is not None
    assert turned.wait(20)
    engine.maintenance.stop()
    engine.maintenance.stop()
    assert not thread.is_alive()


@pytest.mark.parametrize("failing", ["closed_sessions", "staged", "expired", "check_health"])
def test_a_failing_step_skips_no_other_step(engine, clock, monkeypatch, failing):
    called = set()

    def record(owner, name):
        original = getattr(owner, name)

        def wrapper(*args):
            called.add(name)
            if name == failing:
                raise MemoryError
            return original(*args)

        monkeypatch.setattr(owner, name, wrapper)

    names = {"closed_sessions", "staged", "expired", "check_health"}
    for name in names:
        record(engine.store, name)
    record(type(engine.store.space), "check")
    clock.advance(60)
    engine.maintenance.run_once()
    assert called == names | {"check"}
    assert engine.admin.stats().trouble == "MemoryError"


def test_a_due_message_survives_an_error_while_it_is_promoted(
    engine, queue, group, clock, monkeypatch
):
    engine.claim(group)
    engine.put_drafts(queue, [draft(b"later", available_at_ms=engine.now_ms() + 1000)])
    group.waiters.enqueue(Waiter())
    clock.advance(1)
    with monkeypatch.context() as patched:
        patched.setattr("heapq.heappush", raiser(MemoryError()))
        engine.maintenance.run_once()
    assert isinstance(engine.maintenance.last_error, MemoryError)
    assert [lease.message.body for lease in engine.claim(group)] == [b"later"]


@pytest.mark.parametrize("error", [MemoryError(), SystemExit()])
def test_run_raises_if_the_maintenance_thread_fails(path, monkeypatch, error):
    monkeypatch.setattr(
        "embedq.broker.maintenance.maintenance.Maintenance._sleep_time", raiser(error)
    )
    with pytest.raises(StoreFailed) as caught:
        Broker(path).run()
    assert caught.value.__cause__ is error


def test_abort_stops_the_store_and_reports_the_first_error_once(engine, queue, group):
    engine.put(queue, b"body")
    notices = []
    engine.events.on("store_failed", notices.append)
    engine.abort("embedq-loop", MemoryError())
    engine.abort("embedq-ipc", ValueError())
    assert "embedq-loop" in engine.admin.stats().trouble
    engine.maintenance.run_once()
    engine.events.flush()
    assert [notice.fields["code"] for notice in notices] == ["store_failed"]
    with pytest.raises(StoreFailed, match="MemoryError"):
        engine.put(queue, b"body")


def test_retained_message_is_deleted_after_its_retention(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put_many(queue, [b"body"] * 2)
    engine.ack(*engine.claim(group, 2))
    clock.advance(10)
    engine.ack(*engine.claim(audit))
    engine.reject(engine.claim(audit)[0])  # a dead letter settles, too
    clock.advance(RETAIN_MS / 1000)
    engine.maintenance.run_once()  # 10 s after the retention of the first group's settlement
    assert (queue.stored, group.settled, audit.settled) == (2, 2, 2)
    clock.advance(0.001)
    engine.maintenance.run_once()
    assert (queue.stored, group.settled, audit.settled, queue.dead) == (0, 0, 0, 1)
    assert engine.store.deliveries(1) == []


def test_unsettled_message_outlives_the_retention(engine: Engine, clock: VirtualClock) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put(queue, b"body")
    engine.ack(*engine.claim(group))
    clock.advance(10 * RETAIN_MS / 1000)
    engine.maintenance.run_once()
    engine.ack(*engine.claim(audit))
    engine.maintenance.run_once()
    assert queue.stored == 1
    clock.advance(RETAIN_MS / 1000 + 0.001)
    engine.maintenance.run_once()
    assert queue.stored == 0


def test_removing_a_group_releases_its_retained_messages(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put(queue, b"body")
    engine.ack(*engine.claim(group))
    clock.advance(2 * RETAIN_MS / 1000)
    engine.maintenance.run_once()
    assert queue.stored == 1
    remove_group(engine, audit)
    engine.maintenance.run_once()
    assert queue.stored == 0


def test_retention_resumes_after_a_restart(path: Path, clock: VirtualClock) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 3)
    engine.ack(*engine.claim(group, 2))
    engine.close()
    clock.advance(2 * RETAIN_MS / 1000)
    with open_test_engine(path, clock) as engine:
        engine.maintenance.run_once()
        assert [found.seq for found in engine.peek(engine.queue("kept"))] == [3]


def test_large_history_is_deleted_in_batches(
    engine: Engine, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.batching.BATCH_ROWS", 2)
    monkeypatch.setattr("embedq.broker.batching.BATCHES_PER_PASS", 3)
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 9)
    for _ in range(9):
        engine.ack(*engine.claim(group))
    clock.advance(2 * RETAIN_MS / 1000)
    stored = []
    for _ in range(3):
        engine.maintenance.run_once()
        stored.append(queue.stored)
    assert stored == [3, 0, 0]


def test_counts_are_exact_again_after_a_crash(path: Path, clock: VirtualClock) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("orders")
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put_many(queue, [b"body"] * 5)
    engine.ack(*engine.claim(group, 2))
    engine.reject(engine.claim(group)[0])
    engine.ack(*engine.claim(audit))
    before = (queue.stored, queue.dead, group.settled, audit.settled)
    die(engine)
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        group, audit = engine.group(queue), engine.group(queue, "audit")
        assert (engine.counts_exact, queue.stored) == (False, 0)
        engine.put(queue, b"meanwhile")
        engine.maintenance.recount()
        assert engine.counts_exact
        expected = (before[0] + 1, *before[1:])
        assert (queue.stored, queue.dead, group.settled, audit.settled) == expected


def test_changes_during_a_recount_are_counted_once(
    path: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 5)
    die(engine)
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        begin = engine.store.begin_tally

        def slow():
            query = begin()

            def count():
                engine.put_many(queue, [b"more"] * 2)
                engine.ack(*engine.claim(group))
                engine.reject(engine.claim(group)[0])
                engine.queue("new")
                return query()

            return count

        monkeypatch.setattr(engine.store, "begin_tally", slow)
        engine.maintenance.recount()
        assert (queue.stored, queue.dead, group.waiting) == (5, 1, 5)
        assert engine.counts_exact
