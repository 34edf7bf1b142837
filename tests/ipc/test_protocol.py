"""Encoding and validation of frames, dispositions and errors."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import msgspec
import pytest
from hypothesis import given, strategies as st

from embedq.broker.dispositions import ACK, RELEASED, RELEASED_TO_TAIL, Disposition, Nack, Rejected
from embedq.broker.state import Lease
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import EmbedqError, HostGone, LimitExceeded, NoHost, StoreInUse
from embedq.ipc import protocol
from embedq.ipc.client.handles import RemoteGroup, RemoteLease
from embedq.ipc.protocol import (
    ProtocolError,
    Put,
    WireDisposition,
    check_put,
    check_row,
    disposition_from_wire,
    disposition_to_wire,
    error_from_wire,
    error_to_wire,
)
from embedq.ipc.same_release import UNNAMED
from embedq.limits import LIMITS
from embedq.message import ErrorInfo
from embedq.storage.rows import Row, Stored
from tests.ipc.samples import queue, wire_lease

INTS = st.integers(-(1 << 63), (1 << 63) - 1)
ROW = Row(0, 1 << 31, 9, 1, None, "key", None, b"\x80", b"body", "dedup", 1 << 50)
UNIQUE_ROW = ROW._replace(unique_key="unique", unique_until_start=True, max_delay_ms=7)
STORED = Stored(1, 2, 3, 4, 5, 6, None, 8, "key", None, None, bytes(range(256)))
LEASE = protocol.WireLease(1, 2, -1, 30_000, 0, suspect=True, message=STORED)
DISPOSITION = protocol.WireDisposition(
    1, 2, 3, 2, b"\x90", 5, 3, "rejected", "why \U0001f980", "ann"
)
TOKEN = protocol.LeaseToken(1, 2, 1 << 62)

REQUESTS: list[protocol.AnyRequest] = [
    protocol.Hello("1.2.3", bytes(16), "näme", 7),
    protocol.Hello(
        "1.2.3", bytes(16), "", 7, 3, [protocol.HeldLease(1, 2, 3, started=True)], "/m", bytes(16)
    ),
    protocol.Put(1, 2, 3, [b"", b"x" * 1000], 4),
    protocol.PutRows(1, 2, [ROW, UNIQUE_ROW], None, 5),
    protocol.PutBatches(1, [(2, [ROW, UNIQUE_ROW]), (3, [ROW])], None, 5),
    protocol.SettleAndClaim(1, []),
    protocol.SettleAndClaim(1, [DISPOSITION, DISPOSITION], 2, 3, None, 4, keep=True, seen=5),
    protocol.Cancel(1),
    protocol.Extend(1, TOKEN, 2),
    protocol.AutoRenew(TOKEN, on=False),
    protocol.Call(1, "method", msgspec.Raw(b"\x92\x01\x02")),
    protocol.Subscribe(["a", "b"]),
    protocol.Bye(1),
    protocol.Report(9, [protocol.WireDisposition(1, 2, 3, times=(4, 5))], [6], [7], 8),
    protocol.Confirm(3, [5, 7]),
]
RESPONSES: list[protocol.AnyResponse] = [
    protocol.Welcome(1, 2, 3, bytes(16), 4, 5, 6, [(0, 9)], 7, (8, 9)),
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
    protocol.Permits(9, 1),
    protocol.ReportWanted(8, [7]),
    protocol.ShortOfDescriptors(),
    protocol.Refused("code", "message", [1]),
]


def is_same(one: object, other: object) -> bool:
    """Compare the encoded forms."""
    return msgspec.msgpack.encode(one) == msgspec.msgpack.encode(other)


def test_samples_cover_every_frame_type() -> None:
    assert {type(each) for each in REQUESTS} == set(get_args(protocol.AnyRequest))
    assert {type(each) for each in RESPONSES} == set(get_args(protocol.AnyResponse))


def test_frames_round_trip_singly_and_in_batches() -> None:
    for requests in [REQUESTS, *[[each] for each in REQUESTS], []]:
        found = protocol.decode_requests(protocol.encode(requests))
        assert [type(each) for each in found] == [type(each) for each in requests]
        assert is_same(found, requests)
    for responses in [RESPONSES, *[[each] for each in RESPONSES], []]:
        decoded = protocol.decode_responses(protocol.encode(responses))
        assert [type(each) for each in decoded] == [type(each) for each in responses]
        assert is_same(decoded, responses)


def test_rows_are_decoded_with_all_their_options() -> None:
    frames = [protocol.PutRows(1, 2, [UNIQUE_ROW]), protocol.PutBatches(3, [(4, [UNIQUE_ROW])])]
    put_rows, put_batches = protocol.decode_requests(protocol.encode(frames))
    assert [put_rows, put_batches] == frames
    assert type(put_rows.rows[0]) is type(put_batches.batches[0][1][0]) is Row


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
@pytest.mark.usefixtures("paused_gc")
def test_deep_nesting_huge_lengths_and_trailing_data_are_rejected(data: bytes) -> None:
    with pytest.raises(protocol.ProtocolError) as caught:
        protocol.decode_requests(data)
    assert caught.value.code == "protocol_error"


@pytest.mark.parametrize(
    ("frames", "release"),
    [
        ([protocol.Hello("1.2.3", bytes(16), "name", 7)], "1.2.3"),
        ([[1, "9.0.0", {"unknown": "field"}]], "9.0.0"),
        ([[1, [2, 1], bytes(16), "name", 7]], UNNAMED),
        ([protocol.Bye(1)], None),
        ([[1]], None),
        ([], None),
    ],
)
def test_release_is_read_from_a_hello_of_any_layout(
    frames: list[object], release: str | None
) -> None:
    assert protocol.release_of(msgspec.msgpack.encode(frames)) == release


def test_frame_tags_are_unique() -> None:
    pending = msgspec.msgpack.decode(protocol.encode(REQUESTS))
    assert len({frame[0] for frame in pending}) == len(get_args(protocol.AnyRequest))
    encoded = msgspec.msgpack.decode(protocol.encode(RESPONSES))
    assert len({frame[0] for frame in encoded}) == len(get_args(protocol.AnyResponse))


ERROR = ErrorInfo("ValueError", "the password is hunter2", "line 1\nline 2")


@pytest.fixture
def lease() -> Lease:
    group: RemoteGroup = queue().groups[0]
    return RemoteLease(group, wire_lease(), 0.0)


@pytest.mark.parametrize(
    "disposition",
    [
        ACK,
        RELEASED,
        RELEASED_TO_TAIL,
        Nack(ERROR, tail=True),
        Nack(ERROR, 1.5, Outcome.TIMED_OUT),
        Nack(),
        Rejected(Reason.EXPIRED, "too late", ERROR, "handler", Outcome.EXPIRED),
        Rejected(detail="no"),
    ],
    ids=repr,
)
def test_disposition_round_trips(lease: Lease, disposition: Disposition) -> None:
    pending = protocol.SettleAndClaim(1, [disposition_to_wire(lease, disposition, None)])
    (request,) = protocol.decode_requests(protocol.encode([pending]))
    assert isinstance(request, protocol.SettleAndClaim)
    assert disposition_from_wire(request.endings[0]) == disposition


def test_errors_are_redacted_before_they_are_sent(lease: Lease) -> None:
    wire = disposition_to_wire(lease, Nack(ERROR), lambda text: text.replace("hunter2", "***"))
    assert wire.error is not None
    assert b"hunter2" not in wire.error


@pytest.mark.parametrize(
    "wire",
    [
        WireDisposition(1, 1, 1, 9),
        WireDisposition(1, 1, 1, 1, outcome=77),
        WireDisposition(1, 1, 1, 2, reason="boredom"),
        WireDisposition(1, 1, 1, 1, error=b"\xc1"),
    ],
)
def test_invalid_disposition_is_rejected(wire: WireDisposition) -> None:
    with pytest.raises(ProtocolError):
        disposition_from_wire(wire)


def error_classes(of: type[EmbedqError] = EmbedqError) -> list[type[EmbedqError]]:
    own = [of] if "code" in vars(of) and of.__module__.startswith("embedq") else []
    return own + [each for kind in of.__subclasses__() for each in error_classes(kind)]


def round_trip(error: BaseException) -> EmbedqError:
    (response,) = protocol.decode_responses(protocol.encode([error_to_wire(1, error)]))
    assert isinstance(response, protocol.ErrorResponse)
    return error_from_wire(response)


@pytest.mark.parametrize("kind", error_classes(), ids=lambda kind: kind.__name__)
def test_every_error_class_round_trips(kind: type[EmbedqError]) -> None:
    error = kind("what happened", hint="what to do")
    received = round_trip(error)
    assert type(received) is kind
    assert (received.message, received.hint) == ("what happened", "what to do")
    assert received.retryable == error.retryable


def test_default_hint_and_details_round_trip() -> None:
    received = round_trip(StoreInUse("in use", pid=7, started_ms=5))
    assert isinstance(received, StoreInUse)
    assert (received.pid, received.details["started_ms"], received.hint) == (7, 5, StoreInUse.hint)
    assert (
        round_trip(LimitExceeded("too much", limit="body_bytes")).details["limit"] == "body_bytes"
    )


def test_unencodable_details_become_strings() -> None:
    error = EmbedqError("no", place=Path("/a"), what=object)
    details = round_trip(error).details
    assert (details["place"], "object" in str(details["what"])) == (str(Path("/a")), True)


def test_unknown_error_code_becomes_embedq_error() -> None:
    received = error_from_wire(
        protocol.ErrorResponse(1, "of_a_later_release", "something new", "do this", {"a": 1})
    )
    assert type(received) is EmbedqError
    assert (received.message, received.hint, received.details) == (
        "something new",
        "do this",
        {"a": 1},
    )


def test_unexpected_host_error_includes_its_type() -> None:
    received = round_trip(ZeroDivisionError("by zero"))
    assert "ZeroDivisionError: by zero" in received.message
    assert "log" in str(received.hint)


def test_connection_errors_are_retryable() -> None:
    assert HostGone.retryable
    assert NoHost.retryable


GOOD = Row(1, 7, 9, 5, 6, "key", 255, b"\x80", b"body", "dedup", 8)


def test_valid_rows_are_accepted() -> None:
    check_row(GOOD, LIMITS)
    check_row(Row(0, 0, 0, None, None, None, None, None, b""), LIMITS)
    check_put(Put(1, 2, 65_535, []))


@pytest.mark.parametrize(
    "change",
    [
        {"kind": -1},
        {"kind": 1 << 16},
        {"crc": 1 << 32},
        {"priority": 10},
        {"priority": -1},
        {"due": -1},
        {"due": 1 << 60},
        {"expires": 1 << 60},
        {"max_attempts": 256},
        {"key": ""},
        {"key": "ä" * 128},
        {"dedup_key": "x" * 256},
        {"dedup_until": 1 << 60},
        {"headers": bytes(200_000)},
    ],
    ids=lambda change: str(change)[:60],
)
def test_invalid_row_field_is_rejected(change: dict[str, object]) -> None:
    (name,) = change
    with pytest.raises(EmbedqError, match=name):
        check_row(GOOD._replace(**change), LIMITS)


@pytest.mark.parametrize("kind", [-1, 1 << 16])
def test_invalid_content_kind_is_rejected(kind: int) -> None:
    with pytest.raises(EmbedqError, match="kind"):
        check_put(Put(1, 2, kind, []))
