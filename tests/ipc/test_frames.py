"""Encoding and validation of frames, dispositions and errors."""

from __future__ import annotations

from typing import get_args

import msgspec
import pytest
from hypothesis import given, strategies as st

from embedq.ipc import protocol
from embedq.storage.rows import Row, Stored

INTS = st.integers(-(1 << 63), (1 << 63) - 1)
ROW = Row(0, 1 << 31, 9, 1, None, "key", None, b"\x80", b"body", "dedup", 1 << 50)
STORED = Stored(1, 2, 3, 4, 5, 6, None, 8, "key", None, None, bytes(range(256)))
LEASE = protocol.WireLease(1, 2, -1, 30_000, 0, suspect=True, message=STORED)
ENDING = protocol.WireDisposition(1, 2, 3, 2, b"\x90", 5, 3, "rejected", "why \U0001f980", "ann")
TOKEN = protocol.LeaseToken(1, 2, 1 << 62)

REQUESTS: list[protocol.AnyRequest] = [
    protocol.Hello([1, 2], bytes(16), "näme", 7),
    protocol.Hello(
        [1], bytes(16), "", 7, 3, [protocol.HeldLease(1, 2, 3, started=True)], "/m", bytes(16)
    ),
    protocol.Put(1, 2, 3, [b"", b"x" * 1000], 4),
    protocol.PutRows(1, 2, [ROW, ROW], None, 5),
    protocol.SettleAndClaim(1, []),
    protocol.SettleAndClaim(1, [ENDING, ENDING], 2, 3, None, 4, keep=True, seen=5),
    protocol.Cancel(1),
    protocol.Extend(1, TOKEN, 2),
    protocol.AutoRenew(TOKEN, on=False),
    protocol.Call(1, "verb", msgspec.Raw(b"\x92\x01\x02")),
    protocol.Subscribe(["a", "b"]),
    protocol.Bye(1),
]
ANSWERS: list[protocol.AnyResponse] = [
    protocol.Welcome(1, 2, 3, 4, bytes(16), 5, [(0, 9)], 6),
    protocol.PutResult(1, 2),
    protocol.PutRowsResult(1, [2, 3], [1]),
    protocol.SettleAndClaimResult(1, [LEASE, LEASE], [0]),
    protocol.Ok(1),
    protocol.CallResult(1, msgspec.Raw(b"\xc0")),
    protocol.CallProgress(1, 2, 3),
    protocol.ErrorResponse(1, "code", "message", None, {"a": [1, None, "x"]}),
    protocol.Event("dead", 1.5, {"queue": "q", "seq": 7}),
    protocol.LeasesLost([1, 2]),
    protocol.Shutdown("why"),
    protocol.Refused("code", "message", [1]),
]


def is_same(one: object, other: object) -> bool:
    """Compare the encoded forms."""
    return msgspec.msgpack.encode(one) == msgspec.msgpack.encode(other)


def test_samples_cover_every_frame_type() -> None:
    assert {type(each) for each in REQUESTS} == set(get_args(protocol.AnyRequest))
    assert {type(each) for each in ANSWERS} == set(get_args(protocol.AnyResponse))


def test_frames_round_trip_singly_and_in_batches() -> None:
    for requests in [REQUESTS, *[[each] for each in REQUESTS], []]:
        found = protocol.decode_requests(protocol.encode(requests))
        assert [type(each) for each in found] == [type(each) for each in requests]
        assert is_same(found, requests)
    for answers in [ANSWERS, *[[each] for each in ANSWERS], []]:
        back = protocol.decode_responses(protocol.encode(answers))
        assert [type(each) for each in back] == [type(each) for each in answers]
        assert is_same(back, answers)


@given(st.lists(st.tuples(INTS, INTS, st.lists(st.binary(), max_size=5), INTS), max_size=5))
def test_arbitrary_puts_round_trip(puts: list[tuple[int, int, list[bytes], int]]) -> None:
    requests = [protocol.Put(n, queue, 0, bodies, seen) for n, queue, bodies, seen in puts]
    assert protocol.decode_requests(protocol.encode(requests)) == requests


@given(st.binary(max_size=200))
def test_random_bytes_raise_only_protocol_error(data: bytes) -> None:
    for decode in (protocol.decode_requests, protocol.decode_responses):
        try:
            found = decode(data)
        except protocol.ProtocolError:
            continue
        assert isinstance(found, list)


@given(st.sampled_from(REQUESTS), st.integers(0, 1 << 20), st.binary(max_size=3))
def test_corrupted_message_raises_only_protocol_error(
    request: protocol.AnyRequest, at: int, what: bytes
) -> None:
    message = protocol.encode([request])
    at %= len(message)
    for rest in (b"", message[at + 1 :]):
        try:
            found = protocol.decode_requests(message[:at] + what + rest)
        except protocol.ProtocolError:
            continue
        assert all(isinstance(each, protocol.Request) for each in found)


@pytest.mark.parametrize(
    "data", [b"\x91" * 100_000, b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"", b"\x90\x90"]
)
def test_deep_nesting_huge_lengths_and_trailing_data_are_rejected(data: bytes) -> None:
    with pytest.raises(protocol.ProtocolError) as caught:
        protocol.decode_requests(data)
    assert caught.value.code == "protocol_error"


def test_trailing_fields_are_optional() -> None:
    newer = msgspec.msgpack.encode([[2, 1, 7, 0, [b"x"], 3, "new", 4]])
    assert protocol.decode_requests(newer) == [protocol.Put(1, 7, 0, [b"x"], 3)]
    older = msgspec.msgpack.encode([[2, 1, 7, 0, [b"x"]]])
    assert protocol.decode_requests(older) == [protocol.Put(1, 7, 0, [b"x"])]


def test_frame_tags_are_unique() -> None:
    asked = msgspec.msgpack.decode(protocol.encode(REQUESTS))
    assert len({frame[0] for frame in asked}) == len(get_args(protocol.AnyRequest))
    told = msgspec.msgpack.decode(protocol.encode(ANSWERS))
    assert len({frame[0] for frame in told}) == len(get_args(protocol.AnyResponse))
