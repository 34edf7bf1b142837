"""The unmodified zbuspy client reconnects after a host kill."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.interop.host import hosting
from tests.interop.zbus_client import ZbusClient
from tests.interop.zbuspy_versions import FOLDERS
from tests.platforms import MACOS
from tests.processes import TIMEOUT_S, line_of

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("zbuspy_reconnect.py")
#: A loopback address unique to this process, so that no other test takes the port meanwhile.
#: macOS has only one.
ADDRESS = "127.0.0.1" if MACOS else f"127.77.{os.getpid() // 250 % 250}.{1 + os.getpid() % 250}"
AFTER = ["one", "two", "three", "four", "five"]


@contextmanager
def subscriber(address: tuple[str, int], folder: str) -> Iterator[Callable[[], Any]]:
    """Run the client program, and yield a function that reads its next line."""
    host, port = address
    process = subprocess.Popen(
        [sys.executable, str(PROGRAM), f"{host}:{port}"],
        env={**os.environ, "PYTHONPATH": folder},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        yield lambda: json.loads(line_of(process))
    finally:
        process.stdin.close()
        try:
            process.wait(TIMEOUT_S)
        finally:
            process.kill()
            process.wait(TIMEOUT_S)
            process.stdout.close()


def ask(address: tuple[str, int], body: object = None, **headers: Any) -> dict[str, Any]:
    """Send one request on a new connection."""
    client = ZbusClient(address, TIMEOUT_S)
    try:
        return client.ask(body, mq="q", **headers)
    finally:
        client.close()


def put(address: tuple[str, int], text: str) -> None:
    assert ask(address, text, cmd="pub")["status"] == 200


@pytest.mark.parametrize("folder", FOLDERS)
def test_zbuspy_reconnects_after_a_host_kill(tmp_path, folder):
    path = tmp_path / "q.db"
    with hosting(path, f"zbus://{ADDRESS}:0") as host:
        address = host.addresses[0]
        with subscriber(address, folder) as line:
            assert line() == ["subscribed", [200, 200]]
            assert ask(address, cmd="create", channel="other")["status"] == 200
            put(address, "before")
            assert line() == ["message", "before"]
            host.kill()
            with hosting(path, f"zbus://{ADDRESS}:{address[1]}"):
                assert line() == ["subscribed", [200, 200]]
                for text in AFTER:
                    put(address, text)
                    # The host may have been killed before it stored this message's auto-ack.
                    while (reported := line()) == ["message", "before"]:
                        pass
                    assert reported == ["message", text]
                taken = ask(address, cmd="take", channel="other", window=9)["body"]
                assert [each["body"] for each in taken] == ["before", *AFTER]
