"""Exercises zbuspy 1.0.20 or 1.2.0 against a server and prints the results as JSON.

Arguments: the address and, to sign messages, a key and a secret.
"""

from __future__ import annotations

import inspect
import json
import os
import queue
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.request import urlopen

import zbus  # type: ignore[import-untyped]

ALL = "url,method,body,h.*"
BODIES: list[Any] = [
    "hello",
    "héllo 你好 😀",
    "test",
    {"b": [1, 2.5, None], "a": "x"},
    [1],
    5,
    None,
]
TIMEOUT_S = 30


class Spec(NamedTuple):
    """The result of inspect.getargspec, which zbuspy uses and Python 3.11 removed."""

    args: list[str]
    varargs: str | None
    keywords: str | None
    defaults: tuple[Any, ...] | None

    @classmethod
    def of(cls, function: Callable[..., Any]) -> Spec:
        """Replace inspect.getargspec."""
        return cls(*inspect.getfullargspec(function)[:4])


class Adder:
    """A service."""

    def add(self, a: Any, b: Any) -> int:
        """Add two numbers, which are strings if they come from a form."""
        return int(a) + int(b)


def client_of(address: str, signing: list[str]) -> Any:
    client = zbus.MqClient(address)
    client.log.setLevel("ERROR")
    if signing:
        client.enable_auth(*signing)
        client.sign_fields = ALL  # 1.0.20 ignores this and signs the whole message.

        def prepare(message: Any) -> None:
            # 1.2.0 removes a signature before it signs, and fails if there is none.
            message["headers"].setdefault("signature", "")

        if hasattr(zbus.zbus, "to_json_sign"):
            client.before_send = prepare
    return client


def ask(client: Any, body: Any = None, **headers: Any) -> dict[str, Any]:
    message = zbus.Message()
    message.headers.update(headers)
    if body is not None:
        message.body = body
    answer = client.invoke(message, timeout=TIMEOUT_S)
    return {"status": answer["status"], "body": answer["body"]}


def wait_for(condition: Callable[[], object]) -> None:
    until = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < until, "the service did not start"
        time.sleep(0.02)


def messages(address: str, signing: list[str]) -> dict[str, Any]:
    """Put, subscribe with a small window, take, query, remove."""
    client, received = client_of(address, signing), queue.Queue[Any]()
    client.add_mq_handler(mq="z", channel="c", handler=received.put, window=2)
    client.connect()
    reported: dict[str, Any] = {
        "create": ask(client, cmd="create", mq="z", channel="c"),
        "other": ask(client, cmd="create", mq="z", channel="d"),
        "sub": ask(client, cmd="sub", mq="z", channel="c", window=2, filter="a.*"),
    }
    publisher = client_of(address, signing)
    publisher.connect()
    reported["pub"] = [ask(publisher, body, cmd="pub", mq="z", tag="a.b") for body in BODIES[:-1]]
    # The client has renewed its window by now.
    ask(publisher, "not wanted", cmd="pub", mq="z", tag="b")
    reported["pub"].append(ask(publisher, BODIES[-1], cmd="pub", mq="z", tag="a.b"))
    pushes = [received.get(timeout=TIMEOUT_S) for _ in BODIES]
    reported["pushed"] = [each["body"] for each in pushes]
    reported["tags"] = sorted({each["headers"]["tag"] for each in pushes})
    taken = ask(client, cmd="take", mq="z", channel="d", window=99)
    reported["taken"] = [each["body"] for each in taken["body"] if each["headers"]["tag"] == "a.b"]
    reported["nothing"] = ask(client, cmd="take", mq="z", channel="d")
    reported["query"] = ask(client, cmd="query", mq="z")["body"]["name"]
    reported["remove"] = ask(publisher, cmd="remove", mq="z")
    reported["told"] = received.get(timeout=TIMEOUT_S)["status"]
    return reported


def calls(address: str) -> dict[str, Any]:
    """Call a service, with its own client and with a form over HTTP."""
    inspect.__dict__.setdefault("getargspec", Spec.of)
    processor = zbus.RpcProcessor()
    processor.mount("/m", Adder())
    server = zbus.RpcServer(processor)
    server.mq_server_address, server.mq, server.mq_mask = address, "/svc", 1
    server.start()
    there = client_of(address, [])
    there.connect()
    wait_for(lambda: ask(there, cmd="query", mq="/svc")["status"] == 200)
    wait_for(lambda: ask(there, cmd="query", mq="/svc")["body"]["consumerCount"])
    caller = zbus.RpcClient(address, url_prefix="/svc/m")
    form = urlopen(f"http://{address}/svc/m/add", b"a=3&b=4", TIMEOUT_S)
    return {
        "sum": caller.invoke(method="add", params=[1, 2], url_prefix="/svc/m"),
        "form": json.loads(form.read()),
        "path": json.loads(urlopen(f"http://{address}/svc/m/add/5/6", None, TIMEOUT_S).read()),
    }


def main(address: str, *signing: str) -> None:
    """Run all steps, then exit explicitly because zbuspy's threads never stop."""
    reported = messages(address, list(signing))
    if not signing:
        reported |= calls(address)
    sys.stdout.write(json.dumps(reported))
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
