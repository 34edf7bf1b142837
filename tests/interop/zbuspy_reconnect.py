"""A zbuspy subscriber that reconnects to the address given as its argument.

It prints a line of JSON for each subscription and message, and exits when stdin is closed.
"""

from __future__ import annotations

import json
import os
import sys
from typing import Any

import websocket
import zbus  # type: ignore[import-untyped]

TIMEOUT_S = 60


def emit(what: str, value: object) -> None:
    """Print a line in one write, because several threads print."""
    sys.stdout.write(json.dumps([what, value]) + "\n")
    sys.stdout.flush()


def subscribe(client: Any) -> None:
    """Create and subscribe; the client runs it after each connect."""
    answers = []
    for command in ({"cmd": "create"}, {"cmd": "sub", "window": 2}):
        message = zbus.Message()
        message.headers.update(command, mq="q", channel="c")
        answer = client.invoke(message, timeout=TIMEOUT_S)
        answers.append(answer and answer["status"])
    emit("subscribed", answers)


def main(address: str) -> None:
    """Connect and run until stdin is closed."""
    client = zbus.MqClient(address)
    client.log.setLevel("CRITICAL")
    client.reconnect_delay = 0.1
    client.onopen = subscribe
    client.add_mq_handler(
        mq="q", channel="c", handler=lambda message: emit("message", message["body"]), window=2
    )
    if int(websocket.__version__.split(".")[0]) >= 1:
        # Newer websocket-client versions pass close arguments that zbuspy does not accept, which
        # would prevent it from reconnecting.
        closed = client._on_close
        client._on_close = lambda socket, *_why: closed(socket)
    client.connect()
    while os.read(0, 4096):
        pass
    os._exit(0)


main(*sys.argv[1:])
