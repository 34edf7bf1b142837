"""Puts into a bounded queue keep their order while the host recounts its messages."""

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from embedq import Broker, StoreClosed, StoreFailed
from embedq.message import Draft
from tests.jitter import first_call_delayed
from tests.net.client import Client
from tests.net.lines import LINES
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

BODIES = [b"%d" % number for number in range(20)]


@pytest.fixture
def recounts():
    """Has one item for each recount that the host has started."""
    return []


@pytest.fixture
def host(broker, monkeypatch, recounts):
    """A host with inexact counts, as after a crash. Its first recount is the slowest."""
    maintenance = broker.backend.maintenance
    recount = first_call_delayed(maintenance.recount, 0.05)

    def counted_recount():
        recounts.append(None)
        recount()

    monkeypatch.setattr(maintenance, "recount", counted_recount)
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


def test_puts_that_create_a_declared_group_keep_their_order(producer, monkeypatch):
    queue = producer.queue("plain", bytes)
    queue.pause()
    queue.consumer(lambda _: None, group="audit")
    delayed = first_call_delayed(producer.holder.open_for_put, 0.05)
    monkeypatch.setattr(producer.holder, "open_for_put", delayed)

    async def put_all():
        await asyncio.gather(*map(queue.aput, BODIES))

    asyncio.run(put_all())
    assert [each.body for each in queue.peek(100)] == BODIES


def test_cancelled_put_does_not_block_or_reorder_the_later_ones(host, recounts):
    queue = host.queue("bounded", bytes, max_length=100)

    async def put_all():
        puts = [asyncio.create_task(queue.aput(body)) for body in BODIES]
        await asyncio.sleep(0)
        for cancelled in puts[:2]:  # The first one has started the recount.
            cancelled.cancel()
        await asyncio.gather(*puts[2:])

    asyncio.run(put_all())
    assert [each.body for each in queue.peek(100)] == BODIES[2:]
    assert len(recounts) == 1


def test_puts_share_a_recount_that_leaves_the_counts_inexact(host, recounts, monkeypatch):
    queue = host.queue("bounded", bytes, max_length=100)
    monkeypatch.setattr(host.backend.maintenance, "recount", lambda: recounts.append(None))

    async def put_all():
        await asyncio.gather(*map(queue.aput, BODIES))
        assert len(recounts) == 1
        await queue.aput(b"last")
        assert len(recounts) == 2

    asyncio.run(put_all())
    assert [each.body for each in queue.peek(100)] == [*BODIES, b"last"]


def test_error_of_the_recount_fails_each_waiting_put(host, monkeypatch):
    queue = host.queue("bounded", bytes, max_length=100)

    def fail():
        raise StoreFailed("the disk has failed")

    async def put_all():
        return await asyncio.gather(*map(queue.aput, BODIES), return_exceptions=True)

    with monkeypatch.context() as patch:
        patch.setattr(host.backend.maintenance, "recount", fail)
        assert [type(each) for each in asyncio.run(put_all())] == [StoreFailed] * len(BODIES)
    assert queue.peek(100) == []


async def call_while_puts_wait(call, queue, monkeypatch):
    """Await `call` during a recount, and return the results of the puts that wait for it."""
    has_returned = threading.Event()
    monkeypatch.setattr(queue.broker.backend.maintenance, "recount", has_returned.wait)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    puts = [asyncio.create_task(queue.aput(body)) for body in BODIES]
    await asyncio.sleep(0)
    try:
        await asyncio.wait_for(call(), TIMEOUT_S)
    finally:
        has_returned.set()
    return await asyncio.gather(*puts, return_exceptions=True)


def test_stop_during_the_recount_fails_the_waiting_puts(host, monkeypatch):
    queue = host.queue("bounded", bytes, max_length=100)
    results = asyncio.run(call_while_puts_wait(host.astop, queue, monkeypatch))
    assert [type(each) for each in results] == [StoreClosed] * len(BODIES)


def test_waiting_puts_recreate_a_queue_that_is_deleted_during_the_recount(host, monkeypatch):
    queue = host.queue("bounded", bytes, max_length=100)
    asyncio.run(call_while_puts_wait(queue.adelete, queue, monkeypatch))
    assert sorted(each.body for each in queue.peek(100)) == sorted(BODIES)


def test_put_does_not_overtake_those_that_the_recount_has_just_woken(host):
    queue = host.queue("bounded", bytes, max_length=100_000)

    async def put_in_each_iteration():
        puts = []
        while len(puts) < 10_000 and not (puts and puts[0].done()):
            puts.append(asyncio.create_task(queue.aput(b"x")))
            await asyncio.sleep(0)
        return [receipt.seq for receipt in await asyncio.gather(*puts)]

    seqs = asyncio.run(put_in_each_iteration())
    assert seqs == sorted(seqs)


def test_puts_to_several_queues_keep_their_order(host):
    engine = host.backend
    host.queue("first", bytes, max_length=100)
    second = host.queue("second", bytes, max_length=100)

    def put(number):
        names = ["second"] if number % 2 else ["first", "second"]
        return engine.aput_batches([(engine.queues[x], [Draft(BODIES[number])]) for x in names])

    async def put_all():
        await asyncio.gather(*map(put, range(len(BODIES))))

    asyncio.run(put_all())
    assert [each.body for each in second.peek(100)] == BODIES


def test_loop_that_closes_during_the_recount_is_freed(host):
    queue = host.queue("bounded", bytes, max_length=100)
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # asyncio reports the pending tasks.
    puts = [loop.create_task(queue.aput(body)) for body in BODIES]
    loop.call_soon(loop.stop)
    loop.run_forever()
    loop.close()
    closed = weakref.ref(loop)
    del loop, puts
    wait_until(lambda: gc.collect() >= 0 and closed() is None)
