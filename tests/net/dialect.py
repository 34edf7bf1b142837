"""The example protocol of lines.py, as a dialect of the conformance suite."""

from __future__ import annotations

from typing import ClassVar

from tests.conformance.transport_suite import Dialect
from tests.net.client import Client
from tests.net.lines import LINES


class Lines(Dialect):
    url = "lines://127.0.0.1:0"
    options: ClassVar[dict[str, object]] = {"transport": LINES}
    garbage = b"HELLO?\n"
    fragment = b"PUT q "
    bodies = (b"", b"x", "Grüße".encode(), b"b" * 100_000)

    def connect(self, listener):
        return Client(listener)
