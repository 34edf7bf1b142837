"""Client-side state: handles, held leases and their progress."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from embedq.broker.dispositions import ACK, RELEASED, Disposition
from embedq.broker.producer_admin.queues import GroupInfo
from embedq.ipc import protocol
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.client.handles import HeldLeases
from embedq.ipc.progress.table import Progress, ProgressTable, decode_words, read_slots
from tests.ipc.samples import info, queue, wire_lease


@pytest.fixture
def held() -> HeldLeases:
    created = HeldLeases()
    created.add(queue().groups[0], [wire_lease(n, n) for n in (1, 2, 3)], now=100.0)
    return created


def test_queue_update_preserves_group_identity() -> None:
    orders = queue("default", "audit")
    default, audit = orders.groups
    orders.update(info("default", "audit", "new", paused=True))
    assert orders.groups[:2] == [default, audit]
    assert (orders.paused, orders.groups[2].name) == (True, "new")
    assert orders.add_group(GroupInfo(1, "default")) is default


def test_consumer_attempt_limit_overrides_the_queue() -> None:
    group = queue().groups[0]
    assert group.max_attempts == 4
    group.max_attempts_override = 2
    assert group.max_attempts == 2


def test_lease_is_held_until_dropped(held: HeldLeases) -> None:
    lease = held._by_counter[1]
    assert (lease.is_held, lease.deadline) == (True, 130.0)
    held.drop([lease])
    assert not lease.is_held
    held.drop([lease])  # idempotent
    held.drop_counters([2, 99])
    assert [each.counter for each in held.present()] == [3]


def test_listener_flag_is_presented_to_the_next_host(
    held: HeldLeases,
) -> None:
    held.add(queue().groups[0], [wire_lease(4, 4)], now=100.0, for_listener=True)
    assert [each.outside for each in held.present()] == [False, False, False, True]


def test_any_unfinished_ignores_finished_deliveries(held: HeldLeases) -> None:
    first, second, third = held._by_counter.values()
    found = [held.any_unfinished]
    first.progress, second.progress = Progress.DONE, Progress.FAILED
    third.progress = Progress.STARTED
    found.append(held.any_unfinished)
    held.drop([third])
    found.append(held.any_unfinished)
    assert found == [True, True, False]
    assert len(held) == 2


def test_apply_tokens_updates_counters_and_drops_other_leases(
    held: HeldLeases,
) -> None:
    first, second, third = (held._by_counter[n] for n in (1, 2, 3))
    assert [each.seq for each in held.present()] == [1, 2, 3]
    held.drop([second])  # during the handshake
    held.apply_tokens([(0, 71), (1, 72)])
    assert (first.counter, first.is_held) == (71, True)
    assert (second.is_held, third.is_held) == (False, False)
    assert [each.counter for each in held.present()] == [71]


def test_auto_renewal_starts_and_stops_once(held: HeldLeases) -> None:
    lease = held._by_counter[1]
    alive = [True]
    assert held.auto_renew(lease, lambda: alive[0])
    assert not held.auto_renew(lease, lambda: alive[0])
    assert held.pop_abandoned() == []
    alive[0] = False
    assert held.pop_abandoned() == [lease]
    assert held.pop_abandoned() == []
    assert not held.stop_auto_renew(lease)
    held.drop([lease])
    assert not held.auto_renew(lease, lambda: True)


OLD, NEW = 2, 17


class Client(RemoteEngine):
    """An unconnected client with one lease from epoch 1."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "q.db", find=lambda: None)
        self._progress = self.table = ProgressTable.create(folder, self.token, 4)
        self.table.rewrite(1)
        self._epoch = 1
        (self.lease,) = self.held_leases.add(queue().groups[0], [wire_lease(OLD)], 0.0)
        self.started(self.lease)

    def reconnect(self) -> None:
        """Simulate a handshake that changes the lease's counter."""
        self.held_leases.present()
        self._on_welcome(
            protocol.Welcome(
                2, 1, 1, bytes(16), 0, max_bytes=1, epoch_id=2, tokens=[(0, NEW)], progress_slots=4
            )
        )


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    created = Client(tmp_path)
    yield created
    created.close()


@pytest.mark.parametrize("moment", ["apply_tokens", "progress_words"])
def test_outcome_recorded_during_a_reconnect_uses_the_new_counter(
    client: Client, moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = getattr(client.held_leases, moment)
    handler = threading.Thread(target=client.ended, args=([(client.lease, ACK)],))

    def finish_concurrently(*arguments: object) -> object:
        found = original(*arguments)
        handler.start()
        handler.join(0.05)
        return found

    monkeypatch.setattr(client.held_leases, moment, finish_concurrently)
    client.reconnect()
    handler.join()
    assert decode_words(read_slots(client.table.path)) == {NEW: Progress.DONE}


@pytest.mark.parametrize("disposition", [ACK, RELEASED])
def test_stale_lease_does_not_overwrite_a_reassigned_slot(
    client: Client, disposition: Disposition
) -> None:
    wire = msgspec.structs.replace(wire_lease(NEW, 2), mark=client.lease.slot)
    (other,) = client.held_leases.add(queue().groups[0], [wire], 0.0)
    client.started(other)
    client.ended([(client.lease, disposition)])
    assert decode_words(read_slots(client.table.path)) == {NEW: Progress.STARTED}
    client.ended([(other, ACK)])
    assert decode_words(read_slots(client.table.path)) == {NEW: Progress.DONE}
