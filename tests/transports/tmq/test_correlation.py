"""Lookup, expiry and eviction of requests that await a Response."""

from __future__ import annotations

import pytest

from embedq_transports.tmq.correlation import PendingRequests

M, P = b"m1", b"p1"
#: The key of a request: channel, message id and producer.
MESSAGE = ("ch", M, P)


class Now:
    def __init__(self) -> None:
        self.s = 100.0

    def __call__(self) -> float:
        return self.s


@pytest.fixture
def now() -> Now:
    return Now()


@pytest.fixture
def pending(now) -> PendingRequests:
    pending = PendingRequests(now, 30.0)
    pending.add(*MESSAGE)
    return pending


def index_sizes(pending: PendingRequests) -> list[int]:
    return [len(pending), len(pending._by_id), len(pending._pulled)]


def test_request_is_found_by_channel_and_id_until_removed(pending):
    request = pending.find("ch", M)
    assert (request.message_id, request.producer) == (M, P)
    assert pending.find("other", M) is None
    assert pending.find("ch", b"m2") is None
    pending.remove(request)
    assert pending.find("ch", M) is None
    assert index_sizes(pending) == [0, 0, 0]


def test_pulled_request_is_found_by_pull_id_and_either_target(pending):
    pending.record_pull(MESSAGE, "one", b"g1", P)
    for target in ("ch", P):
        assert pending.find_pulled("one", b"g1", target) is pending.find("ch", M)
    for wrong in (
        ("two", b"g1", "ch"),
        ("one", M, "ch"),
        ("one", b"g1", "p1"),
        ("one", b"g1", ""),
    ):
        assert pending.find_pulled(*wrong) is None


def test_pull_of_an_untracked_message_is_ignored(pending):
    pending.record_pull(("ch", M, b"somebody else"), "one", b"g1", P)
    assert index_sizes(pending) == [1, 1, 0]


@pytest.mark.parametrize("after_s", [29.9, 30.0])
def test_request_expires_at_its_timeout(pending, now, after_s):
    pending.record_pull(MESSAGE, "one", b"g1", P)
    now.s += after_s
    found = (pending.find_pulled("one", b"g1", "ch"), pending.find("ch", M))
    is_late = after_s == 30.0
    assert [each is None for each in found] == [is_late] * 2
    assert index_sizes(pending) == ([0, 0, 0] if is_late else [1, 1, 1])


def test_pull_does_not_renew_the_timeout(pending, now):
    now.s += 20
    pending.record_pull(MESSAGE, "one", b"g1", P)
    now.s += 11
    assert pending.find_pulled("one", b"g1", P) is None


def test_repeated_request_renews_the_timeout(pending, now):
    pending.record_pull(MESSAGE, "one", b"g1", P)
    now.s += 20
    pending.add(*MESSAGE)
    now.s += 20
    pending.add("ch", b"m2", P)
    assert pending.find_pulled("one", b"g1", "ch") is pending.find("ch", M) is not None
    assert len(pending) == 2


def test_producers_can_share_a_message_id(pending):
    pending.add("ch", M, b"p2")
    pending.record_pull(("ch", M, b"p2"), "one", b"g1", b"p2")
    assert pending.find_pulled("one", b"g1", "ch").producer == b"p2"
    for producer in (P, b"p2"):
        request = pending.find("ch", M)
        assert request.producer == producer
        pending.remove(request)
    assert index_sizes(pending) == [0, 0, 0]


def test_duplicate_pull_ids_match_by_target_then_age(
    pending,
):
    for id, channel in ((b"m2", "ch"), (b"m3", "other")):
        pending.add(channel, id, P)
        pending.record_pull((channel, id, P), "one", b"g1", b"")
    pending.record_pull(MESSAGE, "one", b"g1", b"")
    expected = [("ch", b"m2"), ("other", b"m3"), (b"", M)]
    for target, id in expected:
        request = pending.find_pulled("one", b"g1", target)
        assert request.message_id == id
        pending.remove(request)
    assert index_sizes(pending) == [0, 0, 0]


def test_latest_pull_replaces_the_previous_consumer(pending):
    pending.record_pull(MESSAGE, "one", b"g1", P)
    pending.record_pull(MESSAGE, "two", b"g1", P)
    assert pending.find_pulled("one", b"g1", "ch") is None
    assert pending.find_pulled("two", b"g1", "ch") is not None
    pending.forget_consumer("two")
    pending.forget_consumer("never there")
    assert pending.find_pulled("two", b"g1", "ch") is None
    pending.record_pull(MESSAGE, "three", b"g3", P)
    pending.remove(pending.find_pulled("three", b"g3", "ch"))
    assert index_sizes(pending) == [0, 0, 0]


@pytest.mark.slow
def test_at_most_10000_requests_are_tracked(pending):
    for number in range(20_000):
        id = b"%d" % number
        pending.add("ch", id, P)
        pending.record_pull(("ch", id, P), number % 7, id if number % 2 else b"same", P)
    assert len(pending) == 10_000
    assert len(pending._by_id) == 10_000
    held = [each for names in pending._pulled.values() for each in names.values()]
    assert sum(map(len, held)) == 20_000  # each under two targets
    for consumer in range(7):
        pending.forget_consumer(consumer)
    assert index_sizes(pending) == [10_000, 10_000, 0]
