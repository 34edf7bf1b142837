"""The zbus WebSocket codec: handshake, messages and closing."""

from __future__ import annotations

import json
from typing import Any

import pytest
from websockets.frames import Opcode

from embedq.payload import JSON
from embedq_transports.zbus.codec.message import (
    Closed,
    Fault,
    Malformed,
    Message,
    Received,
    Upgraded,
    Write,
    ZbusLimits,
)
from embedq_transports.zbus.codec.origins import OriginPolicy
from embedq_transports.zbus.wire import ServerWire
from tests.transports.zbus.vectors import WEBSOCKET
from tests.transports.zbus.websocket_frames import UPGRADE, frame, message

SMALL = ZbusLimits(frame_bytes=300, fragments=5)
CREATE = (
    b"POST / HTTP/1.1\r\nHost: x\r\nCMD: create\r\nmq: q1\r\nid: 1\r\nContent-Length: 0\r\n\r\n"
)


def fed(data: bytes, wire: ServerWire | None = None) -> list[Any]:
    return list((wire or ServerWire()).feed(data))


def only(data: bytes, wire: ServerWire | None = None) -> Message:
    (event,) = (wire or ServerWire()).feed(data)
    assert isinstance(event, Received)
    return event.message


def opened(limits: ZbusLimits = SMALL, **options) -> ServerWire:
    wire = ServerWire(limits, **options)
    (event,) = wire.feed(UPGRADE)
    assert isinstance(event, Upgraded)
    return wire


def fault(events) -> Fault:
    assert isinstance(events[-1], Fault), events
    return events[-1]


@pytest.mark.parametrize("vector", WEBSOCKET, ids=lambda each: each.name)
def test_each_recorded_websocket_message_is_read(vector):
    for line in vector.sent:
        kind, _, payload = line.partition(" ")
        if kind not in ("[text]", "[binary]"):
            continue
        opcode = Opcode.TEXT if kind == "[text]" else Opcode.BINARY
        (event,) = fed(frame(payload, opcode), opened())
        if vector.name in ("W56", "W57", "W58", "W60"):  # The original closed the connection.
            assert event == Malformed("json format required")
        else:
            sent = json.loads(payload)
            assert event.message.headers == sent.get("headers", {})
            assert event.message.url == sent.get("url")


def test_handshake_succeeds_on_any_path():
    (event,) = fed(UPGRADE)
    assert event == Upgraded(
        b"HTTP/1.1 101 Switching Protocols\r\nupgrade: websocket\r\nconnection: upgrade\r\n"
        b"sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n"
    )


def test_extensions_and_subprotocols_are_declined():
    offer = b"Sec-WebSocket-Extensions: permessage-deflate\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
    (event,) = fed(UPGRADE[:-2] + offer)
    assert b"extensions" not in event.data
    assert b"protocol" not in event.data


@pytest.mark.parametrize(
    ("old", "new", "status"),
    [
        (b"Version: 13", b"Version: 8", b"426 Upgrade Required"),
        (b"Sec-WebSocket-Key: ", b"X-Key: ", b"400 Bad Request"),
        (b"GET ", b"POST ", b"400 Bad Request"),
    ],
)
def test_invalid_handshake_is_rejected(old, new, status):
    events = fed(UPGRADE.replace(old, new))
    assert fault(events).response.startswith(b"HTTP/1.1 " + status)


def test_other_upgrades_are_ignored():
    data = b"GET /x HTTP/1.1\r\nUpgrade: h2c\r\nConnection: Upgrade, HTTP2-Settings\r\n\r\n"
    first, second = fed(data + CREATE)
    assert first.message.url == "/x"
    assert second.message.text("cmd") == "create"


def test_unlisted_origin_is_rejected():
    own = UPGRADE.replace(b"Host:", b"Origin: http://127.0.0.1\r\nHost:")
    evil = UPGRADE.replace(b"Host:", b"Origin: http://evil\r\nHost:")
    older = UPGRADE.replace(b"Host:", b"Sec-WebSocket-Origin: http://evil\r\nHost:")
    good = UPGRADE.replace(b"Host:", b"Origin: http://good\r\nHost:")

    def restricted() -> ServerWire:
        return ServerWire(origin_policy=OriginPolicy(frozenset({"http://good"})))

    for refused in (evil, older):
        assert fault(restricted().feed(refused)).response.startswith(b"HTTP/1.1 403")
    for allowed in (own, good, UPGRADE):  # The last has no Origin.
        assert isinstance(restricted().feed(allowed)[0], Upgraded)
    assert isinstance(
        ServerWire(origin_policy=OriginPolicy(frozenset({"*"}))).feed(evil)[0], Upgraded
    )


def test_unknown_fields_are_ignored():
    data = message(
        url="/u", method="GET", status=201, headers={"Cmd": "pub", "id": 7}, body=[1], x=1
    )
    found = only(data, opened())
    assert found.headers == {"Cmd": "pub", "id": 7}
    assert (found.text("cmd"), found.text("id")) == ("pub", "7")
    assert (found.url, found.method, found.status) == ("/u", "GET", 201)
    assert (found.kind, found.body) == (JSON, b"[1]")
    assert found.raw is None


def test_keep_raw_retains_the_json():
    raw = '{"headers":{},"body":1.0}'
    assert only(frame(raw), opened(keep_raw=True)).raw == raw.encode()


def test_pings_may_interleave_with_fragments():
    wire = opened()
    data = frame('{"headers":', fin=False) + frame(b"hey", Opcode.PING)
    (pong,) = wire.feed(data)
    assert pong == Write(b"\x8a\x03hey")
    assert wire.pending
    assert only(frame('{"mq":"q"}}', Opcode.CONT), wire).text("mq") == "q"
    assert not wire.pending


@pytest.mark.parametrize(
    "payload",
    [
        "not json",
        "[1]",
        "null",
        "",
        '{"headers":{}} x',
        '{"headers":[1]}',
        '{"headers":"x"}',
        '{"url":1}',
        '{"method":[]}',
        '{"status":{}}',
        b'{"headers":{"mq":"\xff"}}',
        '{"body":' + "[" * 1_000_000 + "]" * 1_000_000 + "}",
        '{"headers":{"a":' + "[" * 100_000 + "]" * 100_000 + "}}",
    ],
    ids=range(13),
)
def test_malformed_message_does_not_close_the_connection(payload):
    wire = opened(ZbusLimits())
    assert wire.feed(frame(payload)) == [Malformed("json format required")]
    assert only(message(headers={"mq": "q"}), wire).text("mq") == "q"


@pytest.mark.parametrize("value", ["[" * 33 + "]" * 33, '{"a":' * 33 + "1" + "}" * 33, "1" * 30])
def test_unencodable_header_is_rejected(value):
    (event,) = fed(frame('{"headers":{"x":' + value + "}}"), opened())
    assert isinstance(event, Malformed)
    assert only(frame('{"headers":{"x":' + "[" * 32 + "]" * 32 + "}}"), opened()).headers["x"]


def test_partial_character_is_rejected():
    assert fed(frame('{"headers":{"mq":"\\ud800"}}'), opened()) == [Malformed()]


def test_headers_may_be_missing_or_null():
    assert only(frame("{}"), opened()).headers == {}
    assert only(frame('{"headers":null}'), opened()).headers == {}


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"\x81\x02{}", b"\x03\xea"),  # not masked: 1002
        (b"\xc1\x82abcd{}", b"\x03\xea"),  # compression was not negotiated
        (b"\x83\x80abcd", b"\x03\xea"),  # an opcode that does not exist
        (frame("x", Opcode.CONT), b"\x03\xea"),  # nothing to continue
        (b"\x81\xfe\x01\x2dabcd", b"\x03\xf1"),  # 301 bytes announced: 1009
        (b"\x81\xff" + b"\x7f" + b"\xff" * 7 + b"abcd", b"\x03\xf1"),
        (frame("a" * 200, fin=False) + frame("a" * 101, Opcode.CONT), b"\x03\xf1"),
        (frame("a", fin=False) + frame("", Opcode.CONT, fin=False) * 5, b"\x03\xf1"),
        (b"\x89\xfe\x00\x7eabcd" + b"a" * 126, b"\x03\xea"),  # too long for a ping
    ],
    ids=range(9),
)
def test_invalid_frame_closes_with_a_status_code(data, code):
    wire = opened()
    found = fault(wire.feed(data + message(headers={})))
    assert found.response[:1] == b"\x88"
    assert found.response[2:4] == code
    assert wire.closed
    assert wire.feed(message(headers={})) == wire.end() == []


def test_a_close_is_echoed():
    wire = opened()
    assert wire.feed(frame(b"\x03\xe8", Opcode.CLOSE)) == [Closed(b"\x88\x02\x03\xe8")]
    assert wire.closed


def test_messages_before_a_fault_are_delivered():
    first, second = opened().feed(message(headers={"mq": "q"}) + b"\x81\x02{}")
    assert isinstance(first, Received)
    assert isinstance(second, Fault)
