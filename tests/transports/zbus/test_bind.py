"""The `bind` command of the 2018 server, which maps URL prefixes to queues."""

from contextlib import closing

import pytest

from embedq.net import Identity
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.signatures import response_status, signed
from tests.transports.zbus.websocket_frames import frame

#: What RpcServer in zbus.js 1.0.5 sends after it connects, without waiting for responses.
JS_STARTUP = (
    '{"headers":{"cmd":"create","mq":"MyRpc","mqType":"memory","channel":"MyRpc","id":"1"}}',
    '{"headers":{"cmd":"sub","mq":"MyRpc","channel":"MyRpc","id":"2"}}',
    '{"headers":{"cmd":"bind","mq":"MyRpc","id":"3"},"body":[{"url":"/math/plus","mq":"MyRpc"}]}',
)


def bind(client, mq, *urls, **headers):
    body = [{"url": url, "mq": mq} for url in urls]
    return client.invoke(body, cmd="bind", mq=mq, **headers)["status"]


def resolve(client, url):
    """Call a URL, and return the queue that delivers the call or the error status."""
    client.send_json({"url": url})
    received = client.next()
    return received["status"] or received["headers"]["mq"]


@pytest.fixture
def service(ws):
    client = ws()
    for mq in "ab":
        client.invoke(cmd="create", mq=mq, channel="c")
        client.invoke(cmd="sub", mq=mq, channel="c")
    return client


def test_javascript_rpc_server(ws, http):
    server, caller = ws(), http()
    server.send(b"".join(map(frame, JS_STARTUP)))
    assert [server.next()["status"] for _ in range(2)] == [200, 200]
    assert server.frame().data == (
        b'{"body":"OK, BIND URL (mq=MyRpc)","headers":{"Content-Type":"text/plain; charset=utf8",'
        b'"id":"3"},"method":null,"status":200,"url":null}'
    )
    caller.send(b"GET /math/plus/1/2 HTTP/1.1\r\nid: 4\r\n\r\n")
    call = server.next()
    assert (call["url"], call["headers"]["channel"]) == ("/math/plus/1/2", "MyRpc")
    headers = {"cmd": "route", "target": call["headers"]["source"], "id": "4"}
    server.send_json({"headers": headers, "status": 200, "body": 3})
    assert caller.response().body == b"3"


@pytest.mark.parametrize("header", [b"", b"ack: true\r\n", b"ACK: true\r\n"])
def test_pushed_call_has_ack_false(service, http, header):
    http().send(b"GET /a/x HTTP/1.1\r\n" + header + b"\r\n")
    pushed = bytes(service.frame().data)
    assert b'"ack":false' in pushed
    assert pushed.lower().count(b'"ack"') == 1


def test_longest_prefix_wins_at_segment_boundaries(service):
    assert bind(service, "a", "/x") == bind(service, "b", "/x/y/", "/a/z") == 200
    expected = {"/x?q=1": "a", "/x/yy": "a", "/x/y/1": "b", "/a/z": "b", "/a/1": "a", "/xx": 404}
    assert {url: resolve(service, url) for url in expected} == expected


def test_root_binding_receives_unmatched_urls(service):
    bind(service, "a", "/")
    assert [resolve(service, url) for url in ("/", "/other", "/b/1")] == ["a", "a", "b"]


@pytest.mark.parametrize(("headers", "old"), [({}, 404), ({"clearBind": False}, "a")])
def test_bind_replaces_the_urls_of_its_queue_by_default(service, headers, old):
    bind(service, "a", "/old")
    bind(service, "b", "/other")
    bind(service, "a", "/new", **headers)
    assert [resolve(service, url) for url in ("/old", "/new", "/other")] == [old, "a", "b"]


def test_removing_a_queue_removes_its_bindings(service):
    service.invoke(cmd="create", mq="temporary")
    bind(service, "temporary", "/x")
    assert resolve(service, "/x") == 502
    service.invoke(cmd="remove", mq="temporary")
    service.invoke(cmd="create", mq="temporary")
    assert resolve(service, "/x") == 404


@pytest.mark.parametrize(
    ("mq", "body", "status"),
    [
        (None, [], 400),
        ("@zbus", [], 404),
        ("a" * 300, [], 400),
        ("a", None, 400),
        ("a", "text", 400),
        ("a", [{"mq": "a"}], 400),
        ("a", [{"url": "/y", "mq": "b"}], 500),
        ("a", [{"url": "y" * 1_025, "mq": "a"}], 400),
        ("a", [{"url": "/y" * 33, "mq": "a"}], 400),
        ("b", [{"url": f"/{n}", "mq": "b"} for n in range(10_000)], 413),
    ],
)
def test_invalid_bind_changes_nothing(service, mq, body, status):
    bind(service, "a", "/x")
    assert service.invoke(body, cmd="bind", mq=mq)["status"] == status
    assert resolve(service, "/x") == "a"


@pytest.mark.parametrize(
    ("mq", "url", "status"),
    [("b", "/y", 200), ("a", "/y", 403), ("b", "/x/1", 403), ("b", "/a/1", 403)],
)
def test_bind_requires_manage_on_every_affected_queue(broker, service, mq, url, status):
    class OnlyQueueB:
        def identify(self, credentials):
            return Identity("key", queues=frozenset("b"))

    bind(service, "a", "/x")
    request = {"headers": {"cmd": "bind", "mq": mq}, "body": [{"url": url, "mq": mq}]}
    with closing(Ws(broker.listen(URL, auth=OnlyQueueB()))) as client:
        assert response_status(client, signed(request, "key", "secret")) == status
