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

from embedq.ipc import protocol
from embedq.storage.rows import Row
from embedq.version import __version__
from tests.ipc.conftest import Host
from tests.ipc.peer import DatabasePeer, Peer
from tests.polling import wait_until

MESSAGES = 1_000_000 if os.environ.get("EMBEDQ_TEST_LONG") else 3_000
#: Messages per session. Opening a session needs a commit, so it is comparatively slow.
_AFTER_HELLO = 40
_GOOD_EVERY = 500

#: Replacement values for fields.
ODD: list[object] = [
    *(None, True, False, 0, -1, 1, 2, 255, 1 << 31, 1 << 63, (1 << 64) - 1, -(1 << 63), 1.5),
    *("", "x", "\ud7ff", "a" * 300, b"", b"\xff" * 300, [], {}, [[]], [None] * 20, {"a": 1}),
]


def messages(host: Host, rng: random.Random) -> Iterator[bytes | list[bytes]]:
    """Yield mutated and random messages."""
    row = Row(0, 0, 7, None, None, None, 3, None, b"x", "once", 1 << 50)
    token = protocol.LeaseToken(host.group_id, 1, 1)
    disposition = protocol.WireDisposition(host.group_id, 1, 1)
    valid = [
        protocol.Put(1, host.queue_id + 1, 0, [b"x"]),
        protocol.PutRows(2, host.queue_id + 1, [row]),
        protocol.SettleAndClaim(3, [disposition], host.group_id, 0),
        protocol.Cancel(3),
        protocol.Extend(4, token, 5),
        protocol.AutoRenew(token, on=True),
        protocol.Call(5, "info", msgspec.Raw(msgspec.msgpack.encode(["fuzz"]))),
        protocol.Subscribe(["paused"]),
        protocol.Hello(__version__, bytes(16), "twice", 1),
    ]
    while True:
        data = bytearray(protocol.encode([rng.choice(valid)]))
        how = rng.random()
        if how < 0.4:
            yield msgspec.msgpack.encode(_mutate(msgspec.msgpack.decode(data), rng))
        elif how < 0.6:
            for _ in range(rng.randint(1, 4)):
                data[rng.randrange(len(data))] = rng.randrange(256)
            yield bytes(data)
        elif how < 0.75:
            yield bytes(data[: rng.randrange(len(data))])
        elif how < 0.9:
            yield rng.randbytes(rng.randrange(200))
        else:
            yield [rng.randbytes(rng.randrange(20)) for _ in range(rng.randrange(2, 5))]


def _mutate(value: object, rng: random.Random) -> object:
    """Replace one element of a nested list."""
    if not isinstance(value, list) or not value or rng.random() < 0.2:
        return rng.choice(ODD)
    place = rng.randrange(len(value))
    return [*value[:place], _mutate(value[place], rng), *value[place + 1 :]]


def send(peer: Peer, message: bytes | list[bytes]) -> None:
    """Send a message. Only ZeroMQ has messages of several parts."""
    parts = message if isinstance(message, list) else [message]
    if isinstance(peer, DatabasePeer):
        peer.send_bytes(b"".join(parts))
    else:
        peer.socket.send_multipart(parts)


def fuzz(host: Host, count: int, seed: int) -> None:
    """Send `count` malformed messages, and check that a valid client is unaffected."""
    rng = random.Random(seed)
    good = host.peer()
    good.put(host.queue_id, b"held")
    (held,) = good.settle_and_claim(group=host.group_id, most=1, keep=True).leases
    bodies = []
    bad = host.peer(hello=False)
    stream = messages(host, rng)
    for number in range(count):
        if number % _AFTER_HELLO == 0:
            bad.close()
            bad = host.peer(hello=False, session=secrets.token_bytes(16))
            bad.hello()
        message = next(stream)
        send(bad, message)
        if number % _GOOD_EVERY == 0:
            bodies.append(b"%d" % number)
            good.put(host.queue_id, bodies[-1])
    _drain(bad)
    settled = good.settle_and_claim(
        protocol.WireDisposition(host.group_id, held.message.seq, held.counter)
    )
    assert settled.stale == []
    found = {message.body for message in host.engine.peek(host.queue, count)}
    assert found >= set(bodies)


def _drain(bad: Peer) -> None:
    """Wait until the host has read all input, by completing a new handshake."""
    bad.inbox.clear()
    bad.token = secrets.token_bytes(16)
    bad.send_bytes(b"")
    bad.hello()


def logged_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the errors that the host logged."""
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]


@pytest.fixture
def fuzz_host(unstarted: Host) -> Host:
    unstarted.engine.queue("fuzz")
    unstarted.start()
    return unstarted


@pytest.mark.slow
@pytest.mark.timeout(max(280, MESSAGES // 500))
def test_malformed_input_affects_only_its_sender(
    fuzz_host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    fuzz(fuzz_host, MESSAGES, seed=1)
    assert logged_errors(caplog) == []
    assert fuzz_host.server.stats.refused > MESSAGES / 10


def test_fuzzer_detects_an_unguarded_decoder(
    fuzz_host: Host, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = msgspec.msgpack.Decoder(list[protocol.AnyRequest]).decode
    monkeypatch.setattr(protocol, "decode_requests", decode)
    peer = fuzz_host.peer()
    for message in itertools.islice(messages(fuzz_host, random.Random(1)), 20):
        send(peer, message)
    wait_until(lambda: logged_errors(caplog))
