"""Dead letters are delivered one at a time, in order, and again unless they are removed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

import pytest

from embedq.broker.dead_letters import DeadLetterFilter
from embedq.broker.engine import Engine
from embedq.errors import EmbedqError, StoreBusy
from embedq.net.dead_letters import (
    DeadLetterDispatcher,
    DeadLetterRequest,
    HeldDeadLetter,
    dead_letter_dispatcher,
)
from embedq.net.network import Network
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

T = TypeVar("T")


@pytest.fixture
def network(engine: Engine) -> Iterator[Network]:
    network = Network(engine)
    yield network
    network.stop()


class Client:
    """Requests dead letters from outside the listener thread."""

    def __init__(self, network: Network, letters: DeadLetterDispatcher) -> None:
        self.network = network
        self.letters = letters
        self.got: list[HeldDeadLetter] = []
        self.received = threading.Event()
        self.pending: DeadLetterRequest | None = None

    def _on_loop(self, call: Callable[[], T]) -> T:
        async def run() -> T:
            return call()

        return self.network.run(run(), TIMEOUT_S)

    def request(self) -> None:
        self.received.clear()
        self.pending = self._on_loop(lambda: self.letters.request(self._taken))

    def _taken(self, letter: HeldDeadLetter) -> None:
        self.got.append(letter)
        self.received.set()

    def get(self) -> bytes:
        self.request()
        return self.wait()

    def wait(self) -> bytes:
        assert self.received.wait(TIMEOUT_S)
        return self.got[-1].body

    def cancel(self) -> None:
        assert self.pending is not None
        self._on_loop(self.pending.cancel)

    def remove(self) -> EmbedqError | None:
        done = threading.Event()
        found: list[EmbedqError | None] = []

        def removed(error: EmbedqError | None) -> None:
            found.append(error)
            done.set()

        self._on_loop(lambda: self.got[-1].remove(removed))
        assert done.wait(TIMEOUT_S)
        return found[0]

    def release(self) -> None:
        self._on_loop(self.got[-1].release)


@pytest.fixture
def client(network: Network) -> Callable[[], Client]:
    letters = dead_letter_dispatcher(network, "q")
    return lambda: Client(network, letters)


def add_dead_letters(engine: Engine, *bodies: bytes, group: str = "default") -> None:
    queue = engine.queue("q")
    handle = engine.group(queue, group, "beginning")
    for body in bodies:
        engine.put(queue, body)
        (lease,) = engine.claim(handle, 1)
        engine.reject(lease, "no")


def bodies(engine: Engine) -> list[bytes]:
    return [row.body for row in engine.store.dead(engine.queue("q").id, 0, 99)]


def test_each_letter_goes_to_one_client_oldest_first(engine, client):
    add_dead_letters(engine, b"1", b"2", b"3")
    one, two = client(), client()
    assert [one.get(), two.get(), one.get()] == [b"1", b"2", b"3"]


def test_letter_stays_stored_until_it_is_removed(engine, client):
    add_dead_letters(engine, b"1", b"2")
    one = client()
    assert one.get() == b"1"
    assert bodies(engine) == [b"1", b"2"]
    assert one.remove() is None
    assert bodies(engine) == [b"2"]


def test_released_letter_queues_behind_existing_letters(engine, clock, client):
    add_dead_letters(engine, b"1", b"2")
    one = client()
    assert one.get() == b"1"
    clock.advance(1)
    one.release()
    clock.advance(1)
    add_dead_letters(engine, b"3")
    assert [one.get() for _ in range(3)] == [b"2", b"1", b"3"]


def test_released_letters_are_redelivered_in_release_order(engine, client):
    add_dead_letters(engine, b"1", b"2", b"3")
    a, b, c = client(), client(), client()
    assert [x.get() for x in (a, b, c)] == [b"1", b"2", b"3"]
    for each in (c, a, b):
        each.release()
    assert [a.get() for _ in range(3)] == [b"3", b"1", b"2"]


def test_second_release_or_removal_is_ignored(engine, client):
    add_dead_letters(engine, b"1")
    one = client()
    assert one.get() == b"1"
    letter = one.got[-1]
    one.release()
    one.release()
    one.network.post(letter.remove)
    two = client()
    assert two.get() == b"1"
    one.request()
    assert not one.received.wait(0.05)
    assert bodies(engine) == [b"1"]
    one.cancel()


def test_waiting_requests_are_served_in_order(engine, client):
    one, two = client(), client()
    one.request()
    two.request()
    add_dead_letters(engine, b"1", b"2")
    assert (one.wait(), two.wait()) == (b"1", b"2")


def test_cancelled_request_receives_nothing(engine, client):
    one, two = client(), client()
    one.request()
    two.request()
    one.cancel()
    add_dead_letters(engine, b"1")
    assert two.wait() == b"1"
    assert not one.got


def test_event_subscription_ends_with_the_last_request(engine, client):
    one = client()
    one.request()
    wait_until(lambda: set(engine.events._listeners) > {"queue_deleted"})
    one.cancel()
    assert set(engine.events._listeners) == {"queue_deleted"}


def test_letters_removed_elsewhere_are_skipped(engine, client):
    add_dead_letters(engine, b"1", b"2", b"3")
    one = client()
    assert one.get() == b"1"
    one.release()
    first, second, _ = engine.store.dead(engine.queue("q").id, 0, 9)
    admin = engine.admin
    for row in (first, second):
        admin.purge_dead("q", DeadLetterFilter((engine.ids.encode(row.seq),)))
    assert one.get() == b"3"
    assert one.remove() is None


def test_letters_of_other_groups_are_not_touched(engine, client):
    add_dead_letters(engine, b"theirs", group="audit")
    one = client()
    one.request()
    add_dead_letters(engine, b"mine")
    assert one.wait() == b"mine"
    assert one.remove() is None
    assert b"theirs" in bodies(engine)


def test_letter_added_during_a_query_is_not_missed(engine, network, monkeypatch):
    letters = dead_letter_dispatcher(network, "q")
    find, late = letters._query, [b"late"]

    def find_too_early(*args):
        found = find(*args)
        if late:
            add_dead_letters(engine, late.pop())
        return found

    monkeypatch.setattr(letters, "_query", find_too_early)
    assert Client(network, letters).get() == b"late"


def test_letter_is_redelivered_if_its_removal_fails(engine, client, monkeypatch):
    add_dead_letters(engine, b"1")
    one = client()
    assert one.get() == b"1"

    def busy(*_: object) -> int:
        raise StoreBusy("not now")

    with monkeypatch.context() as patched:
        patched.setattr(type(engine.admin), "purge_dead", busy)
        assert isinstance(one.remove(), StoreBusy)
    assert one.get() == b"1"
    assert one.remove() is None


def test_listeners_share_one_dispatcher_per_queue(network):
    assert dead_letter_dispatcher(network, "q") is dead_letter_dispatcher(network, "q")
    assert dead_letter_dispatcher(network, "q") is not dead_letter_dispatcher(network, "other")
