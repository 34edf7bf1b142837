"""MMQP sessions over real sockets."""

from __future__ import annotations

import json
import logging
import socket
import time

import pytest

from embedq.errors import InvalidOption
from embedq.net import NetLimits
from embedq.net.auth import Identity
from embedq_transports.mmqp import MMQP
from embedq_transports.mmqp.requests import GroupPoll, Ping, Poll, Send, encode_request
from tests.interop.mmqp_client import Mack, Poller, Reader, Refused, messages
from tests.polling import wait_until

URL = "mmqp://127.0.0.1:0"


def round_trip(address, data: bytes, *, half_close: bool = False) -> bytes:
    with socket.create_connection(address, 30) as sock:
        sock.sendall(data)
        if half_close:
            sock.shutdown(socket.SHUT_WR)
        parts = []
        while part := sock.recv(65_536):
            parts.append(part)
    return b"".join(parts)


def test_original_client_sends_with_a_group_and_gets_no_response(orders, address):
    assert Mack(address, "bob", "pw").send("orders", "héllo ☃") == ""
    with orders.get(timeout=60) as delivery:
        assert delivery.body == "héllo ☃"
        assert delivery.ordering_key == "mg1"


@pytest.mark.parametrize("group", [None, "", "main"])
def test_default_group_has_no_ordering_key(orders, address, group):
    assert round_trip(address, encode_request(Send("orders", b"text", group))) == b""
    with orders.get(timeout=60) as delivery:
        assert delivery.ordering_key is None


def test_unterminated_request_completes_after_a_pause(orders, address):
    data = encode_request(Send("orders", b"four fields"), ending=b"")
    assert round_trip(address, data) == b""
    assert orders.get(timeout=60).body == "four fields"


def test_request_may_be_split_at_any_byte(orders, broker):
    # A long quiet time, because some splits fall where a shorter form would end.
    address = broker.listen(URL, transport=MMQP, quiet="5s").address
    request = Mack(address).request("orders", "hello")
    for cut in range(1, len(request)):
        with socket.create_connection(address, 30) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.sendall(request[:cut])
            sock.sendall(request[cut:])
            assert sock.recv(1) == b""
    assert [each.body for each in orders.peek(100)] == [b"hello"] * (len(request) - 1)


def test_truncated_request_is_counted_and_not_stored(orders, broker):
    # The close is graceful, because the client knows that the request was incomplete.
    listener = broker.listen(URL, transport=MMQP)
    request = Mack(listener.address).request("orders", "hello")
    whole = len(request) - 1  # the zero byte may be missing
    for cut in range(1, whole):
        assert round_trip(listener.address, request[:cut], half_close=True) == b""
    # Where the group is complete and no bar follows, it is the body of the shorter form.
    (short,) = orders.get_many(100)
    assert short.body == "mg1"
    assert listener.stats.faults == {"truncated": whole - 2}


def test_truncated_poll_takes_no_message(orders, address):
    orders.put_many(["a", "b"])
    head = Poller(address).head(b"P", "orders")
    for cut in range(1, len(head) + 1):
        assert round_trip(address, head[:cut], half_close=True) == b""
    for trailer in (b"\x01\x01g|", b"\x01\x01g|\x01", b"\x01\x01g|\x01\x02x"):
        assert round_trip(address, head + trailer, half_close=True) == b""
    assert orders.stats().length == 2


def test_messages_before_a_truncated_one_are_stored(orders, address):
    request = Mack(address).request("orders", "hello")
    assert round_trip(address, request + request[:-3], half_close=True) == b""
    assert [each.body for each in orders.peek(9)] == [b"hello"]


def test_response_survives_a_later_truncated_request(orders, address):
    orders.put("a")
    data = encode_request(Poll("orders", 1)) + Mack(address).request("orders", "hello")[:-3]
    assert [each.body for each in messages(round_trip(address, data, half_close=True))] == ["a"]


def test_pipelined_sends_are_stored_in_order(orders, address):
    data = b"".join(encode_request(Send("orders", b"%d" % n)) for n in range(300))
    assert round_trip(address, data) == b""
    assert [each.body for each in orders.get_many(500)] == [str(n) for n in range(300)]


def test_poll_sees_earlier_pipelined_sends(orders, address):
    data = encode_request(Send("orders", b"a")) + encode_request(Send("orders", b"b"))
    got = messages(round_trip(address, data + encode_request(Poll("orders", 9))))
    assert [each.body for each in got] == ["a", "b"]


def test_a_poll_gets_records_and_removes_them(orders, address):
    before = int(time.time() * 1000) - 1000
    receipts = orders.put_many(["a", "b", "c"])
    got = Poller(address).poll("orders", 2)
    assert [each.body for each in got] == ["a", "b"]
    assert [each.id.rstrip(b"\0").decode() for each in got] == [each.id for each in receipts[:2]]
    assert {each.group for each in got} == {"main"}
    assert all(before < each.received_ms == each.available_ms for each in got)
    assert [each.receive_count for each in got] == [0, 0]
    wait_until(lambda: orders.stats().length == 1)


@pytest.mark.parametrize("half_close", [False, True])
@pytest.mark.parametrize(
    "trailer", [b"\x02\n", b"\x02\r\n", b"\x02\x01\x00\n", b"\x02|\n", b"\x02" + b"\n" * 9_999]
)
def test_data_after_a_count_is_ignored(orders, address, trailer, half_close):
    orders.put_many(["a", "b", "c"])
    request = Poller(address).head(b"P", "orders") + trailer
    got = messages(round_trip(address, request, half_close=half_close))
    assert [each.body for each in got] == ["a", "b"]


@pytest.mark.parametrize("trailer", [b"\x01\x03mg1\0", b"\x01\x03mg1"])
def test_group_without_a_bar_is_read_as_a_count(orders, address, trailer):
    orders.put("a")
    got = messages(round_trip(address, Poller(address).head(b"P", "orders") + trailer))
    assert [each.body for each in got] == ["a"]


@pytest.mark.parametrize("half_close", [False, True])
def test_send_after_ignored_data_is_stored(orders, address, half_close):
    orders.put("a")
    request = Poller(address).head(b"P", "orders") + b"\x02\n"
    request += encode_request(Send("orders", b"b"), ending=b"")
    got = messages(round_trip(address, request, half_close=half_close))
    assert [each.body for each in got] == ["a"]
    assert orders.get(timeout=60).body == "b"


def test_empty_queue_or_zero_count_returns_an_empty_list(orders, address):
    assert Poller(address).poll("orders", 3) == []
    orders.put("a")
    assert Poller(address).poll("orders", 0) == []
    assert orders.stats().length == 1


def test_group_poll_returns_one_message_of_the_group(orders, address):
    for number, group in enumerate(["x", "y", "x", None]):
        orders.put(str(number), ordering_key=group)
    reader = Reader(address)
    assert [each.body for each in reader.poll("orders", "y")] == ["1"]
    assert reader.poll("orders", "y") == []
    assert [each.body for each in reader.poll("orders", "main")] == ["3"]
    assert [each.body for each in reader.poll("orders", "")] == ["0"]
    assert [each.body for each in reader.poll("orders", "0")] == ["2"]


def test_second_group_is_counted_and_logged_once_per_connection(orders, broker, caplog):
    caplog.set_level(logging.INFO, "embedq.net")
    listener = broker.listen(URL, transport=MMQP)
    orders.put("mine", ordering_key="x")
    orders.put("not mine", ordering_key="y")
    polls = encode_request(GroupPoll("orders", "x", "y\n")) * 2
    answer = round_trip(listener.address, polls)
    assert (answer.count(b"MMQP|0.1|M|"), answer.count(b"mine")) == (2, 1)
    assert listener.stats.counts["ignored second_group"] == 2
    (record,) = (each for each in caplog.records if each.name == "embedq.net")
    assert "'y\\n'" in record.getMessage()
    for second in ("x", "0", "", None):  # the same, or 0
        round_trip(listener.address, encode_request(GroupPoll("orders", "x", second)))
    assert listener.stats.counts["ignored second_group"] == 2
    round_trip(listener.address, encode_request(GroupPoll("orders", "", "y")))
    assert listener.stats.counts["ignored second_group"] == 3
    assert len(caplog.records) == 2, "it is another connection"


def test_group_poll_skips_other_groups(orders, address):
    orders.put_many(["other"] * 700)
    orders.put("mine", ordering_key="x")
    assert [each.body for each in Reader(address).poll("orders", "x")] == ["mine"]
    with orders.get(timeout=60) as first:
        assert first.attempt == 1, "skipping a message must not count an attempt"


def test_non_utf8_bodies_stay_in_the_queue(orders, broker):
    listener = broker.listen(URL, transport=MMQP)
    orders.put_many([b"\xff", b"a", b"\xfe\xff", b"b"])
    assert [each.body for each in Poller(listener.address).poll("orders", 9)] == ["a", "b"]
    wait_until(lambda: orders.stats().length == 2)
    assert {each.body for each in orders.get_many(9)} == {b"\xff", b"\xfe\xff"}


def test_response_respects_answer_bytes_but_has_at_least_one_record(orders, broker):
    limits = NetLimits(message_bytes=1_000)
    listener = broker.listen(URL, transport=MMQP, limits=limits, answer_bytes=2_048)
    orders.put_many(["a" * 900] * 5 + ["b" * 5_000, "c"])
    sizes = []
    while got := Poller(listener.address).poll("orders", 255):
        sizes.append([len(each.body) for each in got])
    assert sizes == [[900], [900], [900], [900], [900], [5_000], [1]]


def test_unsent_message_is_released_without_an_attempt(orders, address):
    orders.put("x" * 8_000_000)
    with socket.create_connection(address, 30) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        sock.sendall(encode_request(Poll("orders", 1)))
        assert sock.recv(1) == b"M"
    with orders.get(timeout=30) as delivery:
        assert delivery.attempt == 1


@pytest.mark.parametrize(
    "request_", [Send("nö", b"x"), Poll("nö", 1), Poll("nö", 0), GroupPoll("nö", "g")]
)
def test_queue_not_found_echoes_the_name(address, request_):
    assert (
        round_trip(address, encode_request(request_)) == "MMQP|0.1|R|QUEUE_NOT_FOUND|nö|0".encode()
    )


def test_requests_after_a_failed_poll_are_not_run(orders, address):
    data = encode_request(Poll("nosuch", 1)) + encode_request(Send("orders", b"late"))
    assert round_trip(address, data) == b"MMQP|0.1|R|QUEUE_NOT_FOUND|nosuch|0"
    assert orders.stats().length == 0


def test_only_sends_batched_with_a_failed_one_may_be_stored(orders, address):
    data = encode_request(Send("nosuch", b"refused")) + encode_request(Send("orders", b"with it"))
    data += encode_request(Poll("orders", 9)) + encode_request(Send("orders", b"late"))
    assert round_trip(address, data) == b"MMQP|0.1|R|QUEUE_NOT_FOUND|nosuch|0"
    assert [each.body for each in orders.peek(9)] in ([], [b"with it"])


def test_create_option_creates_the_queue(broker):
    address = broker.listen(URL, transport=MMQP, create=True).address
    assert Mack(address).send("new", "text") == ""
    assert broker.queue("new").get(timeout=60).body == "text"


def test_full_queue_returns_an_error(broker):
    queue = broker.queue("full", max_length=1, when_full="reject")
    address = broker.listen(URL, transport=MMQP).address
    assert Mack(address).send("full", "a") == ""
    assert Mack(address).send("full", "b").startswith("MMQP|0.1|R|QUEUE_FULL|")
    assert queue.stats().length == 1


def test_oversized_message_is_rejected(orders, broker):
    address = broker.listen(URL, transport=MMQP, limits=NetLimits(message_bytes=100)).address
    assert Mack(address).send("orders", "x" * 100) == ""
    refused = Mack(address).send("orders", "x" * 101)
    assert refused.startswith("MMQP|0.1|R|TOO_LARGE|")
    assert orders.stats().length == 1


@pytest.mark.parametrize(
    ("data", "answer"),
    [
        (b"XXXX|\0.\1|P|", b""),
        (b"MMQP|\0.\1|X|", b"MMQP|0.1|R|UNKNOWN_COMMAND|"),
        (b"MMQP|\0.\2|M|", b"MMQP|0.1|R|BAD_VERSION|"),
        (b"MMQP?\0.\1?M?", b"MMQP|0.1|R|BAD_REQUEST|"),
    ],
)
def test_invalid_request_gets_an_error_line(address, data, answer):
    found = round_trip(address, data)
    assert found.startswith(answer)
    assert bool(found) is bool(answer)


def test_health_check_returns_pong(address):
    answer = round_trip(address, encode_request(Ping()))
    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert answer.endswith(b"\r\n\r\npong")


class Bob:
    """Accepts bob, who may use only one queue."""

    def identify(self, credentials):
        if (credentials.name, credentials.secret) == ("bob", b"pw"):
            return Identity("bob", queues=frozenset({"orders"}))
        return None


def test_failed_login_does_not_reveal_which_queues_exist(orders, broker):
    address = broker.listen(URL, transport=MMQP, auth=Bob()).address
    for client in (Mack(address), Mack(address, "bob", "wrong"), Mack(address, "eve", "pw")):
        assert client.send("orders", "x") == "MMQP|0.1|R|AUTH_FAILED||0"
        assert client.send("nosuch", "x") == "MMQP|0.1|R|AUTH_FAILED||0"
    assert Mack(address, "bob", "pw").send("nosuch", "x") == "MMQP|0.1|R|AUTH_FAILED||0"
    assert Mack(address, "bob", "pw").send("orders", "x") == ""
    with pytest.raises(Refused, match="AUTH_FAILED"):
        Poller(address).poll("orders", 1)
    assert [each.body for each in Poller(address, "bob", "pw").poll("orders", 1)] == ["x"]


def test_every_request_is_authenticated(orders, broker):
    address = broker.listen(URL, transport=MMQP, auth=Bob()).address
    data = encode_request(Send("orders", b"a", None, "bob", "pw"))
    data += encode_request(Send("orders", b"b", None, "eve", "pw"))
    assert round_trip(address, data) == b"MMQP|0.1|R|AUTH_FAILED||0"
    assert orders.stats().length == 1


def test_queue_config_file_is_read(broker, tmp_path):
    file = tmp_path / "queue_config.json"
    entries = [
        {"name": "a", "pending_mode": "Read"},
        {"name": "qué", "pending_mode": "Push", "x": 1},
    ]
    file.write_text(json.dumps(entries))
    address = broker.listen(f"{URL}?config={file}", transport=MMQP).address
    assert Mack(address).send("qué", "x") == ""
    assert Poller(address).poll("a", 1) == []
    with pytest.raises(Refused, match="QUEUE_NOT_FOUND"):
        Poller(address).poll("b", 1)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "malformed|truncated|data"),
        ("{}", "expected a list"),
        ("[1]", "entry 1"),
        ('[{"name": "a"}]', "'pending_mode'"),
        ('[{"pending_mode": "Read"}]', "'name'"),
        ('[{"name": "a", "pending_mode": "read"}]', "'read'"),
        pytest.param("[" * 100_000, "queue_config", id="deep"),
    ],
)
def test_invalid_queue_config_is_rejected(broker, tmp_path, text, reason):
    file = tmp_path / "queue_config.json"
    file.write_text(text)
    with pytest.raises(InvalidOption, match=reason):
        broker.listen(URL, transport=MMQP, config=str(file))


def test_missing_queue_config_is_rejected(broker, tmp_path):
    with pytest.raises(InvalidOption, match=r"none\.json"):
        broker.listen(URL, transport=MMQP, config=str(tmp_path / "none.json"))


def test_shutdown_during_a_request_sends_an_error(orders, broker):
    listener = broker.listen(URL, transport=MMQP, limits=NetLimits(linger_s=0.05))
    with socket.create_connection(listener.address, 30) as sock:
        sock.sendall(Mack(listener.address).request("orders", "hello")[:-3])
        wait_until(lambda: listener.stats.bytes_in)
        listener.close()
        assert sock.recv(100) == b"MMQP|0.1|R|SHUTTING_DOWN||0"
    assert orders.stats().length == 0


@pytest.mark.parametrize("how", ["closes", "shuts its side"])
def test_client_that_leaves_without_a_request_is_closed(broker, how):
    listener = broker.listen(URL, transport=MMQP)
    with socket.create_connection(listener.address, 30) as sock:
        wait_until(lambda: listener.stats.connections == 1)
        if how == "closes":
            sock.close()
        else:
            sock.shutdown(socket.SHUT_WR)
            assert sock.recv(1) == b""
        wait_until(lambda: listener.stats.connections == 0)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_configured_queues_exist_when_listen_returns(broker, tmp_path, encoding):
    names = {f"q{number}" for number in range(30)}
    file = tmp_path / "queue_config.json"
    file.write_text(json.dumps([{"name": n, "pending_mode": "Read"} for n in names]), encoding)
    broker.listen(URL, config=str(file))
    assert set(broker.backend.admin.queues()) == names


@pytest.mark.parametrize(
    ("group", "ending", "stored"),
    [(None, b"|\0", ("", "text")), (None, b"\0", ("text", None)), ("g", b"|\0", ("text", "g"))],
)
def test_bar_after_a_lone_body_makes_it_the_group(orders, address, group, ending, stored):
    request = encode_request(Send("orders", b"text", group), ending=ending)
    assert round_trip(address, request) == b""
    with orders.get(timeout=60) as delivery:
        assert (delivery.body, delivery.ordering_key) == stored
