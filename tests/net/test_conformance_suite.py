"""The conformance suite detects faulty sessions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import pytest

from embedq import Broker
from embedq.app.listeners import BrokerListener
from embedq.net import Connection, Delivery, Session, Site
from tests.conformance.transport_suite import TransportSuite
from tests.net.client import Client
from tests.net.dialect import Lines
from tests.net.lines import LinesSession, LinesTransport


class TruncatingSession(LinesSession):
    def deliver(self, delivery: Delivery) -> None:
        """Leave out the last byte."""
        self.held[delivery.id] = delivery
        self.reply(f"MESSAGE {delivery.id} {delivery.body[:-1].decode()}")


class EarlyConfirmSession(LinesSession):
    def request(self, line: bytes) -> None:
        """Confirm puts without storing them."""
        if line.startswith(b"PUT"):
            self.reply("STORED " + "0" * 32)
        else:
            super().request(line)


def broken(session: type[LinesSession]) -> Any:
    class Broken(LinesTransport):
        def open(self, site: Site) -> Callable[[Connection], Session]:
            return lambda connection: session(connection, create=True)

    class BrokenDialect(Lines):
        options: ClassVar[dict[str, Any]] = {"transport": Broken()}

        def connect(self, listener: BrokerListener) -> Client:
            """Keep the client, because a failing test does not close it."""
            self.callers = [*getattr(self, "callers", []), super().connect(listener)]
            return self.callers[-1]

    return BrokenDialect()


def test_altered_body_is_detected(tmp_path):
    dialect = broken(TruncatingSession)
    with Broker(tmp_path / "q.db") as broker, pytest.raises(AssertionError):
        TransportSuite().test_body_put_in_python_reaches_a_client_unchanged(
            broker, lambda: broker.listen(dialect.url, **dialect.options), dialect
        )
    dialect.callers[0].close()


def test_confirmation_before_the_commit_is_detected(tmp_path):
    dialect = broken(EarlyConfirmSession)
    with pytest.raises(AssertionError):
        TransportSuite().test_confirmed_put_survives_a_restart(tmp_path / "q.db", dialect)
    dialect.callers[0].close()


class UnbufferedSession(LinesSession):
    """Treats every chunk as a complete line."""

    def received(self, data: bytes) -> None:
        super().received(data if data.endswith(b"\n") else data + b"\n")


class NoAuthSession(LinesSession):
    """Admits clients without a login."""

    def __init__(self, connection: Connection, *, create: bool) -> None:
        super().__init__(connection, create=create)
        connection.admit()


def test_missing_frame_reassembly_is_detected(tmp_path, monkeypatch):
    dialect = broken(UnbufferedSession)
    noticed = pytest.raises((AssertionError, ConnectionError))
    with Broker(tmp_path / "q.db") as broker, noticed:
        TransportSuite().test_requests_may_arrive_byte_by_byte(
            lambda: broker.listen(dialect.url, **dialect.options), dialect, monkeypatch
        )
    dialect.callers[0].close()


def test_missing_authentication_is_detected(tmp_path, monkeypatch):
    dialect = broken(NoAuthSession)
    with Broker(tmp_path / "q.db") as broker, pytest.raises(AssertionError):
        TransportSuite().test_unauthenticated_client_cannot_put(broker, dialect, monkeypatch)
    dialect.callers[0].close()
