"""zbus commands over real sockets: stored messages, responses and their order."""

from __future__ import annotations

import json
from functools import partial

import pytest

from embedq import Broker
from embedq.errors import InvalidOption
from embedq.net import NetLimits
from embedq_transports.zbus import ZBUS
from embedq_transports.zbus.session import ZbusSession
from tests.polling import wait_until
from tests.transports.zbus.clients import Http, Response, Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.websocket_frames import UPGRADE, message


@pytest.fixture
def created(ws):
    client = ws()
    assert client.invoke(cmd="create", mq="q", channel="c")["status"] == 200
    return client


def test_http_pub_stores_body_and_headers(broker, http, created):
    body = "héllo".encode()
    answer = http().query(body, cmd="pub", mq="q", id="m1", Content_Type="text/plain", X_My="1")
    assert (answer.status, answer.body) == (200, b"OK, PUB (mq=q)")
    with broker.queue("q").get(timeout=60, group="c") as delivery:
        assert delivery.body == "héllo"
        assert delivery.headers["wire-id"] == "m1"
        assert delivery.headers["X-My"] == "1"
        assert not {"cmd", "mq", "id", "Host", "Content-Length"} & set(delivery.headers)


def test_json_round_trips_between_websocket_and_python(broker, created):
    value = {"b": [1, 2.5, None, True], "a": "x"}
    assert created.invoke(value, cmd="pub", mq="q")["status"] == 200
    assert broker.queue("q").get(timeout=60, group="c").body == value
    broker.queue("q").put({"from": "python"}, headers={"x": "1"})
    (found,) = created.invoke(cmd="take", mq="q", channel="c")["body"]
    assert found["body"] == {"from": "python"}
    assert found["headers"]["x"] == "1"
    assert len(found["headers"]["id"]) == 32


def test_python_bytes_get_a_binary_content_type(broker, created):
    broker.queue("q").put(b"\x00\xff")
    broker.queue("q").put("text")
    first, second = created.invoke(cmd="take", mq="q", channel="c", window=2)["body"]
    assert first["body"] == "AP8="
    assert first["headers"]["Content-Type"] == "application/octet-stream"
    assert second["body"] == "text"
    assert "Content-Type" not in second["headers"]


def test_credentials_are_never_stored(broker, created):
    secret = {"apiKey": "K", "signature": "S", "signFields": "body", "SIGNATURE": "T"}
    assert created.invoke("x", cmd="pub", mq="q", **secret)["status"] == 200
    (stored,) = broker.queue("q").peek(9)
    assert not {"K", "S", "T"} & set(stored.headers.values())
    assert '"K"' not in stored.headers["zbus"]


def test_credentials_in_a_query_are_never_stored(broker, http, created):
    client = http()
    client.send(b"GET /?cmd=pub&mq=q&apiKey=KEY&signature=SIGN&body=x HTTP/1.1\r\n\r\n")
    assert client.response().status == 200
    (stored,) = broker.queue("q").peek(9)
    assert not any(word in str(stored.headers) for word in ("KEY", "SIGN"))


def test_headers_of_any_json_type_are_preserved(created):
    created.invoke(
        "x", cmd="pub", mq="q", n=5, flag=False, many=["a", 1], deep={"a": None}, nil=None
    )
    (found,) = created.invoke(cmd="take", mq="q", channel="c")["body"]
    kept = {name: found["headers"][name] for name in ("n", "flag", "many", "deep", "nil")}
    assert kept == {"n": 5, "flag": False, "many": ["a", 1], "deep": {"a": None}, "nil": None}


def test_publisher_id_cannot_be_overridden_by_another_header(created):
    created.invoke("x", cmd="pub", mq="q", id="mine", **{"wire-id": "other", "zbus": "z"})
    (found,) = created.invoke(cmd="take", mq="q", channel="c")["body"]
    assert (found["headers"]["id"], found["headers"]["zbus"]) == ("mine", "z")


def test_status_method_and_url_are_preserved(created):
    created.send_json(
        {"headers": {"cmd": "pub", "mq": "q"}, "url": "/u", "method": "PUT", "status": 418}
    )
    assert created.next()["status"] == 200
    (found,) = created.invoke(cmd="take", mq="q", channel="c")["body"]
    assert (found["url"], found["method"], found["status"]) == ("/u", "PUT", 418)


def test_pipelined_puts_are_answered_in_order_and_stored_in_order(broker, http, created):
    client = http()
    for n in range(200):
        client.request(b"%d" % n, cmd="pub", mq="q", id=str(n))
    assert [client.response().headers["id"] for _ in range(200)] == [str(n) for n in range(200)]
    assert [int(each.body) for each in broker.queue("q").peek(999)] == list(range(200))


def test_http_responses_are_in_request_order(http, created):
    client = http()
    client.request(cmd="query", mq="q", id="1")
    client.request(b"x", cmd="pub", mq="q", id="2")
    client.request(b"x", cmd="pub", mq="nowhere", id="3")
    client.request(cmd="take", mq="q", channel="c", id="4")
    client.request(cmd="nothing", id="5")
    got = [client.response() for _ in range(5)]
    assert [each.headers["id"] for each in got] == ["1", "2", "3", "4", "5"]
    assert [each.status for each in got] == [200, 200, 404, 200, 404]


def test_pub_with_ack_false_reports_only_errors(http, created):
    client = http()
    client.request(b"x", cmd="pub", mq="q", id="1", ack="FALSE")
    client.request(b"x", cmd="pub", mq="nowhere", id="2", ack="false")
    client.request(cmd="take", mq="q", channel="c", id="3")
    assert client.response().headers["id"] == "2"
    assert json.loads(client.response().body)[0]["body"] == "eA=="


def test_pub_response_precedes_its_own_push(created):
    created.invoke(cmd="sub", mq="q", channel="c")
    for n in range(100):
        created.send_command(n, cmd="pub", mq="q", id=f"m{n}")
    received = [created.next() for _ in range(200)]
    answered = set()
    for each in received:
        if each["status"] == 200:
            answered.add(each["headers"]["id"])
        else:
            assert each["headers"]["id"] in answered
    assert [each["body"] for each in received if each["status"] is None] == list(range(100))


def test_oversized_body_is_rejected_without_closing(broker, open_clients):
    listener = broker.listen(URL, transport=ZBUS, limits=NetLimits(message_bytes=100))
    client = Http(listener)
    open_clients.append(client)
    client.query(cmd="create", mq="q")
    client.request(b"x" * 101, cmd="pub", mq="q", Content_Type="text/plain")
    assert client.response().status == 413


def test_unstorable_header_is_rejected(created):
    answer = created.invoke("x", cmd="pub", mq="q", **{"a\u0000b": "x"})
    assert answer["status"] == 400
    assert created.invoke("x", cmd="pub", mq="q")["status"] == 200


@pytest.mark.parametrize(
    "head", [b"GET / HTTP/1.0\r\n", b"GET / HTTP/1.1\r\nConnection: close\r\n"]
)
def test_connection_closes_after_a_request_without_keep_alive(http, created, head):
    client = http()
    client.send(head + b"cmd: query\r\nmq: q\r\n\r\n")
    answer = client.response()
    assert answer.status == 200
    assert answer.headers["connection"] == "close"
    assert client.socket.recv(1) == b""


def test_half_closed_client_receives_all_responses(http, created):
    client = http()
    for n in range(5):
        client.request(b"x", cmd="pub", mq="q", id=str(n))
    client.request(cmd="query", mq="q", id="last")
    client.socket.shutdown(1)
    assert [client.response().headers["id"] for _ in range(6)] == [*"01234", "last"]
    assert client.socket.recv(1) == b""


def test_upgrade_can_follow_pipelined_requests(http, ws, created):
    client = http()
    client.request(cmd="query", mq="nowhere", id="1")
    client.send(UPGRADE + message(headers={"cmd": "query", "mq": "nowhere", "id": "2"}))
    assert client.response().status == 404
    assert client.until(b"\r\n\r\n").startswith(b"HTTP/1.1 101 ")
    assert b'"id":"2"' in client.until(b'"url":null}')


def test_head_response_has_no_body(http, created):
    client = http()
    client.send(b"HEAD /?cmd=query&mq=nowhere HTTP/1.1\r\n\r\n")
    answer = client.response(head_only=True)
    assert (answer.status, answer.headers["content-length"]) == (404, "21")
    assert client.query(cmd="query", mq="q").status == 200


@pytest.mark.parametrize(
    ("head", "status"),
    [("Host: evil.example", 403), ("Content-Type: multipart/form-data", 400)],
)
def test_head_error_response_has_no_body(http, head, status):
    client = http()
    client.send(f"HEAD / HTTP/1.1\r\n{head}\r\nContent-Length: 1\r\n\r\nx".encode())
    assert client.response(head_only=True).status == status
    assert client.query(cmd="query", mq="nowhere").status == 404


def test_head_take_consumes_nothing(broker, http, created):
    broker.queue("q").put("x")
    client = http()
    for more in ("", "&acknowledge=true"):
        client.send(f"HEAD /?cmd=take&mq=q&channel=c{more} HTTP/1.1\r\n\r\n".encode())
        assert client.response(head_only=True).status == 200
        (found,) = created.invoke(cmd="take", mq="q", channel="c", acknowledge=True)["body"]
        offset = found["headers"]["offset"]
        created.invoke(cmd="nack", mq="q", channel="c", offset=offset)


def test_root_query_string_is_a_command(broker, http, created):
    client = http()
    client.send(b"GET /?cmd=pub&mq=q&body=h%C3%A9 HTTP/1.1\r\n\r\n")
    assert client.response().body == b"OK, PUB (mq=q)"
    assert broker.queue("q").get(timeout=60, group="c").body == "hé"


def test_favicon_is_served(http):
    client = http()
    client.send(b"GET /favicon.ico HTTP/1.1\r\n\r\n")
    answer = client.response()
    assert (answer.status, answer.headers["content-type"]) == (200, "image/x-icon")
    assert answer.body.startswith(b"\x00\x00\x01\x00\x01\x00")
    assert "id" not in answer.headers


def test_ping_gets_a_response_with_an_id_or_over_http(http, created):
    created.send_command(cmd="ping")
    assert created.invoke(cmd="ping", id="7")["headers"] == {"id": "7"}
    assert http().query(cmd="ping").body == b"null"


def test_shutdown_sends_a_close_frame(open_clients):

    with Broker(":memory:") as broker:
        client = Ws(broker.listen(URL))
        open_clients.append(client)
        client.invoke(cmd="query")
    assert client.frame().data[:2] == b"\x03\xe9"  # 1001: going away


@pytest.mark.parametrize(
    "option", [{"memory": -1}, {"call_timeout": "soon"}, {"constant": "maybe"}, {"colour": "red"}]
)
def test_invalid_option_is_rejected(broker, option):
    with pytest.raises(InvalidOption):
        broker.listen(URL, transport=ZBUS, **option)


def test_commands_do_not_create_missing_queues_or_channels(broker, created):
    assert (
        created.invoke(cmd="take", mq="q", channel="other")["body"] == "Channel(other) Not Found"
    )
    assert created.invoke(cmd="sub", mq="other", channel="c")["body"] == "MQ(other) Not Found"
    assert created.invoke("x", cmd="pub", mq="other")["status"] == 404
    assert [each.name for each in broker.stats().queues] == ["q", "@zbus"]
    assert [each.name for each in broker.queue("q").groups] == ["c"]


def test_query_has_the_2018_and_2020_fields(created):
    created.invoke("x", cmd="pub", mq="q")
    created.invoke(cmd="sub", mq="q", channel="c", window=0, filter="a.*")
    created.invoke(cmd="create", mq="q", channel="c", channelMask=2, mqMask=1)
    found = created.invoke(cmd="query", mq="q")["body"]
    assert {name: found[name] for name in ("name", "type", "mask", "size", "messageDepth")} == {
        "name": "q", "type": "memory", "mask": 1, "size": 1, "messageDepth": 1,
    }  # fmt: skip
    assert found["consumerCount"] == 1
    assert found["creator"].startswith("/127.0.0.1:")
    assert found["createdAt"] <= found["lastPubTime"] <= found["lastSubTime"]
    assert found["channels"] == found["channelList"]
    (channel,) = found["channels"]
    assert (channel["name"], channel["mask"]) == ("c", 2)
    (subscription,) = channel["subscriptions"]
    assert (subscription["filters"], subscription["window"]) == (["a.*"], 0)
    assert created.invoke(cmd="query", mq="q", channel="c")["body"] == channel
    assert [each["name"] for each in created.invoke(cmd="query")["body"]] == ["q"]


def test_monitor_describes_queues(broker, created, open_clients):
    client = Http(broker.listen(URL, transport=ZBUS, monitor=True))
    open_clients.append(client)
    created.invoke(cmd="sub", mq="q", channel="c", window=3)

    def get(path: str) -> Response:
        client.send(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        return client.response()

    (found,) = json.loads(get("/").body)
    assert found["name"] == "q"
    (subscribed,) = found["channels"][0]["subscriptions"]
    assert (subscribed["channel"], subscribed["window"]) == ("c", 3)
    assert json.loads(get("/info?mq=q").body) == found
    assert [get(f"/info?mq={each}").status for each in ("other", "%40zbus")] == [404, 404]
    assert get("/info?mq=other").body == b"MQ(other) Not Found"
    assert [get(path).status for path in ("/info", "/q/x")] == [400, 400]
    created.invoke(cmd="create", mq="50%25 + é")
    assert json.loads(get("/info?mq=50%2525+%2B+%C3%A9").body)["name"] == "50%25 + é"
    assert get("/?cmd=query&mq=q").status == 200


def test_no_queue_type_is_bounded_by_default(broker, created):
    assert broker.stats().queue("q").max_length is None
    created.invoke(cmd="create", mq="disk", mqType="disk")
    created.invoke(cmd="create", mq="db", mqType="db")
    assert broker.queue("disk").policy.max_length is None
    assert broker.queue("db").policy.max_length is None
    assert (
        created.invoke(cmd="create", mq="x", mqType="Memory")["body"]
        == "mqType(Memory) Not Support"
    )


def test_create_keeps_the_settings_of_a_python_queue(broker, created):
    broker.queue("mine").put("x")
    assert created.invoke(cmd="create", mq="mine", channel="c", mqType="memory")["status"] == 200
    assert broker.queue("mine").policy.max_length is None
    assert created.invoke(cmd="take", mq="mine", channel="c")["body"][0]["body"] == "x"


def test_new_channel_start_positions(created):
    for n in range(3):
        created.invoke(n, cmd="pub", mq="q")

    def begin(channel: str, **headers: object) -> list[int]:
        created.invoke(cmd="create", mq="q", channel=channel, **headers)
        answer = created.invoke(cmd="take", mq="q", channel=channel, window=9)
        return [each["body"] for each in answer["body"]]

    first = created.invoke(cmd="take", mq="q", channel="c")["body"][0]
    assert begin("end", offset=-1) == []
    assert begin("later") == []
    assert begin("disk", mqType="disk") == [1, 2]
    assert begin("zero", offset="0") == [1, 2]
    second = int(first["headers"]["offset"]) + 1
    assert begin("third", offset=second + 1) == [2]
    assert begin("far", offset=second + 99) == []


def test_wrong_checksum_is_rejected(created):
    created.invoke("x", cmd="pub", mq="q", id="one")
    created.invoke("y", cmd="pub", mq="q", id="two")
    offset = created.invoke(cmd="take", mq="q", channel="c")["body"][0]["headers"]["offset"]
    nxt = int(offset) + 1
    wrong = created.invoke(cmd="create", mq="q", channel="c", offset=nxt, checksum="one")
    assert wrong["status"] == 400
    right = created.invoke(cmd="create", mq="q", channel="c", offset=nxt, checksum="two")
    assert right["status"] == 200
    assert created.invoke(cmd="take", mq="q", channel="c")["body"][0]["body"] == "y"


def test_removed_queue_can_be_recreated(broker, created):
    created.invoke("x", cmd="pub", mq="q")
    assert created.invoke(cmd="remove", mq="q")["status"] == 200
    for command in ("pub", "take", "sub", "query"):
        assert created.invoke("x", cmd=command, mq="q", channel="c")["status"] == 404
    assert created.invoke(cmd="query")["body"] == []
    assert broker.queue("q").stats().stored == 0
    assert created.invoke(cmd="create", mq="q", channel="c")["status"] == 200
    assert created.invoke(cmd="take", mq="q", channel="c")["status"] == 604


@pytest.mark.parametrize("mq", ["", "/a/b", "a b", "你好", "x\u0001y", "%41", "a\r\nb"])
def test_arbitrary_names_map_to_distinct_queues(created, mq):
    assert (
        created.invoke(cmd="create", mq=mq, channel=mq)["body"]
        == f"OK, CREATE (mq={mq},channel={mq})"
    )
    assert created.invoke("x", cmd="pub", mq=mq)["status"] == 200
    assert created.invoke(cmd="query", mq=mq)["body"]["name"] == mq
    (found,) = created.invoke(cmd="take", mq=mq, channel=mq)["body"]
    assert found["headers"]["mq"] == mq


def test_take_returns_at_most_its_window(broker, created):
    for n in range(40):
        broker.queue("q").put(n)

    def take(window: object) -> list[int]:
        answer = created.invoke(cmd="take", mq="q", channel="c", window=window)
        return [each["body"] for each in answer["body"]]

    assert take(None) == [0]
    assert take("2") == [1, 2]
    assert take(30) == list(range(3, 33))
    assert take(99) == list(range(33, 40))
    assert created.invoke(cmd="take", mq="q", channel="c")["status"] == 604
    assert created.invoke(cmd="take", mq="q", channel="c", window=0)["status"] == 400
    assert broker.queue("q").stats().stored == 0


@pytest.mark.parametrize("name", ["mqMask", "channelMask", "offset", "window"])
def test_invalid_integer_is_reported(created, name):
    command = "take" if name == "window" else "create"
    answer = created.invoke(cmd=command, mq="q", channel="c", **{name: "abc"})
    assert (answer["status"], answer["body"]) == (500, 'For input string: "abc"')


def test_response_is_announced_only_for_a_complete_http_pub(created, http, monkeypatch):
    recorded: list[bool] = []
    received = ZbusSession.received

    def record(session: ZbusSession, data: bytes) -> None:
        received(session, data)
        recorded.append(session.answers)

    monkeypatch.setattr(ZbusSession, "received", record)
    put = b"POST / HTTP/1.1\r\ncmd: pub\r\nmq: q\r\nContent-Length: 1\r\n\r\nx"

    def has_grown(before: int) -> bool:
        return len(recorded) > before

    def send(*pieces: bytes) -> list[bool]:
        recorded.clear()
        client = http()
        for piece in pieces:
            before = len(recorded)
            client.send(piece)
            wait_until(partial(has_grown, before))
        client.response()
        return list(recorded)

    assert send(put) == [True]
    assert send(put[:-1], put[-1:]) == [False, True]
    assert send(put + put[:-1]) == [False]  # The second request is incomplete.
    assert send(put.replace(b"cmd: pub", b"cmd: query")) == [False]
    silent = put.replace(b"mq: q", b"mq: q\r\nack: false")
    assert send(silent + put) == [True]
    assert send(put + silent) == [False]
    recorded.clear()
    assert created.invoke(cmd="pub", mq="q")["status"] == 200
    assert not any(recorded)
