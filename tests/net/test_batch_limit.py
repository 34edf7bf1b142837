"""A listener combines puts only into batches that the broker accepts."""

from contextlib import closing

from embedq import Broker
from embedq.limits import Limits
from tests.net.client import Client
from tests.net.lines import LINES


def test_combined_puts_stay_within_a_lowered_batch_limit(path):
    count = 8
    with Broker(path, limits=Limits(batch_bytes=1_000), durability="normal") as broker:
        broker.queue("q").stats()
        with closing(Client(broker.listen("lines://127.0.0.1:0", transport=LINES))) as client:
            client.socket.sendall(b"PUT q %s\n" % (b"x" * 400) * count)
            assert [client.line().split()[0] for _ in range(count)] == ["STORED"] * count
