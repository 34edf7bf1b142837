"""Client-side state: handles, held leases and their progress."""

from __future__ import annotations

import pytest

from embedq.broker.admin import GroupInfo
from embedq.ipc.client.handles import HeldLeases
from embedq.ipc.progress import Progress
from tests.ipc.told import info, queue, wire_lease


@pytest.fixture
def held() -> HeldLeases:
    made = HeldLeases()
    made.add(queue().groups[0], [wire_lease(n, n) for n in (1, 2, 3)], now=100.0)
    return made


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
