"""An HTTP publisher learns the id that the broker has given its message."""

from __future__ import annotations

from contextlib import closing

from tests.transports.zbus.clients import Http
from tests.transports.zbus.conftest import URL


def test_response_has_both_ids(queue, http):
    headers = http().query(cmd="pub", mq="q", id="mine").headers
    assert (headers["id"], headers["message-id"]) == ("mine", queue.peek(1)[0].id)


def test_script_of_an_allowed_origin_may_read_the_id(broker, queue):
    origin = "https://shop.example"
    with closing(Http(broker.listen(URL, cors=origin))) as client:
        headers = client.query(cmd="pub", mq="q", Origin=origin).headers
    assert headers["message-id"] == queue.peek(1)[0].id
    assert headers["access-control-expose-headers"] == "message-id"


def test_websocket_response_is_unchanged(queue, ws):
    assert ws().invoke(cmd="pub", mq="q")["headers"].keys() == {"Content-Type", "id"}
