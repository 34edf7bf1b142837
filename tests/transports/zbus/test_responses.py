"""Encoding of zbus responses for HTTP and WebSocket."""

from __future__ import annotations

import json

import pytest

from embedq.payload import BYTES, JSON, TEXT
from embedq_transports.zbus.codec.responses import (
    NO_MESSAGES,
    Response,
    encode_http,
    encode_http_text,
    encode_websocket,
    json_response,
    message_list,
    text_response,
)
from tests.transports.zbus.vectors import HTTP, WEBSOCKET, unescaped
from tests.transports.zbus.websocket_frames import Reader

PLAIN = ("text/html; charset=utf8", "text/plain; charset=utf8")


def response(*lines: str, body: str = "") -> bytes:
    return ("\r\n".join(lines) + "\r\n\r\n" + body).encode()


@pytest.mark.parametrize(
    ("name", "status", "wire_id"),
    [
        ("H01", 200, "1"),
        ("H04", 400, "4"),
        ("H05", 500, "5"),
        ("H16", 404, "16"),
        ("H48", 403, "48"),
    ],
)
def test_http_text_response_matches_the_original(name, status, wire_id):
    (vector,) = [each for each in HTTP if each.name == name]
    wanted = unescaped(vector.received[0])
    text = wanted.split(b"\r\n\r\n")[1].decode()
    # text/plain as in the 2018 server: text that echoes client input must not be HTML.
    wanted = wanted.replace(PLAIN[0].encode(), PLAIN[1].encode())
    assert encode_http(text_response(status, text, wire_id)) == wanted


@pytest.mark.parametrize("name", ["W01", "W04", "W16", "W21", "W53"])
def test_websocket_text_response_matches_the_original(name):
    (vector,) = [each for each in WEBSOCKET if each.name == name]
    wanted = vector.received[0].removeprefix("[text] ").replace(*PLAIN)
    found = json.loads(wanted)
    answer = text_response(found["status"], found["body"], found["headers"].get("id"))
    (frame,) = Reader().feed(encode_websocket(answer))
    assert bytes(frame.data).decode() == wanted


def test_empty_take_has_status_604():
    answer = json_response([], "19", NO_MESSAGES, channel="c1", mq="q1")
    assert encode_http(answer) == response(
        "HTTP/1.1 604 Unknown Status (604)",
        "channel: c1",
        "id: 19",
        "mq: q1",
        "Connection: Keep-Alive",
        "Content-Type: application/json; charset=utf8",
        "Content-Length: 2",
        body="[]",
    )


def test_http_push_defaults_to_status_200():
    headers = {"mq": "q", "channel": "c", "Tag": "t", "window": "1", "offset": "4", "id": "x"}
    push = Response(headers, BYTES, b"\x00\xff")
    assert encode_http(push).startswith(
        b"HTTP/1.1 200 OK\r\nchannel: c\r\nid: x\r\nmq: q\r\noffset"
    )
    assert encode_http(push).endswith(
        b"Content-Type: application/octet-stream\r\nContent-Length: 2\r\n\r\n\x00\xff"
    )
    assert encode_http(Response({}, TEXT, b"", 418)).startswith(b"HTTP/1.1 418 I'm a Teapot\r\n")


@pytest.mark.parametrize("status", [100, 101, 199, 204, 304])
def test_status_that_breaks_http_framing_becomes_200(status):
    data = encode_http(Response({}, TEXT, b"body", status))
    assert data.startswith(b"HTTP/1.1 200 OK\r\n")
    assert data.endswith(b"Content-Length: 4\r\n\r\nbody")


def test_no_content_has_no_length():
    data = encode_http(Response({"id": "1"}, BYTES, b"", 204))
    assert data.startswith(b"HTTP/1.1 204 No Content\r\nid: 1\r\n")
    assert b"ontent-" not in data
    assert encode_http(Response({}, BYTES, b"", 304)).startswith(b"HTTP/1.1 304 Not Modified\r\n")
    assert encode_http(Response({}, BYTES, b"", 102)).startswith(b"HTTP/1.1 200 OK\r\n")


def test_taken_messages_have_five_fields():
    found = message_list([Response({"b": 1, "a": None}, TEXT, b"x", None, "/u", "GET")])
    answer = json_response(found, "1")
    assert answer.body == (
        b'[{"body":"x","headers":{"a":null,"b":1},"method":"GET","status":null,"url":"/u"}]'
    )


def test_head_has_the_length_and_not_the_body():
    answer = text_response(200, "hello", "1")
    assert encode_http(answer, head_only=True) + b"hello" == encode_http(answer)


def test_last_response_has_connection_close():
    assert b"\r\nConnection: close\r\n" in encode_http(
        text_response(200, "x", None), keep_alive=False
    )


@pytest.mark.parametrize("value", ["a\r\nSet-Cookie: x", "a\nb", "a\x00b", "a\x7f"])
def test_header_values_cannot_inject_lines(value):
    data = encode_http(Response({"x": value, "Content-Type": value}, TEXT, b""))
    assert len(data.split(b"\r\n")) == 7
    assert data.isascii()
    assert not {0, 0x7F} & set(data)


def test_invalid_http_headers_are_omitted():
    headers = {
        "a b": "x", "a\r\nb": "x", "": "x", "ä": "x", "null": None, "list": ["1", None, 2],
        "dict": {"a": "é"}, "Content-Length": "999", "transfer-encoding": "chunked",
    }  # fmt: skip
    lines = encode_http(Response(headers, TEXT, b"x")).decode().split("\r\n")
    assert lines[1:6] == [
        'dict: {"a":"é"}', "list: 1", "list: 2", "Connection: Keep-Alive",
        "Content-Type: text/plain; charset=utf8",
    ]  # fmt: skip
    assert lines[6] == "Content-Length: 1"


@pytest.mark.parametrize("value", [["a", "b"], None, 5, "", "text/plain; charset=utf8"])
def test_content_type_is_sent_once(value):
    data = encode_http(Response({"Content-Type": value, "content-type": ""}, TEXT, b"x"))
    assert data.lower().count(b"content-type") == 1
    assert b"\r\nContent-Type: text/plain; charset=utf8\r\n" in data


def test_large_message_is_not_fragmented():
    (frame,) = Reader().feed(encode_websocket(Response({}, TEXT, b"x" * 70_000)))
    assert json.loads(bytes(frame.data))["body"] == "x" * 70_000


def test_json_body_is_not_reformatted():
    (frame,) = Reader().feed(encode_websocket(Response({}, JSON, b'{"z":1.50,"a":[null]}')))
    assert b'{"body":{"z":1.50,"a":[null]},' in bytes(frame.data)


@pytest.mark.parametrize("keep", [True, False])
@pytest.mark.parametrize(
    ("status", "text", "wire_id"),
    [
        (200, "OK, PUB (mq=q)", "7"),
        (404, "MQ(é\ud800) Not Found", "a\r\nb: c"),
        (604, "", "ü\x00"),
    ],
)
def test_text_fast_path_matches_the_general_encoder(status, text, wire_id, keep):
    general = encode_http(text_response(status, text, wire_id), keep_alive=keep)
    assert encode_http_text(status, text, wire_id, keep_alive=keep) == general
