"""A put whose failure the client cannot learn of is retried until the listener stops."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import closing
from itertools import product

import pytest

from embedq import Broker
from embedq.errors import QueueFull, StoreBusy, StoreFull
from embedq.ipc import protocol
from embedq.ipc.host.requests import RequestHandler
from embedq.net import NetLimits, access
from embedq.net.puts import PutBatcher
from embedq.net.queues import QueueResolver
from tests.conformance.transport_suite import TIMEOUT_S, has_no_host, pending_puts, reset
from tests.net.consuming import consume
from tests.platforms import needs_reset
from tests.polling import wait_until
from tests.postgres_tools import outage
from tests.transports.phpmq.dialect import PhpmqDialect
from tests.transports.sspq.dialect import SspqDialect
from tests.transports.tmq.dialect import TmqWithoutIds

BODIES = [b"%d" % number for number in range(9)]


FULL_QUEUES = pytest.mark.parametrize(
    ("dialect", "when_full"),
    list(product([PhpmqDialect, SspqDialect, TmqWithoutIds], ["block", "reject"])),
    indirect=["dialect"],
)


@pytest.fixture(params=[PhpmqDialect, SspqDialect])
def dialect(request, monkeypatch):
    for module in ("puts", "access"):
        monkeypatch.setattr(f"embedq.net.{module}.RETRY_DELAYS_S", (0.001, 0.002))
    return request.param()


def send_and_reset(dialect, listener):
    caller = dialect.connect(listener)
    for body in BODIES:
        caller.put(body)
    wait_until(lambda: pending_puts(listener) == len(BODIES))
    reset(caller)
    wait_until(lambda: not listener.stats.connections)


@needs_reset
@FULL_QUEUES
def test_puts_wait_for_capacity_after_a_reset(broker, dialect, when_full):
    queue = broker.queue(dialect.queue, bytes, max_length=1, when_full=when_full)
    queue.put(b"first")
    send_and_reset(dialect, broker.listen(dialect.url))
    assert consume(queue, 1 + len(BODIES)) == [b"first", *BODIES]


@pytest.mark.parametrize("dialect", [TmqWithoutIds], indirect=True)
def test_tmq_push_without_an_id_waits_although_one_with_an_id_follows(broker, dialect):
    queue = broker.queue(dialect.queue, bytes, max_length=1, when_full="reject")
    queue.put(b"first")
    listener = broker.listen(dialect.url)
    with closing(dialect.connect(listener)) as caller:
        caller.put(b"without")
        caller.push("q", 1, b"with")
        wait_until(lambda: pending_puts(listener) == 2)
        refusals = listener.stats.counts.get("put_failed " + QueueFull.code, 0)
        wait_until(lambda: listener.stats.counts.get("put_failed " + QueueFull.code, 0) > refusals)
        assert consume(queue, 3) == [b"first", b"without", b"with"]


@needs_reset
@pytest.mark.parametrize("dialect", [PhpmqDialect, SspqDialect, TmqWithoutIds], indirect=True)
def test_puts_are_retried_while_the_disk_is_full(broker, dialect, monkeypatch):
    queue = broker.queue(dialect.queue, bytes)
    queue.stats()
    commit, has_space = PutBatcher._commit, threading.Event()

    async def refuse(*args):
        return await commit(*args) if has_space.is_set() else StoreFull("planted")

    monkeypatch.setattr(PutBatcher, "_commit", refuse)
    send_and_reset(dialect, broker.listen(dialect.url))
    has_space.set()
    assert consume(queue, len(BODIES)) == BODIES


@needs_reset
def test_lookup_of_the_queue_is_retried(broker, dialect, monkeypatch):
    look_up, is_up = QueueResolver._look_up, threading.Event()

    def refuse(*args):
        if not is_up.is_set():
            raise StoreBusy("planted")
        return look_up(*args)

    monkeypatch.setattr(QueueResolver, "_look_up", refuse)
    send_and_reset(dialect, broker.listen(dialect.url))
    is_up.set()
    assert consume(broker.queue("q", bytes), len(BODIES)) == BODIES


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["ack", "consume"])
def test_phpmq_publish_survives_an_operation_that_fails_in_an_outage(
    broker, monkeypatch, operation
):
    queue, calls = broker.queue("q", bytes), []
    old = queue.put(b"old")
    target = (access, "_settle_unheld") if operation == "ack" else (QueueResolver, "_look_up")
    original = getattr(*target)

    def fail_twice(*args):
        if operation == "consume" and args[1][1] is None:  # the publish looks up no group
            return original(*args)
        calls.append(args)
        if len(calls) <= 2:
            raise StoreBusy("planted")
        return original(*args)

    monkeypatch.setattr(*target, fail_twice)
    monkeypatch.setattr("embedq_transports.phpmq.session._RETRY_S", 0)
    with closing(PhpmqDialect().connect(broker.listen(PhpmqDialect.url))) as caller:
        if operation == "ack":
            caller.ack(b"q", old.id.encode())
        else:
            caller.ask()
        wait_until(lambda: calls)
        caller.put(b"new")
        if operation == "consume":
            assert caller.get() == b"old"
            caller.settle()
        wait_until(lambda: [each.body for each in queue.peek(2)] == [b"new"])


class UnpausableLoop(asyncio.SelectorEventLoop):
    """Like uvloop, it keeps accepting connections after `remove_reader`."""

    def remove_reader(self, fd):
        return False


@needs_reset
@pytest.mark.slow
@pytest.mark.parametrize("default_loop", [asyncio.SelectorEventLoop, UnpausableLoop])
def test_sender_beyond_the_connection_limit_waits_until_puts_are_stored(
    broker, dialect, caplog, default_loop, monkeypatch
):
    monkeypatch.setattr("asyncio.events.new_event_loop", default_loop)
    queue = broker.queue("q", bytes, max_length=1)
    queue.put(b"first")
    listener = broker.listen(dialect.url, limits=NetLimits(connections=1))
    send_and_reset(dialect, listener)
    bodies = [b"%d" % number for number in range(20)]
    for body in bodies:
        with closing(dialect.connect(listener)) as caller:
            caller.put(body)
        wait_until(lambda: f"listener {listener.url} accepts no connections" in caplog.text)
    assert listener.stats.accepted == 2
    expected = [b"first", *BODIES, *bodies]
    assert sorted(consume(queue, len(expected))) == sorted(expected)
    assert listener.stats.refused == {}
    wait_until(lambda: not listener.inner._site._retrying)


@pytest.mark.slow
def test_listener_that_accepts_no_connections_can_be_closed(broker, dialect, caplog):
    broker.queue("q", bytes, max_length=1).put(b"first")
    listener = broker.listen(dialect.url, limits=NetLimits(connections=1))
    address = listener.address
    with closing(dialect.connect(listener)) as caller:
        caller.put(b"second")
        wait_until(lambda: pending_puts(listener))
        socket.create_connection(address).close()
        wait_until(lambda: "raise the limit `connections`" in caplog.text)
        listener.close(0)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)


@needs_reset
@FULL_QUEUES
def test_drop_at_shutdown_is_logged(broker, dialect, caplog, when_full):
    broker.queue(dialect.queue, bytes, max_length=1, when_full=when_full).put(b"first")
    listener = broker.listen(dialect.url)
    send_and_reset(dialect, listener)
    with closing(dialect.connect(listener)) as caller:
        caller.put(b"last")
        wait_until(lambda: pending_puts(listener))
        listener.close(0)
    (record,) = [each for each in caplog.records if each.name == "embedq.net"]
    assert (record.levelname, record.args) == ("WARNING", (listener.url, 10))
    wait_until(lambda: listener.stats.counts.get("put_failed gone") == 10)


def test_waiting_puts_keep_few_descriptors_open(broker, dialect, monkeypatch):
    monkeypatch.setattr("embedq.net.server._MAX_HALF_CLOSED", 2)
    queue = broker.queue("q", bytes, max_length=1)
    queue.put(b"first")
    listener = broker.listen(dialect.url)
    for body in BODIES:
        with closing(dialect.connect(listener)) as caller:
            caller.put(body)
    wait_until(lambda: listener.stats.accepted == len(BODIES) and listener.stats.connections <= 2)
    assert sorted(consume(queue, 1 + len(BODIES))) == [*BODIES, b"first"]


def test_put_committed_just_before_an_outage_is_not_repeated(postgres, postgres_url, monkeypatch):
    monkeypatch.setattr("embedq.node.client._POSTGRES_HOST_TIMEOUT_S", 0.2)
    respond, committed = RequestHandler.respond, threading.Event()

    def lose_first_receipt(handler, session, response, *size):
        if isinstance(response, protocol.PutRowsResult) and not committed.is_set():
            committed.set()
        else:
            respond(handler, session, response, *size)

    monkeypatch.setattr(RequestHandler, "respond", lose_first_receipt)
    with Broker(postgres_url) as broker:
        listener = broker.listen(PhpmqDialect.url)
        with closing(PhpmqDialect().connect(listener)) as caller:
            caller.put(b"once")
            assert committed.wait(TIMEOUT_S)
            with outage(postgres):
                wait_until(lambda: has_no_host(broker))
                caller.publish(b"new", b"once")
                wait_until(lambda: pending_puts(listener) == 2)
                assert has_no_host(broker)
        wait_until(lambda: not listener.stats.connections and not has_no_host(broker))
        assert [broker.queue(name).stats().stored for name in ("q", "new")] == [1, 1]
