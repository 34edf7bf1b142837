"""The listener options `on_response` and `on_delivery`."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack, closing
from functools import partial

import pytest

from embedq import Broker
from embedq.errors import InvalidOption
from embedq.net import Identity
from embedq_transports.tmq import Reply, callbacks
from tests.interop.tmq_client import DELIVERY, RESPONSE, Frame, TmqClient
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.transports.tmq.commands import sync

URL = "tmq://127.0.0.1:0"


def as_coroutine_function(function):
    async def callback(reply):
        return await asyncio.to_thread(function, reply)

    return callback


def callback_threads():
    return [each for each in threading.enumerate() if each.name == "embedq-tmq"]


@pytest.fixture(params=["def", "async def"])
def wrap(request):
    return as_coroutine_function if request.param == "async def" else lambda function: function


@pytest.fixture
def release():
    """The event that blocked callbacks wait for."""
    event = threading.Event()
    yield event
    event.set()
    wait_until(lambda: not callback_threads())


class Server:
    """A listener with the queue `Ch/1` and a connected producer."""

    def __init__(self, stack, broker, status="push", **options):
        self._stack = stack
        self.queue = broker.queue("Ch/1", bytes)
        self.listener = broker.listen(URL, acknowledge=True, status=status, **options)
        self.producer = self.connect("p")

    def connect(self, name):
        client = self._stack.enter_context(closing(TmqClient(self.listener.address, name)))
        client.accepted()
        return client

    def member(self, name):
        client = self.connect(name)
        assert client.join("ch") == 200
        return client

    def request(self, id=b"m"):
        self.producer.push("ch", 1, b"?", id=id, wants_response=True)
        sync(self.producer)

    def count(self, name):
        return self.listener.stats.counts.get(name, 0)

    def responses(self):
        return [each.body for each in sync(self.producer).inbox if each.kind == RESPONSE]


@pytest.fixture
def serve(broker):
    with ExitStack() as stack:
        yield partial(Server, stack, broker)


def respond(client, body, id=b"m", target=b"ch"):
    client.send(Frame(RESPONSE, 9, id, client.id, target, body))


@pytest.mark.parametrize("target", [b"ch", b"p"])
@pytest.mark.parametrize("status", ["push", "pull"])
def test_producer_receives_only_the_first_accepted_response(serve, wrap, status, target):
    seen = []

    def check(reply):
        seen.append(reply)
        return reply.payload != b"bad"

    server = serve(status, on_response=wrap(check))
    consumer = server.member("c")
    server.request()
    message = consumer.pull("ch", 1) if status == "pull" else consumer.message()
    for body in (b"bad", b"good", b"second"):
        respond(consumer, body, message.id, target)
    wait_until(lambda: server.count("dropped response") == 1)
    assert server.responses() == [b"good"]
    assert (server.producer.answer(b"m").ttl, server.count("on_response rejected")) == (15, 1)
    assert seen[0] == Reply("response", "Ch", 9, b"bad", "", b"m", b"p", b"c")


@pytest.mark.parametrize("target", [b"p", b"ch"])
def test_response_to_an_expired_request_does_not_bypass_the_callback(serve, clock, target):
    server = serve(on_response=lambda reply: False, ack_timeout=0)
    consumer = server.member("c")
    server.request()
    clock.advance(31)
    respond(consumer, b"late", target=target)
    sync(consumer)
    assert (server.responses(), server.count("dropped response")) == ([], 1)


def test_response_that_is_accepted_after_the_deadline_is_dropped(serve, clock):
    server = serve(on_response=lambda reply: clock.advance(31) or True, ack_timeout=0)
    consumer = server.member("c")
    server.request()
    respond(consumer, b"late")
    wait_until(lambda: server.count("dropped response"))
    assert server.responses() == []


def test_client_outside_the_channel_can_respond_to_a_redirected_request(serve):
    server = serve(on_response=lambda reply: reply.payload == b"good", redirect=True)
    server.member("c")
    server.request()
    outsider = server.connect("d")
    for body in (b"bad", b"good"):
        respond(outsider, body, target=b"p")
    assert server.producer.answer(b"m").body == b"good"


def test_replies_to_direct_messages_are_relayed_without_a_callback(serve):
    seen = []
    server = serve(on_response=seen.append, on_delivery=seen.append)
    consumer = server.member("c")
    id = server.producer.send_direct("c", 5, b"?", wants_response=True)
    message = consumer.receive()
    consumer.ack(message)
    consumer.respond(message, 9, b"!")
    server.producer.delivery(id)
    assert (server.producer.answer(id).body, seen) == (b"!", [])


def test_every_delivery_of_a_permitted_client_is_reported(serve, wrap):
    seen = []

    def identify(credentials):
        rights = {"put"} if credentials.name == "p" else {"consume"}
        return Identity(f"user-{credentials.name}", frozenset(rights))

    server = serve(on_delivery=wrap(seen.append), auth=identify)
    consumers = [server.member(name) for name in "abc"]
    server.request()
    server.producer.send(Frame(DELIVERY, 1, b"m", b"p", b"ch"))
    sync(server.producer)
    for count, (consumer, body) in enumerate(zip(consumers, (b"FAILED", b"", b""), strict=True)):
        consumer.ack(consumer.message(), body=body)
        wait_until(lambda count=count: len(seen) > count)
    assert seen == [
        Reply("nack", "Ch", 1, b"FAILED", "user-a", b"m", b"p", b"a"),
        Reply("ack", "Ch", 1, b"", "user-b", b"m", b"p", b"b"),
        Reply("unmatched", "Ch", 1, b"", "user-c", b"m", b"", b"c"),
    ]


def test_delivery_of_a_pulled_message_has_the_id_of_the_producer(serve):
    seen = []
    server = serve("pull", on_delivery=seen.append)
    consumer = server.member("c")
    server.request()
    consumer.send(Frame(DELIVERY, 1, consumer.pull("ch", 1).id, b"c", b"p"))
    assert wait_until(lambda: seen) == [Reply("ack", "Ch", 1, b"", "", b"m", b"p", b"c")]


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError, SystemExit])
def test_exception_is_logged_and_affects_only_its_call(serve, wrap, error, caplog):
    def check(reply):
        if reply.payload != b"good":
            raise error
        return True

    server = serve(on_response=wrap(check), on_delivery=wrap(check))
    consumer = server.member("c")
    server.request()
    consumer.ack(consumer.message())
    respond(consumer, b"bad")
    respond(consumer, b"good")
    assert server.producer.answer(b"m").body == b"good"
    server.producer.delivery(b"m")
    wait_until(lambda: server.count("on_delivery failed") == 1)
    assert server.count("on_response failed") == 1
    assert f"on_response of {server.listener.url} failed" in caplog.text


def test_coroutine_is_cancelled_at_the_time_limit(serve, monkeypatch):
    monkeypatch.setattr(callbacks, "_TIMEOUT_S", 0.01)
    server = serve(on_response=lambda reply: asyncio.Event().wait())
    consumer = server.member("c")
    server.request()
    respond(consumer, b"!")
    wait_until(lambda: server.count("on_response failed"))
    assert server.responses() == []


def test_blocked_callback_delays_no_other_client_and_no_acknowledgement(serve, wrap, release):
    blocked = []

    def check(reply):
        if reply.consumer == b"slow":
            blocked.append(reply)
            release.wait()
        return True

    server = serve(on_response=wrap(check), on_delivery=wrap(check))
    slow, fast = server.member("slow"), server.member("fast")
    server.request()
    slow.ack(slow.message())
    for _ in range(50):
        respond(slow, b"slow")
    wait_until(lambda: len(blocked) == 2)
    respond(fast, b"fast")
    assert server.producer.answer(b"m").body == b"fast"
    server.producer.delivery(b"m")
    assert len(blocked) == 2
    release.set()
    wait_until(lambda: server.count("dropped response") == 50)


def test_threads_and_backlogs_are_bounded(serve, release, monkeypatch, caplog):
    monkeypatch.setattr(callbacks, "_MAX_THREADS", 2)
    monkeypatch.setattr(callbacks, "_BACKLOG_BYTES", 3 * callbacks._CALL_BYTES)
    seen = []
    server = serve(on_delivery=lambda reply: release.wait() and seen.append(reply))
    consumers = [server.member(name) for name in "abcd"]
    for consumer, count in zip(consumers, (5, 2, 5, 5), strict=True):
        for number in range(count):
            consumer.send(Frame(DELIVERY, 1, b"%d" % number, b"", b"ch"))
        sync(consumer)
    assert (len(callback_threads()), server.count("on_delivery skipped")) == (2, 11)
    assert caplog.text.count("calls are skipped") == 1
    release.set()
    wait_until(lambda: not callback_threads())
    calls = [(each.consumer + each.message_id).decode() for each in seen]
    assert sorted(calls, key=lambda call: call[0]) == ["a0", "a1", "a2", "b0", "b1", "c0"]
    consumers[0].send(Frame(DELIVERY, 1, b"next", b"", b"ch"))
    wait_until(lambda: seen[-1].message_id == b"next")


def test_stop_abandons_a_blocked_call_and_keeps_the_messages(
    path, wrap, release, monkeypatch, caplog
):
    monkeypatch.setattr(callbacks, "_STOP_TIMEOUT_S", 0.1)
    seen = []
    with ExitStack() as stack, Broker(path) as broker:
        callback = wrap(lambda reply: seen.append(reply) or release.wait())
        server = Server(stack, broker, on_response=callback)
        consumer = server.member("c")
        server.request()
        consumer.message()
        respond(consumer, b"1")
        respond(consumer, b"2")
        sync(consumer)
        wait_until(lambda: seen)
    assert "2 unfinished call(s) of on_response" in caplog.text
    release.set()
    wait_until(lambda: not callback_threads())
    assert len(seen) == 1
    with Broker(path) as broker, broker.queue("Ch/1", bytes).get(timeout=TIMEOUT_S) as message:
        assert (message.body, message.attempt) == (b"?", 1)


def test_stop_waits_for_a_call_that_uses_the_broker(path, monkeypatch):
    monkeypatch.setattr(callbacks, "_STOP_TIMEOUT_S", TIMEOUT_S)
    receipts, closed = [], threading.Event()

    def record(reply):
        closed.wait(TIMEOUT_S)
        receipts.append(broker.queue("audit", bytes).put(reply.message_id))

    with ExitStack() as stack, Broker(path) as broker:
        broker.on("listener_closed", lambda event: closed.set())
        consumer = Server(stack, broker, on_delivery=record).member("c")
        consumer.send(Frame(DELIVERY, 1, b"m", b"", b"ch"))
        sync(consumer)
    assert len(receipts) == 1


@pytest.mark.parametrize("has_own_loop", [False, True])
def test_async_callback_runs_on_the_loop_of_the_consumers_until_the_listener_ends(
    path, monkeypatch, has_own_loop
):
    monkeypatch.setattr(callbacks, "_STOP_TIMEOUT_S", TIMEOUT_S)
    broker, loops, drained = Broker(path), [], threading.Event()

    async def record(message):
        loops.append(asyncio.get_running_loop())

    async def record_after_the_drain(reply):
        await asyncio.to_thread(drained.wait, TIMEOUT_S)
        await record(reply)

    def send(stack):
        broker.queue("audit", bytes).put(b"")
        wait_until(lambda: loops)
        consumer = Server(stack, broker, on_delivery=record_after_the_drain).member("c")
        for _ in range(2):
            consumer.send(Frame(DELIVERY, 1, b"m", b"", b"ch"))
        sync(consumer)

    async def main(stack):
        async with broker:
            await asyncio.to_thread(send, stack)

    broker.queue("audit", bytes).consumer(record)
    broker.on("drain_finished", lambda event: drained.set())
    with ExitStack() as stack:
        if has_own_loop:
            asyncio.run(main(stack))
        else:
            with broker:
                send(stack)
    assert loops == [loops[0]] * 3
    wait_until(loops[0].is_closed)


def test_callback_may_stop_the_broker(path, monkeypatch):
    monkeypatch.setattr(callbacks, "_STOP_TIMEOUT_S", 0.1)
    stopped = []
    with ExitStack() as stack, Broker(path) as broker:
        server = Server(stack, broker, on_delivery=lambda reply: stopped.append(broker.stop()))
        server.member("c").send(Frame(DELIVERY, 1, b"m", b"", b"ch"))
        wait_until(lambda: stopped)


@pytest.mark.parametrize("sidecar", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_callbacks_use_the_broker_of_a_host_or_client_process(path, sidecar):
    with ExitStack() as stack, Broker(path, sidecar=sidecar) as broker:
        audit = broker.queue("audit", str)

        async def check(reply):
            return await audit.aput(reply.kind)

        server = Server(stack, broker, on_response=check, on_delivery=lambda r: audit.put(r.kind))
        consumer = server.member("c")
        server.request()
        consumer.ack(consumer.message())
        respond(consumer, b"!")
        assert server.producer.answer(b"m").body == b"!"
        assert {audit.get(timeout=TIMEOUT_S).body for _ in range(2)} == {"ack", "response"}


@pytest.mark.parametrize("name", ["on_response", "on_delivery"])
def test_callback_in_a_url_is_refused(broker, name):
    with pytest.raises(InvalidOption, match=f"{name} must be a function") as raised:
        broker.listen(f"{URL}?{name}=app:check")
    assert f"broker.listen(url, {name}=function)" in raised.value.hint
