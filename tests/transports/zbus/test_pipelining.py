"""Thousands of zbus commands of every kind in a single write, over WebSocket and HTTP."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq.net import NetLimits
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.websocket_frames import message

pytestmark = pytest.mark.slow

COUNT = 2_000
#: For commands that use a worker thread. 300 nested calls would still exceed the recursion limit.
BLOCKING_COUNT = COUNT if os.environ.get("EMBEDQ_TEST_LONG") else 300

#: Cycles of requests, each with its status. `mq` and `channel` default to q and c.
CYCLES = {
    "ping": [({"cmd": "ping"}, 200)],
    "pub": [({"cmd": "pub"}, 200)],
    "sub": [({"cmd": "sub", "window": 0}, 200)],
    "exclusive sub": [({"cmd": "sub", "channel": "exclusive"}, 409)],
    "settle": [({"cmd": cmd, "offset": 1}, 404) for cmd in ("ack", "nack", "reject")],
    "route": [({"cmd": "route", "target": "missing", "ack": "true"}, 404)],
    "invalid": [({"cmd": "unknown"}, 404), ({"cmd": "take", "window": "x"}, 500)],
}
BLOCKING_CYCLES = {
    "create": [({"cmd": "create"}, 200)],
    "seek": [({"cmd": "create", "offset": offset}, 200) for offset in (0, -1)],
    "remove": [({"cmd": cmd, "mq": "new"}, 200) for cmd in ("create", "remove")],
    "take": [({"cmd": "take"}, 604)],
    "query": [({"cmd": "query"}, 200)],
    "bind": [({"cmd": "bind"}, 200)],
    "call": [({}, 404)],
    "pub and take": [({"cmd": "pub"}, 200), ({"cmd": "take"}, 200)],
}


def pipeline(client, requests):
    """Send the requests in one write, and return the statuses of their responses."""
    requests = [
        {"mq": "q", "channel": "c", "id": str(n), **each} for n, each in enumerate(requests)
    ]
    with ThreadPoolExecutor(1) as pool:
        if isinstance(client, Ws):
            data = b"".join(message(url="/", headers=each, body=[]) for each in requests)
            pool.submit(client.send, data)
            responses = [client.next() for _ in requests]
        else:
            pool.submit(client.send, b"".join(map(http_request, requests)))
            responses = [client.response()._asdict() for _ in requests]
    assert [each["headers"]["id"] for each in responses] == [each["id"] for each in requests]
    return [each["status"] for each in responses]


def http_request(headers):
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"POST / HTTP/1.1\r\n{lines}Content-Length: 2\r\n\r\n[]".encode()


@pytest.fixture(autouse=True)
def channels(ws):
    admin = ws()
    admin.invoke(cmd="create", mq="q", mqType="disk", channel="c")
    admin.invoke(cmd="create", mq="q", channel="exclusive", channelMask=2)
    admin.invoke(cmd="sub", mq="q", channel="exclusive", window=0)


@pytest.mark.parametrize("transport", ["ws", "http"])
@pytest.mark.parametrize("name", CYCLES | BLOCKING_CYCLES)
def test_every_command_gets_its_response_in_order(request, transport, name):
    cycle, count = (
        (CYCLES[name], COUNT) if name in CYCLES else (BLOCKING_CYCLES[name], BLOCKING_COUNT)
    )
    steps = cycle * (count // len(cycle))
    client = request.getfixturevalue(transport)()
    assert pipeline(client, [headers for headers, _ in steps]) == [status for _, status in steps]


def test_takes_at_the_unacked_limit(broker, open_clients):
    broker.queue("q").put_many([1, 2])
    open_clients.append(client := Ws(broker.listen(URL, limits=NetLimits(unacked=1))))
    statuses = pipeline(client, [{"cmd": "take", "acknowledge": True}] * COUNT)
    assert statuses == [200] + [604] * (COUNT - 1)


def test_acks(broker, ws):
    broker.queue("q").put_many(range(BLOCKING_COUNT))
    client = ws()
    taken = client.invoke(cmd="take", mq="q", channel="c", window=COUNT, acknowledge=True)["body"]
    acks = [{"cmd": "ack", "offset": each["headers"]["offset"]} for each in taken]
    assert set(pipeline(client, acks)) == {200}


def test_window_of_a_second_pipelined_sub_takes_effect(broker, ws):
    client = ws()
    assert pipeline(client, [{"cmd": "sub", "window": window} for window in (0, 5)]) == [200, 200]
    channel = client.invoke(cmd="query", mq="q", channel="c")["body"]
    assert channel["subscriptions"][0]["window"] == 5
