"""Authentication and permissions on a zbus listener."""

from __future__ import annotations

import pytest

from embedq import Broker, TransportNotFound
from embedq.net import TokenFile, UsersFile
from embedq.net.auth import change_user
from embedq.platform.permissions import restrict
from embedq_transports import zbus
from embedq_transports.zbus import ZBUS
from tests.transports.zbus.clients import Http, Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.signatures import response_status, signed
from tests.transports.zbus.vectors import API_KEY, SECRET


@pytest.fixture
def tokens(tmp_path):
    path = tmp_path / "tokens"
    path.touch()
    restrict(path)
    path.write_text(f"{API_KEY} {SECRET}\nreader[consume] reading\n")
    return TokenFile(path)


@pytest.fixture
def guarded(broker, tokens, open_clients):
    def guarded(kind: type[Http] = Ws, **options: object):
        end = kind(broker.listen(URL, transport=ZBUS, auth=tokens, **options))
        open_clients.append(end)
        return end

    return guarded


def test_missing_credentials_are_reported_like_the_original_server(guarded):
    client = guarded()
    client.send_json({"headers": {"cmd": "query"}})
    answer = client.next()
    assert (answer["status"], answer["body"]) == (403, "missing apiKey in request")
    assert "id" not in answer["headers"]
    for headers, text in [
        ({"apiKey": "k"}, "missing signature in request"),
        ({"apiKey": "k", "signature": "00"}, "apiKey not exists"),
        ({"apiKey": API_KEY, "signature": "00"}, "signature mismatched"),
    ]:
        answer = client.invoke(cmd="query", id="1", **headers)
        assert (answer["status"], answer["body"], answer["headers"]["id"]) == (403, text, "1")


def test_valid_signature_is_accepted_and_forgery_is_rejected(broker, guarded):
    client = guarded()
    create = {"headers": {"cmd": "create", "mq": "q", "channel": "c", "id": "1"}}
    assert response_status(client, signed(create)) == 200
    pub = signed({"headers": {"cmd": "pub", "mq": "q", "id": "2"}, "body": "hé😀"})
    assert response_status(client, pub) == 200
    assert response_status(client, {**pub, "body": "other"}) == 403
    assert [each.body.decode() for each in broker.queue("q").peek(9)] == ["hé😀"]


def test_every_message_needs_a_signature(guarded):
    client = guarded()
    assert response_status(client, signed({"headers": {"cmd": "create", "mq": "q"}})) == 200
    assert response_status(client, {"headers": {"cmd": "query", "mq": "q"}}) == 403


def test_ping_and_favicon_need_no_signature(guarded):
    client = guarded()
    assert client.invoke(cmd="ping", id="1")["status"] == 200
    browser = guarded(Http)
    browser.send(b"GET /favicon.ico HTTP/1.1\r\n\r\n")
    assert browser.response().status == 200


def test_api_key_determines_permissions(guarded):
    client = guarded()
    reader = ("reader", "reading")
    create = {"cmd": "create", "mq": "q", "channel": "c"}
    assert response_status(client, signed({"headers": dict(create)}, *reader)) == 403
    assert response_status(client, signed({"headers": dict(create)})) == 200
    take = {"cmd": "take", "mq": "q", "channel": "c"}
    assert response_status(client, signed({"headers": dict(take)}, *reader)) == 604
    assert response_status(client, signed({"headers": {"cmd": "pub", "mq": "q"}}, *reader)) == 403
    assert (
        response_status(client, signed({"headers": {"cmd": "remove", "mq": "q"}}, *reader)) == 403
    )


def test_constant_signature_requires_the_option(guarded):
    headers = {
        "cmd": "create",
        "mq": "q",
        "apiKey": API_KEY,
        "signFields": "",
        "signature": "2f6dc4f4f289b6cb92aef5b776f8d77f49720ca4aa89a588dde6a2c190208c2d",
    }
    refusal = guarded().invoke(**headers)
    assert refusal["status"] == 403
    assert "constant=1" in refusal["body"]
    assert guarded().invoke(**headers | {"signature": "00"})["body"] == "signature mismatched"
    assert response_status(guarded(constant=True), {"headers": headers}) == 200


def test_pipelined_signed_messages_run_in_order(broker, guarded):
    client = guarded()
    client.send_json(signed({"headers": {"cmd": "create", "mq": "q", "channel": "c", "id": "0"}}))
    for n in range(1, 20):
        client.send_json(signed({"headers": {"cmd": "pub", "mq": "q", "id": str(n)}, "body": n}))
    assert [client.next()["headers"]["id"] for _ in range(20)] == [str(n) for n in range(20)]
    assert [each.body for each in broker.queue("q").peek(99)] == [b"%d" % n for n in range(1, 20)]


def test_hashed_passwords_cannot_check_signatures(tmp_path, open_clients):
    path = tmp_path / "users"
    change_user(path, "anna", b"secret")
    with Broker(":memory:") as broker:
        client = Ws(broker.listen(URL, auth=UsersFile(path)))
        open_clients.append(client)
        message = signed({"headers": {"cmd": "query"}}, "anna", "secret")
        client.send_json(message)
        assert client.next()["body"] == "apiKey not exists"


@pytest.mark.parametrize(
    ("installed", "reported"),
    [
        ({"httptools"}, "websockets, which is not installed"),
        (set(), "httptools and websockets, which are not installed"),
    ],
)
def test_missing_dependency_is_named(broker, monkeypatch, installed, reported):
    monkeypatch.setattr(zbus, "find_spec", lambda name: name if name in installed else None)
    with pytest.raises(TransportNotFound, match=reported):
        broker.listen(URL, transport=ZBUS)
