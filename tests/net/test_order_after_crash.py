"""Puts into a bounded queue keep their order while the host recounts its messages."""

import asyncio
import itertools
import time
from contextlib import ExitStack, closing

import pytest

from embedq import Broker
from tests.net.client import Client
from tests.net.lines import LINES

BODIES = [b"%d" % number for number in range(20)]


@pytest.fixture
def host(broker, monkeypatch):
    """A host with inexact counts, as after a crash. Its first recount is the slowest."""
    maintenance = broker.backend.maintenance
    recount = maintenance.recount
    calls = itertools.count()

    def slow_recount():
        if next(calls) == 0:
            time.sleep(0.05)
        recount()

    monkeypatch.setattr(maintenance, "recount", slow_recount)
    monkeypatch.setattr(maintenance, "recount_when_due", lambda: None)
    broker.backend.counts_exact = False
    return broker


@pytest.fixture(params=["host", "client"])
def producer(request, host, path):
    with ExitStack() as stack:
        yield host if request.param == "host" else stack.enter_context(Broker(path, role="client"))


@pytest.mark.parametrize(
    ("when_full", "max_length"), [("drop_oldest", 4), ("reject", 100), ("block", 100)]
)
def test_pipelined_puts_of_a_connection_keep_their_order(producer, when_full, max_length):
    queue = producer.queue("bounded", bytes, max_length=max_length, when_full=when_full)
    with closing(Client(producer.listen("lines://127.0.0.1:0", transport=LINES))) as client:
        client.socket.sendall(b"".join(b"PUT bounded %s\n" % body for body in BODIES))
        assert all(client.line().startswith("STORED") for _ in BODIES)
    assert [each.body for each in queue.peek(100)] == BODIES[-max_length:]


def test_cancelled_put_does_not_block_or_reorder_the_later_ones(host):
    queue = host.queue("bounded", bytes, max_length=100)

    async def put_all():
        puts = [asyncio.create_task(queue.aput(body)) for body in BODIES]
        await asyncio.sleep(0)
        for cancelled in puts[:2]:  # The first one runs the recount, and the second waits for it.
            cancelled.cancel()
        await asyncio.gather(*puts[2:])

    asyncio.run(put_all())
    assert [each.body for each in queue.peek(100)] == BODIES[2:]
