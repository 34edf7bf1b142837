"""Runs the transport conformance suite against zbus over WebSocket and HTTP."""

from __future__ import annotations

import base64
from typing import ClassVar

import pytest

from embedq.app.listeners import BrokerListener
from embedq_transports.zbus import ZBUS
from tests.conformance.transport_suite import DeploymentSuite, Dialect, TransportSuite
from tests.transports.zbus.clients import Http, Ws
from tests.transports.zbus.websocket_frames import frame

BYTES = "application/octet-stream"


class WsCaller(Ws):
    """Subscribes with a window of one per requested message."""

    def __init__(self, listener: BrokerListener) -> None:
        super().__init__(listener)
        self.asked = False
        answer = self.invoke(cmd="create", mq="q", mqType="disk", channel="default")
        assert answer["status"] == 200, answer

    def put(self, body: bytes) -> None:
        text = base64.b64encode(body).decode()
        answer = self.invoke(text, **{"cmd": "pub", "mq": "q", "Content-Type": BYTES})
        assert answer["status"] == 200, answer

    def ask(self) -> None:
        self.send_command(cmd="sub", mq="q", channel="default", window=1, ack=False)
        self.asked = True

    def get(self) -> bytes:
        if not self.asked:
            self.ask()
        self.asked = False
        found = self.next()
        assert found["status"] is None, found
        return b"" if found["body"] is None else base64.b64decode(found["body"])

    def settle(self) -> None:
        """The server acknowledges automatically."""


class HttpCaller(Http):
    """Receives pushes as unsolicited HTTP responses."""

    def __init__(self, listener: BrokerListener) -> None:
        super().__init__(listener)
        self.asked = False
        assert self.query(cmd="create", mq="q", channel="default", mqType="disk").status == 200

    def put(self, body: bytes) -> None:
        self.request(body, cmd="pub", mq="q", Content_Type=BYTES)
        assert self.response().status == 200

    def ask(self) -> None:
        self.request(cmd="sub", mq="q", channel="default", window="1", ack="false")
        self.asked = True

    def get(self) -> bytes:
        if not self.asked:
            self.ask()
        self.asked = False
        return self.response().body

    def settle(self) -> None:
        """The server acknowledges automatically."""


class ZbusDialect(Dialect):
    url = "zbus://127.0.0.1:0"
    options: ClassVar[dict[str, object]] = {"transport": ZBUS}
    acks = False

    def __init__(self, caller: type[WsCaller | HttpCaller], fragment: bytes) -> None:
        self.caller = caller
        self.fragment = fragment

    def connect(self, listener: BrokerListener) -> WsCaller | HttpCaller:
        return self.caller(listener)


class TestWebSocket(DeploymentSuite):
    @pytest.fixture
    def dialect(self) -> Dialect:
        return ZbusDialect(WsCaller, frame('{"headers":{"cmd":"pub"}}')[:-3])


class TestHttp(TransportSuite):
    @pytest.fixture
    def dialect(self) -> Dialect:
        return ZbusDialect(HttpCaller, b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\nab")
