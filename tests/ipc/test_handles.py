"""What a client holds: leases with the tokens that count, however hosts follow each other."""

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


def test_groups_stay_the_same_objects_when_a_queue_is_looked_at_again() -> None:
    orders = queue("default", "audit")
    default, audit = orders.groups
    orders.update(info("default", "audit", "new", paused=True))
    assert orders.groups[:2] == [default, audit]
    assert (orders.paused, orders.groups[2].name) == (True, "new")
    assert orders.add_group(GroupInfo(1, "default")) is default


def test_the_bound_of_a_consumer_goes_before_that_of_the_queue() -> None:
    group = queue().groups[0]
    assert group.max_attempts == 4
    group.max_attempts_override = 2
    assert group.max_attempts == 2


def test_a_lease_counts_until_it_ends(held: HeldLeases) -> None:
    lease = held._by_counter[1]
    assert (lease.is_held, lease.deadline) == (True, 130.0)
    held.drop([lease])
    assert not lease.is_held
    held.drop([lease])  # twice is no harm
    held.drop_counters([2, 99])
    assert [each.counter for each in held.present()] == [3]


def test_what_clients_of_listeners_have_is_shown_to_the_next_host_as_that(
    held: HeldLeases,
) -> None:
    held.add(queue().groups[0], [wire_lease(4, 4)], now=100.0, for_listener=True)
    assert [each.outside for each in held.present()] == [False, False, False, True]


def test_what_is_at_its_end_needs_no_look_at_whoever_has_it(held: HeldLeases) -> None:
    first, second, third = held._by_counter.values()
    found = [held.any_unfinished]
    first.progress, second.progress = Progress.DONE, Progress.FAILED
    third.progress = Progress.STARTED
    found.append(held.any_unfinished)
    held.drop([third])
    found.append(held.any_unfinished)
    assert found == [True, True, False]
    assert len(held) == 2


def test_the_next_host_gives_new_tokens_and_what_it_does_not_name_has_ended(
    held: HeldLeases,
) -> None:
    first, second, third = (held._by_counter[n] for n in (1, 2, 3))
    assert [each.seq for each in held.present()] == [1, 2, 3]
    held.drop([second])  # meanwhile
    held.apply_tokens([(0, 71), (1, 72)])
    assert (first.counter, first.is_held) == (71, True)
    assert (second.is_held, third.is_held) == (False, False)
    assert [each.counter for each in held.present()] == [71]


def test_a_lease_is_kept_once_and_let_go_once(held: HeldLeases) -> None:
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
