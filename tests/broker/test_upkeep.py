"""Each chore does its work in time, does no more, and does not keep the others from theirs."""

from __future__ import annotations

import dataclasses
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from embedq import Broker
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState, Waiter
from embedq.clock import VirtualClock
from embedq.errors import StoreBusy, StoreCorrupt, StoreFailed
from embedq.lifecycle import Outcome, Reason
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.storage.sqlite import SqliteStore
from embedq.storage.verify import Verifier

SMALL = dataclasses.replace(LIMITS, disk_watermark_bytes=0, ballast_bytes=0)
RETAIN_MS = 60_000


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "q.db"


def open_test_engine(path: Path | str, clock: VirtualClock) -> Engine:
    return open_engine(path, durability="normal", clock=clock, limits=SMALL, upkeep=False)


@pytest.fixture(params=["memory", "file"])
def engine(request, clock: VirtualClock, path: Path) -> Iterator[Engine]:
    with open_test_engine(":memory:" if request.param == "memory" else path, clock) as opened:
        yield opened


@pytest.fixture
def hosted(clock: VirtualClock, path: Path) -> Iterator[Engine]:
    """A engine on a file."""
    with open_test_engine(path, clock) as opened:
        yield opened


@pytest.fixture
def queue(engine: Engine) -> QueueState:
    return engine.queue("orders")


@pytest.fixture
def group(engine: Engine, queue: QueueState) -> GroupState:
    return engine.group(queue)


def die(engine: Engine) -> None:
    """Let go of the file as a process does that is killed."""
    engine.writer.close()
    engine.store.close(clean=False)


def commits(engine: Engine) -> int:
    """Return how many commits the next round makes."""
    before = engine.writer.groups
    engine.maintenance.run_once()
    return engine.writer.groups - before


# -------------------------------------------------------------------------------- leases


def test_a_round_ends_leases_of_every_group_whose_time_is_over(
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
    assert commits(engine) == 2
    assert (len(group.leases), len(audit.leases)) == (0, 1)
    (row,) = [row for row in engine.store.deliveries(1) if row.group == group.id]
    assert (row.outcome, row.ended) == (Outcome.TIMED_OUT, engine.now_ms())


def test_leases_whose_end_could_not_be_stored_are_ended_a_second_later(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock, monkeypatch
) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group, lease_s=10)
    clock.advance(10)
    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "commit", raiser(StoreBusy("somebody has the file")))
        engine.maintenance.run_once()
    assert (type(engine.maintenance.last_error), lease.is_held) == (StoreBusy, True)
    clock.advance(1)
    engine.maintenance.run_once()
    assert (engine.maintenance.last_error, lease.is_held) == (None, False)


def raiser(error: BaseException):
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail


# ------------------------------------------------------------------------------- expiry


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


def test_in_a_queue_without_groups_an_expired_message_just_leaves(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    expiring(engine, queue, 5)
    kept = expiring(engine, queue, 50)
    clock.advance(5)
    engine.maintenance.run_once()
    assert (queue.stored, queue.dead) == (1, 0)
    assert [found.seq for found in engine.peek(queue)] == [kept]


def test_a_leased_message_may_be_finished_after_its_time(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    expiring(engine, queue, 5)
    (lease,) = engine.claim(group, lease_s=100)
    clock.advance(6)
    engine.maintenance.run_once()
    assert queue.dead == 0
    engine.ack(lease)
    assert (queue.stored, queue.dead) == (0, 0)


def test_what_waits_behind_an_expired_message_of_its_key_may_move(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.claim(group)  # so that what comes is in memory
    expiring(engine, queue, 5, ordering_key="k", available_at_ms=engine.now_ms() + 4_000)
    (second,) = engine.put_drafts(queue, [draft(b"next", ordering_key="k")])
    assert engine.claim(group, 9) == []
    clock.advance(5)
    engine.maintenance.run_once()
    assert [lease.seq for lease in engine.claim(group, 9)] == [second.seq]


# -------------------------------------------------------------------- saving and pruning


def test_counts_floors_and_bounds_are_saved_once_a_minute(path: Path, clock: VirtualClock) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 5)
    engine.ack(*engine.claim(group, 3))
    clock.advance(59.9)
    assert commits(engine) == 0
    clock.advance(0.1)
    assert commits(engine) == 2
    ((row,), (member,)) = engine.store.catalogue()
    assert (row.stored, row.last, member.floor, group.floor) == (2, 5, 3, 3)
    clock.advance(60)
    assert commits(engine) == 0  # nothing has happened since
    die(engine)
    with open_test_engine(path, clock) as engine:
        assert not engine.store.clean  # nobody said that the counts were exact
        assert engine.group(engine.queue("orders")).floor == 3


def test_the_last_counts_are_saved_although_nobody_does_anything_any_more(
    hosted: Engine, clock: VirtualClock
) -> None:
    queue = hosted.queue("orders")
    hosted.group(queue)
    hosted.put(queue, b"body")
    clock.advance(30)
    hosted.maintenance.run_once()
    hosted.maintenance.run_once()
    clock.advance(30)
    assert commits(hosted) == 2
    assert hosted.store.catalogue()[0][0].stored == 1


def test_dedup_keys_are_forgotten_when_their_window_is_over(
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


def dedup_keys(engine: Engine) -> set[str]:
    store = engine.store
    if isinstance(store, SqliteStore):
        return {key for (key,) in store.connection.execute("SELECT key FROM dedup")}
    return {key for _, key in store._state.dedup}  # type: ignore[attr-defined]


def test_more_dedup_keys_than_a_round_removes_are_gone_after_a_few_rounds(
    engine: Engine, queue: QueueState, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.maintenance._BATCH_SIZE", 2)
    monkeypatch.setattr("embedq.broker.maintenance._BATCHES_PER_PASS", 3)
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


def test_an_idle_file_is_tidied_up_and_a_busy_one_is_not(hosted: Engine) -> None:
    queue = hosted.queue("orders")
    store = hosted.store
    assert isinstance(store, SqliteStore)
    hosted.put_many(queue, [b"x" * 5000] * 50)
    hosted.cancel(queue, *range(1, 51))
    hosted.maintenance.run_once()
    free = store.connection.execute("PRAGMA freelist_count").fetchone()[0]
    checkpoints = store.wal.checkpoints
    assert free > 50
    hosted.put(queue, b"body")
    hosted.maintenance.run_once()
    assert store.wal.checkpoints == checkpoints
    hosted.maintenance.run_once()
    assert store.wal.checkpoints == checkpoints + 1
    assert store.connection.execute("PRAGMA freelist_count").fetchone() == (0,)
    hosted.maintenance.run_once()
    hosted.maintenance.run_once()
    assert store.wal.checkpoints == checkpoints + 2  # of the pages that were given back


# ------------------------------------------------------------------------------ trouble


def test_a_chore_that_fails_does_not_keep_the_others_from_being_done(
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
    monkeypatch.setattr(engine.store, "look_around", raiser(StoreFailed("no disk")))
    monkeypatch.setattr(engine.store, "expired", raiser(ZeroDivisionError("a defect")))
    engine.maintenance.run_once()
    assert isinstance(engine.maintenance.last_error, ZeroDivisionError)
    assert not group.leases
    (record,) = [record for record in caplog.records if record.name == "embedq.maintenance"]
    assert "a chore of the host failed: _expire" in record.message


def test_a_removed_file_stops_the_store(hosted: Engine, path: Path) -> None:
    path.unlink()
    hosted.maintenance.run_once()
    assert isinstance(hosted.store.stopped, StoreFailed)
    assert "deleted" in str(hosted.store.stopped)
    with pytest.raises(StoreFailed, match="deleted"):
        hosted.queue("orders")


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
    with pytest.raises(StoreCorrupt, match="is damaged"):
        verify_all(engine)
    assert isinstance(store.stopped, StoreCorrupt)
    engine.maintenance.verify()  # nothing is left to do
    with pytest.raises(StoreCorrupt):
        engine.put(engine.queue("orders"), b"more")
    engine.close()


def test_a_sound_file_is_verified_once(hosted: Engine) -> None:
    store = hosted.store
    assert isinstance(store, SqliteStore)
    hosted.put_many(hosted.queue("orders"), [b"body"] * 10)
    hosted.maintenance.verifier = Verifier(store)
    verify_all(hosted)
    assert store.stopped is None


# ------------------------------------------------------------------------------- thread


class OneTurn(threading.Event):
    """Ends the thread's loop where it would wait for the next turn."""

    def __init__(self, engine: Engine) -> None:
        super().__init__()
        self._engine = engine

    def wait(self, timeout: float | None = None) -> bool:
        self._engine.maintenance._stopping = True
        return True


def test_the_thread_outlives_a_store_that_has_stopped_before_it_was_counted(
    path: Path, clock: VirtualClock
) -> None:
    die(open_test_engine(path, clock))
    engine = open_test_engine(path, clock)
    assert not engine.counts_exact
    clock.advance(1)
    engine.store.stop(StoreFailed("a test said so"))
    engine.maintenance._wake = OneTurn(engine)
    engine.maintenance._run()
    assert isinstance(engine.maintenance.last_error, StoreFailed)
    engine.close()


def test_the_first_claims_after_a_kill_have_the_disk_before_it_is_counted(
    path: Path, clock: VirtualClock
) -> None:
    die(open_test_engine(path, clock))
    with open_test_engine(path, clock) as engine:
        engine.maintenance.recount_when_due()
        assert not engine.counts_exact
        clock.advance(1)
        engine.maintenance.recount_when_due()
        assert engine.counts_exact


def test_the_thread_looks_again_when_the_nearest_lease_ends(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    upkeep = engine.maintenance
    assert upkeep._sleep_time() == 1.0
    engine.put_many(queue, [b"body"] * 2)
    engine.claim(group, lease_s=100)
    assert upkeep._sleep_time() == 1.0
    engine.claim(group, lease_s=0.25)
    assert upkeep._sleep_time() == pytest.approx(0.25)
    clock.advance(5)
    assert upkeep._sleep_time() == 0.01  # never in a loop without a breath


def test_the_thread_does_its_rounds_until_it_is_told_to_stop(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    turned = threading.Event()
    monkeypatch.setattr(engine.maintenance, "wake_due", turned.set)
    engine.maintenance.start()
    thread = engine.maintenance._thread
    assert thread is not None
    assert turned.wait(20)
    engine.maintenance.stop()
    engine.maintenance.stop()
    assert not thread.is_alive()


@pytest.mark.parametrize("failing", ["closed_sessions", "staged", "expired", "look_around"])
def test_a_failing_step_skips_no_other_step(hosted, clock, monkeypatch, failing):
    called = set()

    def record(owner, name):
        original = getattr(owner, name)

        def wrapper(*args):
            called.add(name)
            if name == failing:
                raise MemoryError
            return original(*args)

        monkeypatch.setattr(owner, name, wrapper)

    names = {"closed_sessions", "staged", "expired", "look_around"}
    for name in names:
        record(hosted.store, name)
    record(type(hosted.store.space), "check")
    clock.advance(60)
    hosted.maintenance.run_once()
    assert called == names | {"check"}
    assert hosted.admin.stats().trouble == "MemoryError"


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
    monkeypatch.setattr("embedq.broker.maintenance.Maintenance._sleep_time", raiser(error))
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
