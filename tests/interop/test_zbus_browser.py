"""Runs a JavaScript page against a zbus listener in headless Chromium, on loopback only."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from embedq import Broker, Empty
from embedq.app.listeners import BrokerListener

pytestmark = [pytest.mark.slow, pytest.mark.system]

PAGE = Path(__file__).with_name("zbus_page.html")
TIMEOUT_S = 120.0
BODIES = ["hello", "héllo 你好 😀", {"b": [1, 2.5, None]}, 5, "by HTTP"]


@contextmanager
def browser(listener: BrokerListener, folder: Path) -> Iterator[None]:
    """Open the page in a browser that is terminated when the context exits.

    The browser creates a Unix socket in `folder`, so that path must be short.
    """
    program = shutil.which("chromium")
    if program is None:
        pytest.skip("Chromium is missing: apt-get install chromium")
    address = listener.address
    assert isinstance(address, tuple)
    with (folder / "browser.log").open("wb") as log:
        process = subprocess.Popen(
            [
                program,
                "--headless",
                "--no-sandbox",  # CI is root in a container
                "--disable-gpu",
                "--disable-dev-shm-usage",
                "--disable-background-networking",
                "--disable-component-update",
                "--no-first-run",
                "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
                f"--user-data-dir={folder / 'profile'}",
                "--remote-debugging-port=0",  # Keeps the browser running after the page loads.
                f"{PAGE.as_uri()}?{address[0]}:{address[1]}",
            ],
            env={**os.environ, "HOME": str(folder), "TMPDIR": str(folder)},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            yield
        finally:
            process.terminate()  # Chromium terminates its child processes.
            try:
                process.wait(TIMEOUT_S)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait(TIMEOUT_S)


@pytest.fixture
def folder():
    # Killed processes may still be writing.
    with TemporaryDirectory(ignore_cleanup_errors=True) as name:
        yield Path(name)


def run_page(broker: Broker, listener: BrokerListener, folder: Path) -> dict[str, Any]:
    """Open the page and return the results that it publishes."""
    results = broker.queue("told", bytes)
    results.put(b"the queue is there")
    with browser(listener, folder):
        results.get(timeout=TIMEOUT_S).ack()
        try:
            with results.get(timeout=TIMEOUT_S) as message:
                found: dict[str, Any] = json.loads(message.body)
        except Empty:
            raise AssertionError((folder / "browser.log").read_text()) from None
    return found


def test_browser_publishes_subscribes_and_takes(broker, folder):
    assert run_page(broker, broker.listen("zbus://127.0.0.1:0?cors=*&origins=*"), folder) == {
        "created": "OK, CREATE (mq=q,channel=c)",
        "subscribed": "OK, SUB (mq=q,channel=c)",
        "put": [200, 200, 200, 200],
        "fetched": [200, "OK, PUB (mq=q)"],
        "pushed": BODIES,
        "taken": BODIES,
        "nothing": 604,
        "missing": "MQ(nowhere) Not Found",
    }


def test_cross_origin_fetch_requires_the_cors_option(broker, folder):
    found = run_page(broker, broker.listen("zbus://127.0.0.1:0?origins=null"), folder)
    assert found == {"failed": "TypeError: Failed to fetch"}
