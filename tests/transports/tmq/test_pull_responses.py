"""A Response to a pulled message reaches the producer once, with the producer's id."""

from __future__ import annotations

import pytest

from tests.interop.tmq_client import RESPONSE, Frame, TmqClient
from tests.polling import wait_until
from tests.transports.tmq.commands import sync


@pytest.fixture
def jobs(connect):
    """The producer `c1`, and a pull queue of the content type 300 in the channel `ch-1`."""
    producer = connect("c1")
    producer.create("ch-1", 300, queue_status="pull")
    return producer


@pytest.fixture
def member(connect):
    def member(name: str) -> TmqClient:
        client = connect(name)
        client.join("ch-1")
        return client

    return member


def push_request(producer: TmqClient, id: bytes, body: bytes = b"?") -> None:
    producer.push("ch-1", 300, body, id=id, wants_response=True)
    sync(producer)


def pull(client: TmqClient, id: bytes) -> Frame:
    client.push("ch-1", 300, b"", id=id, wants_response=True)
    return client.answer(id)


def respond(client: TmqClient, id: bytes, body: bytes, target: bytes = b"ch-1") -> None:
    client.send(Frame(RESPONSE, 777, id, client.id, target, body))
    sync(client)


def dropped(listen) -> int:
    return listen().stats.counts.get("dropped response", 0)


def test_bytes_match_the_specification(jobs, member):
    consumer = member("c2")
    jobs.socket.sendall(bytes.fromhex("11900202042c01026d70633163682d31713f"))
    sync(jobs)
    consumer.socket.sendall(bytes.fromhex("11900202042c01006739633263682d31"))
    assert consumer.answer(b"g9").wants_response
    consumer.socket.sendall(bytes.fromhex("1410020204bc02026739633263682d316121"))
    assert jobs.receive().bytes().hex() == "140f020204bc02026d70633263682d316121"


@pytest.mark.parametrize("target", [b"ch-1", b"CH-1", b"c1"])
def test_response_may_target_the_channel_or_the_producer(jobs, member, target):
    consumer = member("c2")
    push_request(jobs, b"mp")
    pull(consumer, b"g1")
    respond(consumer, b"g1", b"!", target)
    assert jobs.receive() == Frame(RESPONSE, 777, b"mp", b"c2", target, b"!", ttl=15)


@pytest.mark.parametrize("target", [b"ch-1", b""])
def test_response_reaches_a_hidden_producer(jobs, member, target):
    consumer = member("c2")
    jobs.update("ch-1", 300, hide_client_names=True)
    push_request(jobs, b"mp")
    assert pull(consumer, b"g1").source == b""
    respond(consumer, b"g1", b"!", target)
    assert jobs.answer(b"mp").body == b"!"


def test_pull_ids_are_scoped_to_the_consumer(jobs, connect, member):
    other, first, second = connect("c9"), member("c2"), member("c3")
    push_request(jobs, b"m1", b"a")
    push_request(other, b"m1", b"b")
    push_request(jobs, b"m2", b"c")
    assert [pull(each, b"g").body for each in (first, second, first)] == [b"a", b"b", b"c"]
    respond(second, b"g", b"to b")
    respond(first, b"g", b"to a")
    respond(first, b"g", b"to c")
    assert other.receive().body == b"to b"
    got = [jobs.receive() for _ in range(2)]
    assert [(each.id, each.body) for each in got] == [(b"m1", b"to a"), (b"m2", b"to c")]


def test_only_the_first_response_goes_to_the_producer(jobs, member, listen):
    consumer = member("c2")
    push_request(jobs, b"mp")
    pull(consumer, b"g1")
    for body in (b"first", b"second"):
        respond(consumer, b"g1", body)
    assert sync(jobs).inbox.popleft().body == b"first"
    assert not jobs.inbox
    assert dropped(listen) == 1


def test_other_client_cannot_respond_with_the_pull_id(jobs, member, listen):
    consumer, other = member("c2"), member("c3")
    push_request(jobs, b"mp")
    pull(consumer, b"g1")
    respond(other, b"g1", b"not mine")
    assert dropped(listen) == 1
    respond(consumer, b"g1", b"mine")
    assert jobs.answer(b"mp").body == b"mine"


def test_response_to_a_message_without_rs_is_dropped(jobs, member, listen):
    consumer = member("c2")
    jobs.push("ch-1", 300, b"x", id=b"mp")
    sync(jobs)
    assert not pull(consumer, b"g1").wants_response
    respond(consumer, b"g1", b"!")
    sync(jobs)
    assert not jobs.inbox
    assert dropped(listen) == 1


def test_next_consumer_responds_after_a_disconnect(jobs, connect, member, listen):
    jobs.update("ch-1", 300, request_acknowledge=True)
    first, second = member("c2"), member("c3")
    push_request(jobs, b"mp")
    pull(first, b"g1")
    first.close()
    wait_until(lambda: listen().stats.connections == 2)
    again = member("c2")
    respond(again, b"g1", b"of another connection")
    wait_until(lambda: pull(second, b"g2").body == b"?")
    respond(second, b"g2", b"!")
    assert jobs.receive().body == b"!"
    assert dropped(listen) == 1


def test_response_reaches_a_reconnected_producer(jobs, connect, member, listen):
    consumer = member("c2")
    for id in (b"m1", b"m2"):
        push_request(jobs, id)
    pull(consumer, b"g1")
    pull(consumer, b"g2")
    jobs.close()
    wait_until(lambda: listen().stats.connections == 1)
    respond(consumer, b"g1", b"to nobody")
    again = connect("c1")
    respond(consumer, b"g2", b"!")
    assert again.receive().id == b"m2"
    assert dropped(listen) == 1


@pytest.mark.parametrize(("after_s", "is_late"), [(29, False), (31, True)])
def test_late_response_is_dropped(jobs, member, clock, listen, after_s, is_late):
    consumer = member("c2")
    push_request(jobs, b"mp")
    pull(consumer, b"g1")
    clock.advance(after_s)
    respond(consumer, b"g1", b"!")
    sync(jobs)
    assert [each.id for each in jobs.inbox] == ([] if is_late else [b"mp"])
    assert dropped(listen) == is_late


def test_direct_response_with_a_pull_id_reaches_its_target(jobs, connect, member):
    other, consumer = connect("c9"), member("c2")
    push_request(jobs, b"mp")
    pull(consumer, b"g1")
    respond(consumer, b"g1", b"for c9", b"c9")
    assert other.receive().id == b"g1"
    respond(consumer, b"g1", b"!")
    assert jobs.answer(b"mp").body == b"!"
