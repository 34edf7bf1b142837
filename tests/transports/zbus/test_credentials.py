"""HTTP credentials reach an RPC service, but are neither stored nor displayed."""

from __future__ import annotations

import json

import msgspec
import pytest

from embedq.broker.redaction.redactor import ErrorRedactor, Redactor
from embedq_transports.zbus import registry

SECRETS = {"Authorization": "Basic secret-1", "cOOkie": "s=secret-2"}
#: The headers of a message that release 0.5.0 has stored.
RELEASED = {
    **SECRETS,
    "tag": "a",
    "zbus": json.dumps({"source": "s", "headers": {"Cookie": ["secret-3"], "n": 1}}),
}


@pytest.fixture
def service(queue, ws):
    client = ws()
    client.invoke(cmd="sub", mq="q", channel="c", acknowledge=True)
    return client


def test_published_credentials_are_discarded(queue, http, ws, service):
    assert http().query(cmd="pub", mq="q", Proxy_Authorization="secret", **SECRETS).status == 200
    ws().invoke(cmd="pub", mq="q", COOKIE=["secret"])
    assert "secret" not in repr([service.next(), service.next()])
    assert "secret" not in repr([each.headers for each in queue.peek(2)])


@pytest.mark.parametrize("command", [{}, {"cmd": "pub", "mq": "q", "ack": "false"}])
def test_service_receives_credentials_that_are_not_stored(queue, http, service, command):
    http().request(path="/q/add", **command, **SECRETS)
    call = service.next()["headers"]
    assert SECRETS.items() <= call.items()
    assert "secret" not in repr(queue.peek(1)[0].headers)
    service.send_command(cmd="nack", mq="q", channel="c", offset=call["offset"], ack=False)
    assert SECRETS.items() <= service.next()["headers"].items()


def test_calls_with_the_same_id_keep_their_own_credentials(service, ws):
    caller = ws()
    for user in ("ann", "bob", None):
        headers = {"id": "1"} | ({"Cookie": user} if user else {})
        caller.send_json({"url": "/q", "headers": headers})
    assert [service.next()["headers"].get("Cookie") for _ in range(3)] == ["ann", "bob", None]


def test_only_the_newest_credentials_are_kept(queue, ws, monkeypatch):
    monkeypatch.setattr(registry, "_CREDENTIALS_BYTES", 400)
    client = ws()
    for user in ("ann", "bob"):
        client.send_command(cmd="pub", mq="q", ack=False, Cookie=user)
    calls = client.invoke(cmd="take", mq="q", channel="c", window=2)["body"]
    assert [each["headers"].get("Cookie") for each in calls] == [None, "bob"]


def test_stored_credentials_are_not_delivered(queue, service):
    queue.put("x", headers=RELEASED)
    assert "secret" not in repr(service.next())


def test_headers_of_other_producers_are_unchanged(queue, service):
    queue.put("x", headers=SECRETS)
    assert SECRETS.items() <= service.next()["headers"].items()
    assert Redactor().headers(SECRETS) == SECRETS


@pytest.mark.parametrize("hide", [Redactor(), Redactor(names=["pin"]), ErrorRedactor([], None)])
def test_stored_credentials_are_not_displayed(broker, hide):
    broker.job(lambda: None, name="send", queue="jobs")
    broker.backend.admin.job_register("jobs")
    seq = broker.queue("jobs").put({"job": "send"}, headers=RELEASED, delay="1h").seq
    (row,) = broker.backend.admin.peek("jobs", 1, 0)
    stored = [hide.message(row).headers, hide.job(broker.backend.admin.job_get(seq)).headers]
    for shown in (hide.headers(RELEASED), *map(msgspec.msgpack.decode, stored)):
        assert shown.keys() == {"tag", "zbus"}
        assert json.loads(shown["zbus"]) == {"source": "s", "headers": {"n": 1}}
