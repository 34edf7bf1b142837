"""Runs the unmodified zbuspy client and curl against a zbus listener.

See `zbuspy_versions.py` for the versions of zbuspy.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker
from embedq.net import TokenFile, pacing
from embedq.platform.permissions import restrict
from tests.interop.zbuspy_versions import FOLDERS
from tests.platforms import wine_lacks

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("zbuspy_program.py")
BODIES: list[Any] = [
    "hello",
    "héllo 你好 😀",
    "test",
    {"b": [1, 2.5, None], "a": "x"},
    [1],
    5,
    None,
]
OK = {"status": 200}


def zbuspy(folder: str, listener, *signing: str, program: Path = PROGRAM) -> dict[str, Any]:
    """Run the program, and return what it prints."""
    host, port = listener.address
    done = subprocess.run(
        [sys.executable, str(program), f"{host}:{port}", *signing],
        env={**os.environ, "PYTHONPATH": folder},
        capture_output=True,
        check=False,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr.decode()
    results: dict[str, Any] = json.loads(done.stdout)
    return results


def check_messages(results: dict[str, Any]) -> None:
    assert results["create"] == {"status": 200, "body": "OK, CREATE (mq=z,channel=c)"}
    assert results["sub"] == {"status": 200, "body": "OK, SUB (mq=z,channel=c)"}
    assert results["pub"] == [{"status": 200, "body": "OK, PUB (mq=z)"}] * len(BODIES)
    assert results["pushed"] == results["taken"] == BODIES
    assert results["tags"] == ["a.b"]
    assert results["nothing"] == {"status": 604, "body": []}
    assert results["query"] == "z"
    assert results["remove"] == {"status": 200, "body": "OK, REMOVE (mq=z)"}
    assert results["told"] == 404


@pytest.mark.parametrize("folder", FOLDERS)
@wine_lacks("TCP_KEEPIDLE for websocket-client")
def test_zbuspy_messaging_and_rpc(broker, folder):
    results = zbuspy(folder, broker.listen("zbus://127.0.0.1:0"))
    check_messages(results)
    assert (results["sum"], results["form"], results["path"]) == (3, 7, 11)


@pytest.mark.parametrize("folder", FOLDERS)
@wine_lacks("TCP_KEEPIDLE for websocket-client")
def test_zbuspy_with_signatures(broker, tmp_path, folder):
    tokens = tmp_path / "tokens"
    tokens.touch()
    restrict(tokens)
    tokens.write_text("key secret\n")
    listener = broker.listen("zbus://127.0.0.1:0", auth=TokenFile(tokens))
    check_messages(zbuspy(folder, listener, "key", "secret"))
    assert listener.stats.refused == {}


@pytest.mark.long
@pytest.mark.parametrize("folder", FOLDERS)
def test_zbuspy_bursts_lose_nothing(path, folder, monkeypatch):
    monkeypatch.setattr(pacing, "MAX_WAIT_S", 120)
    with Broker(path, durability="normal") as broker:
        listener = broker.listen("zbus://127.0.0.1:0")
        results = zbuspy(folder, listener, program=PROGRAM.with_name("zbuspy_bursts.py"))
    assert results["publish"] == {"statuses": [200], "received": list(range(1, 5001))}
    assert results["take_then_look"] == {"sizes": [0], "statuses": [604]}
    assert results["call"] == list(range(1, 1501))


def curl(listener, *arguments: str, data: bytes = b"") -> bytes:
    if shutil.which("curl") is None:
        pytest.skip("curl is not installed")
    host, port = listener.address
    done = subprocess.run(
        [
            "curl",
            "-sS",
            "--max-time",
            "60",
            "--noproxy",
            "*",
            *arguments,
            f"http://{host}:{port}/",
        ],
        input=data,
        capture_output=True,
        check=False,
        timeout=90,
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


@pytest.mark.system
def test_curl_puts_and_takes(broker):
    listener = broker.listen("zbus://127.0.0.1:0")

    def ask(*headers: str, data: bytes | None = None, kind: str = "text/plain") -> bytes:
        options = [word for each in headers for word in ("-H", each)]
        if data is not None:
            options += ["-H", f"Content-Type: {kind}", "--data-binary", "@-"]
        return curl(listener, *options, data=data or b"")

    create = ask("cmd: create", "mq: q", "channel: c")
    assert create == b"OK, CREATE (mq=q,channel=c)"
    assert ask("cmd: pub", "mq: q", data="héllo".encode()) == b"OK, PUB (mq=q)"
    large = bytes(range(256)) * 8_000  # Large enough for curl to send Expect: 100-continue.
    assert (
        ask("cmd: pub", "mq: q", data=large, kind="application/octet-stream") == b"OK, PUB (mq=q)"
    )
    (text,) = json.loads(ask("cmd: take", "mq: q", "channel: c"))
    assert text["body"] == "héllo"
    with broker.queue("q").get(timeout=60, group="c") as delivery:
        assert delivery.body == large
    assert ask("cmd: pub", "mq: q", "Expect: 100-continue", data=b"x") == b"OK, PUB (mq=q)"
    status = curl(listener, "-o", os.devnull, "-w", "%{http_code}", "-H", "cmd: take")
    assert status == b"400"
    form = curl(listener, "-H", "cmd: pub", "-H", "mq: q", "-F", "a=1", "-F", "f=@-", data=b"file")
    assert form == b"OK, PUB (mq=q)"
    found = json.loads(ask("cmd: take", "mq: q", "channel: c", "window: 2"))[1]["body"]
    assert found["attributes"] == {"a": "1"}
    assert found["files"]["f"][0]["data"] == "ZmlsZQ=="


@pytest.mark.system
def test_curl_enqueues_a_job(broker):
    broker.job(abs, name="app.send")
    headers = ["cmd: pub", "mq: app.send", "Content-Type: application/json"]
    options = [word for each in headers for word in ("-H", each)]
    listener = broker.listen("zbus://127.0.0.1:0")
    curl(listener, *options, "-d", '{"job": "app.send", "args": [-7]}')
    (job,) = broker.jobs.list()
    assert broker.get_job(job.id).result(60) == 7


@pytest.mark.parametrize("option", ["--http1.0", "--http1.1", "--head"])
@pytest.mark.system
def test_curl_http_variants(broker, option):
    listener = broker.listen("zbus://127.0.0.1:0")
    curl(listener, "-H", "cmd: create", "-H", "mq: q")
    answer = curl(listener, option, "-i", "-H", "cmd: query", "-H", "mq: q")
    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert (b'"name":"q"' in answer) == (option != "--head")
