"""The effect of the documented option values that no other module tests, without a JVM."""

from types import SimpleNamespace

import pytest

from embedq import Broker, MessagesGone, QueueFull
from embedq.broker.host import open_engine
from tests.spark import direct

pytestmark = [pytest.mark.spark, pytest.mark.broker(file=True)]


@pytest.mark.parametrize("mode", ["atomic", "direct"])
def test_put_timeout_limits_the_wait_for_space(broker, monkeypatch, mode):
    def write(timeout):
        writer = direct.writer_of(queue.spark_options(mode=mode, putTimeout=timeout))
        writer.commit([writer.write(direct.bodies(b"new"))])

    queue = broker.queue("out", max_length=1, when_full="block")
    queue.put(b"old")
    make_space = SimpleNamespace(sleep=lambda _: queue.purge())
    monkeypatch.setattr("embedq.spark.datasource.writer.time", make_space)
    with pytest.raises(QueueFull):
        write("0")
    write("5m")
    assert [each.body for each in queue.peek(9)] == [b"new"]


def test_max_hold_releases_unread_messages(api, path, clock):
    with Broker(path, clock=clock) as broker:
        orders = broker.queue("orders")
        query = direct.Query(**orders.spark_options(group="lake", maxHold="1m"))
        orders.put(b"read")
        assert query.run() == [[1]]
        orders.put(b"unread")
    clock.advance(3600)
    with open_engine(path, clock=clock, maintenance=False) as engine:
        engine.maintenance.run_once()
    with Broker(path, clock=clock), pytest.raises(MessagesGone, match="released"):
        query.run()


def test_committed_starts_after_the_offset_of_the_group(api, broker):
    orders = broker.queue("orders", retain="1d")
    options = orders.spark_options(group="lake", startingOffsets="committed")
    query = direct.Query(**options)
    for body in (b"1", b"2"):
        orders.put(body)
        query.run()
    assert direct.read(options | {"endingOffsets": "latest"}) == [{"seq": 2}]
