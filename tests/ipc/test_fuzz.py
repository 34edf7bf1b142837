"""Malformed input from one client must not affect the host or other clients.

Set EMBEDQ_TEST_LONG=1 to send a million messages.
"""

from __future__ import annotations

import itertools
import logging
import os
import random
import secrets
from collections.abc import Iterator

import msgspec
import pytest
import zmq

from embedq.ipc import protocol
from embedq.storage.rows import Row
from tests.ipc.conftest import Served
from tests.ipc.peer import Peer, eventually

MESSAGES = 1_000_000 if os.environ.get("EMBEDQ_TEST_LONG") else 10_000
#: Messages per session. Opening a session needs a commit, so it is comparatively slow.
_AFTER_HELLO = 40
_GOOD_EVERY = 500

#: Replacement values for fields.
ODD: list[object] = [
    *(None, True, False, 0, -1, 1, 2, 255, 1 << 31, 1 << 63, (1 << 64) - 1, -(1 << 63), 1.5),
    *("", "x", "\ud7ff", "a" * 300, b"", b"\xff" * 300, [], {}, [[]], [None] * 20, {"a": 1}),
]


def messages(served: Served, chance: random.Random) -> Iterator[bytes | list[bytes]]:
    """Yield mutated and random messages."""
    row = Row(0, 0, 7, None, None, None, 3, None, b"x", "once", 1 << 50)
    token = protocol.LeaseToken(served.g, 1, 1)
    ending = protocol.WireDisposition(served.g, 1, 1)
    sound = [
        protocol.Put(1, served.q + 1, 0, [b"x"]),
        protocol.PutRows(2, served.q + 1, [row]),
        protocol.SettleAndClaim(3, [ending], served.g, 0),
        protocol.Cancel(3),
        protocol.Extend(4, token, 5),
        protocol.AutoRenew(token, on=True),
        protocol.Call(5, "info", msgspec.Raw(msgspec.msgpack.encode(["fuzz"]))),
        protocol.Subscribe(["paused"]),
        protocol.Hello(list(protocol.VERSIONS), bytes(16), "twice", 1),
    ]
    while True:
        data = bytearray(protocol.encode([chance.choice(sound)]))
        how = chance.random()
        if how < 0.4:
            yield msgspec.msgpack.encode(_bent(msgspec.msgpack.decode(data), chance))
        elif how < 0.6:
            for _ in range(chance.randint(1, 4)):
                data[chance.randrange(len(data))] = chance.randrange(256)
            yield bytes(data)
        elif how < 0.75:
            yield bytes(data[: chance.randrange(len(data))])
        elif how < 0.9:
            yield chance.randbytes(chance.randrange(200))
        else:
            yield [chance.randbytes(chance.randrange(20)) for _ in range(chance.randrange(2, 5))]


def _bent(value: object, chance: random.Random) -> object:
    """Replace one element of a nested list."""
    if not isinstance(value, list) or not value or chance.random() < 0.2:
        return chance.choice(ODD)
    place = chance.randrange(len(value))
    return [*value[:place], _bent(value[place], chance), *value[place + 1 :]]


def torment(served: Served, count: int, seed: int) -> None:
    """Send `count` malformed messages, and check that a valid client is unaffected."""
    chance = random.Random(seed)
    good = served.peer()
    good.put(served.q, b"held")
    (held,) = good.exchange(group=served.g, most=1, keep=True).leases
    bodies = []
    bad = served.peer(hello=False)
    stream = messages(served, chance)
    for number in range(count):
        if number % _AFTER_HELLO == 0:
            bad.close()
            bad = served.peer(hello=False, session=secrets.token_bytes(16))
            bad.hello()
        message = next(stream)
        bad.socket.send_multipart(message if isinstance(message, list) else [message])
        if number % _GOOD_EVERY == 0:
            bodies.append(b"%d" % number)
            good.put(served.q, bodies[-1])
    _drained(bad)
    settled = good.exchange(protocol.WireDisposition(served.g, held.message.seq, held.counter))
    assert settled.stale == []
    found = {message.body for message in served.desk.peek(served.queue, 100)}
    assert found >= set(bodies)


def _drained(bad: Peer) -> None:
    """Wait until the host has read all input, by completing a new handshake."""
    bad.inbox.clear()
    bad.token = secrets.token_bytes(16)
    bad.socket.setsockopt(zmq.LINGER, 0)
    bad.socket.send(b"")
    bad.hello()


def defects(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the errors that the host logged."""
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]


@pytest.fixture
def serving_all(unstarted: Served) -> Served:
    unstarted.desk.queue("fuzz")
    unstarted.start()
    return unstarted


def test_malformed_input_affects_only_its_sender(
    serving_all: Served, caplog: pytest.LogCaptureFixture
) -> None:
    torment(serving_all, MESSAGES, seed=1)
    assert defects(caplog) == []
    assert serving_all.server.stats.refused > MESSAGES / 10


def test_fuzzer_detects_an_unguarded_decoder(
    serving_all: Served, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = msgspec.msgpack.Decoder(list[protocol.AnyRequest]).decode
    monkeypatch.setattr(protocol, "decode_requests", decode)
    peer = serving_all.peer()
    for message in itertools.islice(messages(serving_all, random.Random(1)), 20):
        peer.socket.send_multipart(message if isinstance(message, list) else [message])
    eventually(lambda: defects(caplog))
