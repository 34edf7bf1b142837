"""The host's per-client state."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from embedq.broker.claims.leases import counter_before
from embedq.broker.engine import Engine
from embedq.broker.recovery.idempotence import RequestLog
from embedq.broker.state import Lease
from embedq.ipc import protocol
from embedq.ipc.host import session as module
from embedq.ipc.host.session import Session
from embedq.ipc.progress.table import Progress, ProgressTable, encode_word
from embedq.storage.memory import MemoryStore
from embedq.version import __version__

EPOCH = 7


@pytest.fixture
def leases() -> list[Lease]:
    """Four leases of one group."""
    engine = Engine(MemoryStore())
    queue = engine.queue("q")
    group = engine.group(queue)
    engine.put_many(queue, [b"x"] * 4)
    return engine.claim(group, 4)


def make_session(*, slots: int = 4, table: Path | None = None) -> Session:
    path = None if table is None else str(table)
    hello = protocol.Hello(__version__, bytes(16), "client", 4711, progress_table=path)
    return Session(hello, RequestLog(3), slots)


def disposition(lease: Lease) -> protocol.WireDisposition:
    return protocol.WireDisposition(lease.group.id, lease.seq, lease.counter)


def test_slots_are_reused_after_their_lease_ends(
    leases: list[Lease],
) -> None:
    session = make_session(slots=2)
    assert [session.add(lease) for lease in leases[:3]] == [0, 1, -1]
    session.remove_leases([leases[0].counter, leases[2].counter, 4711])
    assert session.add(leases[3]) == 0
    assert session.add(leases[2]) == -1


def test_begin_settle_needs_the_full_token_and_reserves_the_lease(leases: list[Lease]) -> None:
    session = make_session()
    first, second, third, other = leases
    for lease in (first, second, third):
        session.add(lease)
    wrong = protocol.WireDisposition(second.group.id + 1, second.seq, second.counter)
    wire = [disposition(first), disposition(first), wrong, disposition(other)]
    found, taken = session.begin_settle(wire)
    assert [None if held is None else held.lease for held in found] == [first, None, None, None]
    assert taken == [first.counter]
    assert session.begin_settle([disposition(first)]) == ([None], [])
    session.abort_settle(taken)
    (held,), taken = session.begin_settle([disposition(first)])
    assert held is not None
    session.remove_leases(taken)
    assert session.begin_settle([disposition(first)]) == ([None], [])


def test_pop_lost_skips_leases_that_are_being_settled(
    leases: list[Lease],
) -> None:
    session = make_session()
    for lease in leases:
        session.add(lease)
    session.begin_settle([disposition(leases[0])])
    del leases[0].group.leases[leases[0].seq]
    del leases[1].group.leases[leases[1].seq]
    assert session.pop_lost() == [leases[1].counter]
    assert session.pop_lost() == []


def test_progress_is_read_from_the_table(leases: list[Lease], tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, bytes(16), 4)
    table.rewrite(EPOCH)
    session = make_session(table=table.path)
    for lease in leases:
        session.add(lease)
    table.start(0, leases[0].counter)
    table.end(1, leases[1].counter, Progress.DONE)
    table.start(2, 4711)  # left over from an earlier lease
    assert session.progress(EPOCH) == {
        leases[0].counter: Progress.STARTED,
        leases[1].counter: Progress.DONE,
    }
    table.close()


@pytest.mark.parametrize(
    ("epoch", "counts"), [(EPOCH, True), (0, True), (EPOCH - 1, False), (EPOCH + 1, False)]
)
def test_progress_applies_only_to_its_epoch(
    leases: list[Lease], tmp_path: Path, epoch: int, *, counts: bool
) -> None:
    table = ProgressTable.create(tmp_path, bytes(16), 4)
    session = make_session(table=table.path)
    session.add(leases[0])
    table.rewrite(epoch, [(0, leases[0].counter)])
    assert list(session.progress(EPOCH)) == [leases[0].counter] * counts
    table.close()


def test_recovered_lease_is_matched_by_its_original_counter(
    leases: list[Lease], tmp_path: Path
) -> None:
    table = ProgressTable.create(tmp_path, bytes(16), 4)
    table.rewrite(EPOCH - 1, [(3, 71)])
    session = make_session(table=table.path)
    for number, lease in enumerate(leases[:2]):
        session.add_recovered(lease, EPOCH - 1, 71 + number)
    session.add_recovered(leases[2], EPOCH - 2, 71)
    assert session.progress(EPOCH) == {leases[0].counter: Progress.STARTED}
    table.close()


def test_unrecorded_new_counter_counts_as_started(leases: list[Lease], tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, bytes(16), 4)
    table.rewrite(EPOCH - 2, [(3, 71)])
    session = make_session(table=table.path)
    session.add_recovered(leases[0], EPOCH - 1, 5)  # the counter from the intermediate host
    assert session.progress(EPOCH) == {leases[0].counter: Progress.STARTED}
    table.close()


def test_unique_counter_keeps_its_progress_across_hosts(
    leases: list[Lease], tmp_path: Path
) -> None:
    table = ProgressTable.create(tmp_path, bytes(16), 4)
    first = counter_before(EPOCH - 2) + 1
    table.rewrite(EPOCH - 2, [(0, encode_word(first, Progress.DONE)), (1, first + 1)])
    session = make_session(table=table.path)
    for number, lease in enumerate(leases[:3]):
        session.add_recovered(lease, EPOCH - 1, first + number)
    done, runs, _ = leases[:3]
    assert session.progress(EPOCH) == {
        done.counter: Progress.DONE,
        runs.counter: Progress.STARTED,
    }
    table.close()


def test_unknown_progress_counts_as_started(leases: list[Lease], tmp_path: Path) -> None:
    for session in (make_session(), make_session(table=tmp_path / "gone.marks")):
        session.add(leases[0])
        assert list(session.progress(EPOCH)) == [leases[0].counter]
    table = ProgressTable.create(tmp_path, bytes(16), 4)
    session = make_session(slots=1, table=table.path)
    for lease in leases[:3]:
        session.add(lease)  # only the first gets a slot
    session.known_started.add(leases[0].counter)
    assert len(session.progress(EPOCH)) == 3
    table.close()


def test_reissued_lease_keeps_its_slot_and_both_counters(
    leases: list[Lease],
) -> None:
    session = make_session()
    lease = leases[0]
    session.add_reissued(
        lease, protocol.HeldLease(lease.group.id, lease.seq, 99, started=True, mark=2)
    )
    assert session.leases[lease.counter].slot == 2
    old = protocol.LeaseToken(lease.group.id, lease.seq, 99)
    new = protocol.LeaseToken(lease.group.id, lease.seq, lease.counter)
    assert session.find(old) is session.find(new) is not None
    assert session.find(protocol.LeaseToken(lease.group.id, lease.seq + 1, 99)) is None
    assert [session.add(each) for each in leases[1:]] == [0, 1, 3]


def test_results_are_cached_until_the_watermark_passes() -> None:
    session = make_session()
    for n in (5, 1, 3):
        session.cache_result(n, [n])
    session.advance_watermark(3)
    assert [session.cached_result(n) for n in (1, 3, 5)] == [None, None, [5]]
    session.advance_watermark(1)
    assert session.cached_result(5) == [5]
    for n in range(10, 3_000):
        session.cache_result(n, [])
    assert session.cached_result(10) is None
    assert session.cached_result(2_999) == []


def test_response_batches_are_limited() -> None:
    session = make_session()
    for n in range(5):
        session.enqueue(protocol.Ok(n), 600_000)
    session.enqueue(protocol.Ok(5), 5 << 20)
    session.enqueue(protocol.Ok(6))
    sizes = []
    while message := session.next_message():
        sizes.append(len(message))
    assert sizes == [1, 1, 1, 1, 1, 1, 1]
    assert session.unsent_bytes == 0
    for n in range(2_500):
        session.enqueue(protocol.Ok(n))
    assert [len(session.next_message()) for _ in range(4)] == [1_000, 1_000, 500, 0]


def test_wait_writable_returns_when_the_outbox_drains() -> None:
    session = make_session()

    async def run() -> None:
        await session.wait_writable()
        session.enqueue(protocol.Ok(1), module.BACKPRESSURE_BYTES + 1)
        waits = asyncio.create_task(session.wait_writable())
        await asyncio.sleep(0)
        assert not waits.done()
        session.next_message()
        await waits
        session.enqueue(protocol.Ok(1), module.BACKPRESSURE_BYTES + 1)
        waits = asyncio.create_task(session.wait_writable())
        await asyncio.sleep(0)
        session.end()
        await waits

    asyncio.run(run())
    assert not session.is_alive()
