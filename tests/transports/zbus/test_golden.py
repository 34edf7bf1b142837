"""Replays sessions recorded from the original server. All differences are listed here."""

from __future__ import annotations

import json
import re
from typing import Any

from websockets.frames import Opcode

from tests.transports.zbus.clients import Ws
from tests.transports.zbus.vectors import HTTP, WEBSOCKET, Vector, unescaped
from tests.transports.zbus.websocket_frames import frame

#: Vectors for authentication, CORS, malformed requests and queries, which other tests cover.
COVERED_ELSEWHERE = {"H40", "H41", "H48", "H49", "H50", "H25", "H26", "W06", "W24", "W25", "W26"}
#: Headers whose values vary or that embedq does not store.
_HEADERS = {"remote-addr", "source", "offset", "Content-Length", "Host"}


def plain(text: str) -> str:
    return text.replace("text/html", "text/plain")


def normalize(message: Any) -> Any:
    """Remove the headers that are expected to differ."""
    if isinstance(message, list):
        return [normalize(each) for each in message]
    if isinstance(message, dict) and "headers" in message:
        headers = {n: v for n, v in message["headers"].items() if n not in _HEADERS}
        if "window" in headers:
            headers["window"] = str(headers["window"])
        body = message["body"]
        return {**message, "headers": headers, "body": normalize(body)}
    return message


def parts(data: bytes) -> tuple[list[str], object]:
    """Return a response's header lines without Content-Length and message-id, and its body."""
    head, _, body = data.partition(b"\r\n\r\n")
    ignored = ("Content-Length", "message-id")
    lines = [line for line in head.decode().split("\r\n") if not line.startswith(ignored)]
    lines = [re.sub(r"^id: .{36}$", "id: <uuid>", line) for line in lines]
    if b"application/json" in head:
        return lines, normalize(json.loads(body))
    return lines, body.decode()


def test_recorded_http_session(http):
    client = http()
    client.request(b"hello", cmd="create", mq="q1", channel="c1")
    client.response()
    for vector in HTTP:
        if vector.name in COVERED_ELSEWHERE:
            continue
        if vector.name == "H08":  # H17 takes this message, whose `pub` has no vector.
            client.request(b"hello", cmd="pub", mq="q1", id="m1", Content_Type="text/plain")
            assert client.response().status == 200
        if vector.name == "H12":
            client.request(b"hoho", cmd="pub", mq="q1", id="m5")
            assert client.response().status == 200
        client.send(b"".join(unescaped(line) for line in vector.sent))
        received = plain("".join(vector.received))
        if vector.name == "H05":  # embedq supports mqType=db.
            assert client.response().body == b"OK, CREATE (mq=q2)"
            continue
        if vector.name == "H34":  # embedq responds to a ping over HTTP.
            assert client.response().body == b"null"
            continue
        if received == "(nothing)":
            continue
        answers = re.split(rb"(?=HTTP/1\.1 )", unescaped(received.replace("<uuid>", "x" * 36)))
        for wanted in filter(None, answers):
            assert parts(client.response().raw) == parts(wanted), vector.name


#: embedq's responses where the original closed the connection, was silent or failed.
DIFFERENCES = {
    "W04": "OK, CREATE (mq=w2)",
    "W32": 'For input string: "abc"',
    "W36": None,
    "W42": None,
    "W56": "json format required",
    "W57": "json format required",
    "W58": "json format required",
    "W60": "json format required",
}


#: Covered by other tests. W34 replays acknowledged messages, which requires `retain`.
SKIPPED = COVERED_ELSEWHERE | {"W34", "W44", "W45", "W53", "W54", "W61", "W62"}


def test_recorded_websocket_session(ws):
    client, publisher = ws(), ws()
    for vector in WEBSOCKET:
        if vector.name in SKIPPED:
            continue
        if vector.name in ("W20", "W28"):  # Setup steps that have no vectors.
            assert client.invoke(cmd="take", mq="w1", channel="c1", window=99)["status"] in (
                200,
                604,
            )
        if vector.name == "W52":  # The first removal has no vector.
            assert publisher.invoke(cmd="remove", mq="w1")["status"] == 200
            assert client.next()["body"] == "MQ(w1) Not Found"
        if vector.name == "W29":
            for at in range(3):
                publisher.invoke(f"msg-{at}!", cmd="pub", mq="w1", id=f"p{at}")
            two = [client.next(), client.next()]
            send_command(client, vector)
            assert [normalize(each) for each in (*two, client.next())] == expected_messages(vector)
            continue
        send_command(client, vector)
        if vector.name in DIFFERENCES:
            body = client.next()["body"]
            assert DIFFERENCES[vector.name] in (None, body), vector.name
            continue
        for wanted in expected_messages(vector):
            found = normalize(client.next())
            if wanted["headers"].get("id") == "<uuid>":
                wanted["headers"]["id"] = found["headers"]["id"]
            assert found == wanted, vector.name


def send_command(client: Ws, vector: Vector) -> None:
    for line in vector.sent:
        kind, _, payload = line.partition(" ")
        client.send(frame(payload, Opcode.BINARY if kind == "[binary]" else Opcode.TEXT))


def expected_messages(vector: Vector) -> list[Any]:
    lines = [
        plain(line.removeprefix("[text] ")) for line in vector.received if line != "(nothing)"
    ]
    return [normalize(json.loads(line)) for line in lines]


def test_recorded_rpc_session(ws, http):
    service, caller, browser = ws(), ws(), http()
    assert service.invoke(cmd="create", mq="/svc", channel="/svc", mqMask=1)["status"] == 200
    assert service.invoke(cmd="sub", mq="/svc", channel="/svc")["status"] == 200
    caller.send_json({"url": "/svc/add", "headers": {"id": "44"}, "body": [1, 2]})
    call = service.next()
    assert call["body"] == [1, 2]
    assert call["url"] == "/svc/add"
    assert call["headers"]["id"] == "44"
    reply: dict[str, Any] = {
        "headers": {
            "cmd": "route",
            "target": call["headers"]["source"],
            "id": "44",
            "Content-Type": "application/json; charset=utf8",
        },
        "status": 200,
        "body": 3,
    }
    service.send_json(reply)
    received = caller.next()
    remote = received["headers"].pop("remote-addr")
    assert remote.startswith("/127.0.0.1:")
    assert received == {
        "body": 3,
        "headers": {"Content-Type": "application/json; charset=utf8", "id": "44"},
        "method": None,
        "status": 200,
        "url": None,
    }
    browser.send(b"GET /svc/add/1/2 HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    call = service.next()
    assert (call["url"], call["method"], call["body"]) == ("/svc/add/1/2", "GET", None)
    reply["headers"] |= {"target": call["headers"]["source"], "id": call["headers"]["id"]}
    service.send_json(reply)
    answer = browser.response()
    assert (answer.status, answer.body) == (200, b"3")
    assert answer.headers["id"] == call["headers"]["id"]
