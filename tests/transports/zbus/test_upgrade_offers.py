"""The zbus codec ignores an offer to upgrade to a protocol other than WebSocket."""

import pytest
from hypothesis import given, strategies as st

from embedq_transports.zbus.codec.http import CONTINUE
from embedq_transports.zbus.codec.message import Fault, Received, Upgraded, Write, ZbusLimits
from embedq_transports.zbus.wire import ServerWire
from tests.transports import wire_checks
from tests.transports.zbus.websocket_frames import UPGRADE, message

OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
POST = b"POST / HTTP/1.1\r\n" + OFFER
REMOVE = b"GET / HTTP/1.1\r\ncmd: remove\r\n\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
LIMITS = ZbusLimits(head_bytes=400, headers=12, body_bytes=100)


def summary(event):
    if isinstance(event, Received):
        found = event.message
        return found.method, found.url, found.text("cmd"), found.body, event.last
    if isinstance(event, Fault):
        return int(event.response.split()[1])
    return Upgraded if isinstance(event, Upgraded) else event


@st.composite
def requests(draw):
    """Return a request, the summaries of its events, and whether it closes the connection."""
    parts = st.sampled_from([REMOVE, b"0\r\n\r\n", b"\r\n"]) | st.binary(min_size=1, max_size=40)
    chunks = draw(st.lists(parts, max_size=4))
    body = encoded = b"".join(chunks)
    method = draw(st.sampled_from(["POST", "PUT", "GET"]))
    offer = draw(st.sampled_from([OFFER, OFFER.upper(), OFFER + b"Upgrade: TLS/1.2\r\n", b""]))
    lines = [*offer.splitlines(), b"cmd: pub", b"empty:"]
    if is_chunked := draw(st.booleans()):
        lines.append(b"Transfer-Encoding: chunked")
        encoded = b"".join(b"%x\r\n%b\r\n" % (len(each), each) for each in chunks)
        encoded += b"0\r\n%b\r\n" % draw(st.sampled_from([b"", b"cmd: remove\r\n", OFFER]))
    else:
        lines.append(b"Content-Length: %d" % len(body))
    is_too_large = len(body) > LIMITS.body_bytes
    if is_last := draw(st.sampled_from([False, False, False, True])):
        lines.append(b"Connection: close")
    events = [413 if is_too_large else (method, "/a?b", "pub", body, is_last)]
    if draw(st.booleans()):
        lines.append(b"Expect: 100-continue")
        if is_chunked or not is_too_large:
            events.insert(0, Write(CONTINUE))
    head = [f"{method} /a?b HTTP/1.1".encode(), *draw(st.permutations(lines))]
    return b"\r\n".join([*head, b"", encoded]), events, is_last or is_too_large


@pytest.mark.slow
@given(st.lists(requests(), min_size=1, max_size=4), st.data())
def test_body_is_never_read_as_another_request(pipeline, data):
    stream = b"".join(each[0] for each in pipeline) + UPGRADE + message(body="frame")
    expected = []
    for _, events, closes in pipeline:
        expected += events
        if closes:
            break
    else:
        expected += [Upgraded, (None, None, None, b"frame", False)]
    drawn = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=8)))
    for cuts in ([], drawn, range(len(stream))):
        found = wire_checks.split(lambda: ServerWire(LIMITS), stream, cuts)
        assert [summary(each) for each in found] == expected


def test_large_body_follows_100_continue():
    wire, body = ServerWire(), REMOVE * 5000
    head = POST + b"Expect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(body)
    assert wire.feed(head) == [Write(CONTINUE)]
    assert wire.pending
    assert [each.message.body for each in wire.feed(body)] == [body]
    assert not wire.pending


@pytest.mark.parametrize("rest", [b"\r\n", b"Content-Length: 1\r\n\r\nx"])
@pytest.mark.parametrize("keep_alive", [b"", b"Connection: keep-alive\r\n"])
def test_offer_does_not_keep_an_http_1_0_connection_open(keep_alive, rest):
    events = ServerWire().feed(b"POST / HTTP/1.0\r\n" + OFFER + keep_alive + rest + REMOVE)
    assert [each.last for each in events] == ([False, False] if keep_alive else [True])


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (POST + CHUNKED, 400),
        (POST + b"Content-Length: 1\r\n" + CHUNKED, 400),
        (POST + b"Upgrade: %b\r\n" % (b"x" * 400) + CHUNKED, 431),
        (UPGRADE.removesuffix(b"\r\n") + CHUNKED, 501),
        (b"CONNECT a:1 HTTP/1.1\r\n" + OFFER + b"Content-Length: 31\r\n\r\n", 501),
    ],
    ids=["invalid chunk", "two lengths", "long offer", "WebSocket", "CONNECT"],
)
def test_refused_request_runs_no_command(head, status):
    assert [summary(each) for each in ServerWire(LIMITS).feed(head + REMOVE)] == [status]


def test_message_is_stored_without_the_headers_of_the_offer(queue, http):
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2_Settings": "AAMA"}
    client = http()
    for headers in (offer, {}):
        assert client.query(cmd="pub", mq="q", body=b"21.5", **headers).status == 200
    offered, plain = queue.peek(2)
    assert (offered.body, set(offered.headers)) == (b"21.5", set(plain.headers))
