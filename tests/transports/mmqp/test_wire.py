"""The MMQP codec: round trips, split and mutated input, and planted faults."""

import os
import random
import weakref
from collections import Counter

import pytest
from hypothesis import Phase, given, settings, strategies as st

from embedq_transports.mmqp import answers, protocol, wire as wire_module
from embedq_transports.mmqp.client import Answer, BadAnswer, ClientWire, EndOfRecords
from embedq_transports.mmqp.protocol import Fault, FaultCode, MmqpLimits
from embedq_transports.mmqp.requests import GroupPoll, Ping, Poll, Send, encode_request
from embedq_transports.mmqp.wire import ServerWire
from tests.transports import wire_checks
from tests.transports.mmqp.vectors import FROM_CLIENT, FROM_SERVER

SMALL = MmqpLimits(body_bytes=300, text_bytes=20, http_bytes=70, answer_bytes=420)
# The decoder buffers at most one string and its length.
SMALL_BOUND = 300 + 9

POLL = encode_request(Poll("q", 1))[:-1]
TEXTS = st.text(max_size=10)
REQUESTS = st.one_of(
    st.builds(
        Send,
        queue=TEXTS,
        body=st.text(max_size=30).map(str.encode),
        group=st.none() | TEXTS,
        user=TEXTS,
        password=TEXTS,
    ),
    st.builds(Poll, queue=TEXTS, count=st.integers(0, 255), user=TEXTS, password=TEXTS),
    st.builds(
        GroupPoll,
        queue=TEXTS,
        group=TEXTS,
        second=st.none() | TEXTS,
        user=TEXTS,
        password=TEXTS,
    ),
)
ZEROS = st.sampled_from([0, 255, 256, 65_535, 65_536])


def check_round_trip(request, *, text_version=False) -> None:
    data = encode_request(request, text_version=text_version)
    assert wire_checks.whole(ServerWire, data) == [request]


@given(REQUESTS, st.booleans())
@pytest.mark.slow
def test_request_round_trip(request, text_version):
    check_round_trip(request, text_version=text_version)


@given(ZEROS)
@pytest.mark.slow
def test_body_round_trip_at_all_sizes(zeros):
    check_round_trip(Send("q", bytes(zeros), "g"))
    check_round_trip(Send("q", bytes(zeros)))


@pytest.mark.slow
@given(st.lists(REQUESTS, max_size=5))
def test_pipelined_requests_are_decoded_in_order(requests):
    data = b"".join(map(encode_request, requests))
    assert wire_checks.whole(ServerWire, data) == requests


RECORDS = st.builds(
    answers.Record,
    body=st.text(max_size=200).map(str.encode),
    group=TEXTS,
    received=st.integers(0, 1 << 64),
    available=st.integers(0, 1 << 64),
    receive_count=st.integers(0, (1 << 32) - 1),
    message_id=st.binary(min_size=64, max_size=64),
)


@given(st.lists(RECORDS, max_size=4))
@pytest.mark.slow
def test_record_round_trip(records):
    data = answers.encode_records(records)
    assert wire_checks.whole(ClientWire, data) == [*records, EndOfRecords()]


def test_a_swapped_byte_order_is_caught(monkeypatch):
    def little(size):
        count = (size.bit_length() + 7) // 8
        return bytes((count,)) + size.to_bytes(count, "little")

    monkeypatch.setattr(protocol, "encode_size", little)

    @settings(database=None, phases=[Phase.generate], report_multiple_bugs=False)
    @given(ZEROS)
    def round_trip(zeros):
        check_round_trip(Send("q", bytes(zeros), "g"))

    with pytest.raises(AssertionError):
        round_trip()


SHORT = [vector.data for vector in FROM_CLIENT if len(vector.data) < 300]
# Ignored data after a count, with and without a following request.
AFTER_COUNT = [
    b"\x02\n",
    b"\x00A",
    b"\x01\x03mg1\0",
    b"\x01\x03mg1",
    b"\x01\x50" + SHORT[0] + b"x" * 30,
]
AFTER_COUNT = [
    POLL + each + more for each in AFTER_COUNT for more in (b"", b"MM", SHORT[0], SHORT[0] * 3)
]
STREAMS = [
    *SHORT,
    *AFTER_COUNT,
    b"".join(vector.data for vector in FROM_CLIENT[:6]),
    SHORT[9] + SHORT[0],
]
SERVED = [vector.data for vector in FROM_SERVER]


def check_splits(make, streams) -> None:
    rng = random.Random(5)
    for data in streams:
        expected = wire_checks.whole(make, data)
        assert wire_checks.split(make, data, range(1, len(data))) == expected
        for _ in range(20):
            assert wire_checks.split(make, data, wire_checks.cuts_of(data, rng)) == expected


def test_any_split_gives_the_same_events():
    check_splits(ServerWire, STREAMS)
    check_splits(lambda: ServerWire(SMALL), STREAMS)
    check_splits(ClientWire, SERVED)
    check_splits(lambda: ClientWire(SMALL), SERVED)


def check_mutants(make, seeds, count, seed) -> Counter[str]:
    """Check that mutated input gives valid events, bounded memory and no split dependence."""
    rng = random.Random(seed)
    seen: Counter[str] = Counter()
    for data in wire_checks.mutated(seeds, count, seed):
        wire = make()
        events = wire.feed(data)
        assert len(wire._buffer) <= SMALL_BOUND
        events += wire.end()
        for event in events[:-1]:
            assert isinstance(event, (Send, Poll, GroupPoll))
        last = events[-1] if events else None
        if isinstance(last, Fault):
            assert last.answer == b"" or last.answer.startswith(answers.ERROR)
            last.answer.decode()
        seen[last.code if isinstance(last, Fault) else type(last).__name__] += 1
        cuts = wire_checks.cuts_of(data, rng)
        assert wire_checks.split(make, data, cuts) == events
        check_pauses(make(), data, cuts[0])
    return seen


def check_pauses(wire: ServerWire, data: bytes, cut: int) -> None:
    """Check that a pause midway completes only a request that was waiting for one."""
    events = wire.feed(data[:cut])
    waited = wire.waits_for_quiet
    paused = wire.quiet()
    assert bool(paused) == waited
    assert not wire.waits_for_quiet
    events += [*paused, *wire.feed(data[cut:]), *wire.quiet(), *wire.end()]
    for event in events[:-1]:
        assert isinstance(event, (Send, Poll, GroupPoll))
    assert not wire.waits_for_quiet


MUTATIONS = 20_000 if os.environ.get("EMBEDQ_TEST_LONG") else 5_000
# Long enough to expose a decoder that trusts a corrupt length.
SEEDS = [*SHORT, *AFTER_COUNT, encode_request(Send("q", b"x" * 255)) + SHORT[0] * 10]


@pytest.mark.slow
def test_mutated_requests_have_only_documented_outcomes():
    seen = check_mutants(lambda: ServerWire(SMALL), SEEDS, MUTATIONS, seed=20260)
    assert seen.total() == MUTATIONS
    assert set(FaultCode) <= set(seen)
    assert min(seen["Send"], seen["Poll"], seen["GroupPoll"], seen["Ping"]) > MUTATIONS // 400


@pytest.mark.slow
def test_damaged_answers_have_only_documented_outcomes():
    rng = random.Random(3)
    seen: Counter[str] = Counter()
    for data in wire_checks.mutated(SERVED, 5_000, 20261):
        events = wire_checks.whole(lambda: ClientWire(SMALL), data)
        assert all(isinstance(event, Answer) for event in events)
        assert BadAnswer not in map(type, events[:-1])
        seen[type(events[-1]).__name__] += 1
        cuts = wire_checks.cuts_of(data, rng)
        assert wire_checks.split(lambda: ClientWire(SMALL), data, cuts) == events
    assert min(seen["BadAnswer"], seen["EndOfRecords"], seen["ErrorLine"]) > 50


class UnbufferedWire(ServerWire):
    """Planted fault: assumes that each read holds complete requests."""

    def feed(self, data):
        events = super().feed(data)
        self._buffer.clear()
        self._at = 0
        return events


class QuadraticWire(ServerWire):
    """Planted fault: rescans its whole buffer on each read."""

    def feed(self, data):
        events = super().feed(data)
        for _ in range(4):
            self._buffer.hex()
        return events


def test_a_reader_that_needs_whole_requests_is_caught():
    with pytest.raises(AssertionError):
        check_splits(UnbufferedWire, STREAMS)


def test_a_reader_without_a_length_check_is_caught(monkeypatch):
    def trusting(buffer, at, _limit, what):
        return protocol.find_string(buffer, at, 1 << 64, what)

    monkeypatch.setattr(wire_module, "find_string", trusting)
    with pytest.raises(AssertionError):
        check_mutants(lambda: ServerWire(SMALL), SEEDS[-1:], 20_000, seed=20260)


def growth(make, encode, size=600) -> float:
    """Return how the cost per byte grows when the input is eight times as long."""
    short, long = (
        wire_checks.allocation_per_byte(make, encode(size)) for size in (size, 8 * size)
    )
    return long / short


@pytest.mark.slow
def test_one_byte_at_a_time_has_linear_cost():
    def one(size):
        return encode_request(Send("q", bytes(size), "g"))

    def many(size):
        return encode_request(Send("q", b"x", "g")) * (size // 60)

    assert growth(ServerWire, one) < 3
    assert growth(ServerWire, many) < 3
    assert growth(lambda: ServerWire(MmqpLimits(http_bytes=1 << 20)), b"GET ".ljust) < 3
    # After a count, everything except a request is ignored.
    assert growth(ServerWire, lambda size: POLL + b"\x05" + b"\n" * size) < 3
    assert growth(ServerWire, lambda size: POLL + b"\x01" + b"M" * size) < 3
    assert growth(QuadraticWire, one) > 3


def test_complete_ping_needs_no_pause():
    assert encode_request(Ping()) == FROM_CLIENT[16].data


@pytest.mark.parametrize("size", [0, 5, 20])
def test_closed_decoder_is_freed_without_the_garbage_collector(size):
    wire = ServerWire(SMALL)
    wire.feed(encode_request(Send("q", b"x" * 20, "main"))[:size])
    gone = weakref.ref(wire)
    with wire_checks.no_collector():
        wire.end()
        assert not wire.pending
        assert wire.feed(b"MMQP") == wire.end() == []
        del wire
        assert gone() is None
