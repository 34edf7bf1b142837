"""The packets of the route through PostgreSQL."""

import base64
import hmac
import random
import struct
from collections import deque

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from embedq.ipc.cipher import VERSION
from embedq.ipc.database_link import WINDOW, Channel, Kind, Link, Packet
from embedq.ipc.protocol import ProtocolError
from embedq.storage.postgres.notifications import PAYLOAD_BYTES

SECRET = bytes(range(32))
CHANNEL = Channel(SECRET, "embedq", 1)
#: What a socket of Linux accepts by default from a peer, although its process does not read.
SOCKET_BUFFER = 64 << 10


@pytest.mark.parametrize("seed", range(8))
def test_messages_arrive_once_and_in_order_despite_delays_and_replays(seed):
    rng = random.Random(seed)
    links, wires, seen = [Link(7), Link(7)], [deque(), deque()], [[], []]
    sizes = [1, 50, 5_947, 5_948, 5_949, WINDOW, 3 * WINDOW]
    sent = [[rng.randbytes(rng.choice(sizes)) for _ in range(8)] for _ in links]
    unsent, received = [deque(each) for each in sent], [[], []]
    for _ in range(5_000):
        if received == sent:
            break
        side, action = rng.randrange(2), rng.random()
        if action < 0.3 and unsent[side] and links[side].can_send:
            links[side].send(unsent[side].popleft())
        elif action < 0.6:
            has_packets, packets = links[side].has_packets, list(links[side].packets())
            assert has_packets == bool(packets)
            wires[side] += map(CHANNEL.encrypt, packets)
            assert max(map(len, wires[side]), default=0) <= PAYLOAD_BYTES
            assert sum(map(len, wires[side])) < SOCKET_BUFFER
        elif action < 0.65 and seen[side]:
            assert links[1 - side].receive(rng.choice(seen[side])) is None
        elif wires[side]:
            seen[side].append(CHANNEL.decrypt(wires[side].popleft()))
            if (message := links[1 - side].receive(seen[side][-1])) is not None:
                received[side].append(message)
    assert received == sent


@pytest.mark.parametrize("later", [Kind.END, Kind.ACK])
def test_missing_packet_is_detected(later):
    sender = Link(7)
    sender.send(b"lost")
    list(sender.packets())
    with pytest.raises(ProtocolError, match="missing"):
        Link(7).receive(sender.packet(later, b"next"))


def test_message_above_the_limit_is_refused_before_its_end():
    sender, receiver = Link(7), Link(7, max_bytes=10_000)
    sender.send(bytes(1 << 20))
    first, second, *_ = sender.packets()
    assert receiver.receive(first) is None
    with pytest.raises(ProtocolError, match="at most 10,000 bytes"):
        receiver.receive(second)


def test_payload_reveals_nothing_and_cannot_be_changed():
    def decrypt(sealed, version=VERSION):
        return CHANNEL.decrypt(version + base64.b64encode(sealed))

    packet = Packet(Kind.END, 7, 8, data=b"card number" * 3)
    sealed = base64.b64decode(CHANNEL.encrypt(packet))
    assert decrypt(sealed) == packet
    assert decrypt(sealed, version=b"") is None
    assert decrypt(sealed, version=b"\x02") is None
    assert b"card" not in sealed
    following = base64.b64decode(CHANNEL.encrypt(packet._replace(position=1)))
    assert sealed[-8:] != following[-8:]
    for at in range(len(sealed)):
        assert decrypt(sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]) is None
        assert decrypt(sealed[:at]) is None
    for each in (b"", b"a", b"not base64!", "é".encode()):
        assert CHANNEL.decrypt(VERSION + each) is None


@pytest.mark.parametrize(
    ("client", "name"),
    [
        (0, "embedq_862eb0fe39d7f79f48b7b9b6fecd36bd"),
        (7, "embedq_147ec04c3e9ec5b2181b6b101afeffff"),
    ],
)
def test_channel_names_are_fixed(client, name):
    """A host must receive the Hello of another release in order to refuse it."""
    assert Channel(SECRET, "embedq", 1, client).name == name


def test_format_is_aes_siv_with_a_key_from_hkdf():
    extracted = hmac.digest(bytes(32), SECRET, "sha256")  # RFC 5869
    first = hmac.digest(extracted, b"\x01route embedq 1 0\x01", "sha256")
    second = hmac.digest(extracted, first + b"\x01route embedq 1 0\x02", "sha256")
    payload = CHANNEL.encrypt(Packet(Kind.END, 7, 8, 9, 10, b"data"))
    plain = AESSIV(first + second).decrypt(base64.b64decode(payload[1:]), [b"\x01"])
    assert (payload[:1], plain) == (b"\x01", struct.pack("!BQQQQ", 3, 7, 8, 9, 10) + b"data")


def test_link_owns_only_the_packets_with_its_nonce():
    link = Link(7, 8)
    assert link.owns(link.packet(Kind.ACK))
    assert not link.owns(Link(7, 9).packet(Kind.ACK))


@pytest.mark.parametrize(
    "other",
    [
        (bytes(32), "embedq", 1),
        (SECRET, "copy", 1),
        (SECRET, "embedq", 2),
        (SECRET, "embedq", 1, 7),
    ],
    ids=["secret", "schema", "epoch", "client"],
)
def test_each_channel_has_its_own_name_and_keys(other):
    assert Channel(*other).name != CHANNEL.name
    assert Channel(*other).decrypt(CHANNEL.encrypt(Packet(Kind.OPEN, 7))) is None
