"""A link that carries IPC messages in PostgreSQL notifications. This module performs no I/O.

Every role can listen on a channel and notify it. The channel names are therefore derived from the
secret in the schema, and each packet is encrypted and authenticated with that secret.

The channels and packets must not change, or the host could not refuse a client of another release.
"""

from __future__ import annotations

import binascii
import hashlib
import struct
from collections import deque
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from embedq.ipc.cipher import VERSION, AesSiv
from embedq.ipc.protocol import ProtocolError
from embedq.storage.postgres.notifications import PAYLOAD_BYTES

#: Seconds between the checks whether the other side's session still exists.
CHECK_S: Final = 1.0
#: A connection is given up if the server has not answered a check after this many further ones.
MAX_LATE_CHECKS: Final = 5
#: The host closes a link on which it has received nothing during this many checks. It cannot tell
#: a frozen client from one whose handler holds the GIL.
MAX_SILENT_CHECKS: Final = 60
#: The bytes that may be sent before they are acknowledged. They fit into a socket's buffer, so a
#: process that does not read never blocks its server session, which would delay the removal of old
#: notifications in the whole server.
WINDOW: Final = 40 << 10
#: What each packet counts towards the window in addition to its data.
_PACKET_COST: Final = 256
_HEADER: Final = struct.Struct("!BQQQQ")
_TAG_BYTES: Final = 16
_DATA_BYTES: Final = PAYLOAD_BYTES // 4 * 3 - _HEADER.size - _TAG_BYTES
#: The client id of the host's own channel.
HOST: Final = 0


class Kind(IntEnum):
    """The kinds of packets."""

    #: A client asks for a link.
    OPEN = 0
    #: The host's response. Its `position` is the key of the host's lock.
    ACCEPT = 1
    #: A part of a message, and its last part.
    PART = 2
    END = 3
    ACK = 4
    #: The host has closed the link, or does not know it.
    CLOSE = 5


class Packet(NamedTuple):
    """The content of one notification.

    Attributes:
        client: The key of the lock that the client's session holds.
        nonce: Chosen by the host for each link, so that a recorded link cannot be replayed.
        position: How much the sender had sent before this packet.
        received: How much the sender has received.
    """

    kind: int
    client: int
    nonce: int = 0
    position: int = 0
    received: int = 0
    data: bytes = b""


class Channel:
    """The channel of the host or of one client, and the encryption of its packets."""

    def __init__(self, secret: bytes, schema: str, epoch: int, client: int = HOST) -> None:
        context = f"route {schema} {epoch} {client}".encode()
        self.name = f"embedq_{hashlib.shake_256(secret + context).hexdigest(16)}"
        self._cipher = AesSiv(secret, context)

    def encrypt(self, packet: Packet) -> bytes:
        """Return the payload of a notification."""
        sealed = self._cipher.encrypt(_HEADER.pack(*packet[:-1]) + packet.data)
        return VERSION + binascii.b2a_base64(sealed, newline=False)

    def decrypt(self, payload: bytes) -> Packet | None:
        """Return the packet in a payload, or None if it must be ignored."""
        if not payload.startswith(VERSION):
            return None
        try:
            sealed = binascii.a2b_base64(payload.removeprefix(VERSION))
        except binascii.Error:
            return None
        if (plain := self._cipher.decrypt(sealed)) is None:
            return None
        return Packet._make((*_HEADER.unpack_from(plain), plain[_HEADER.size :]))


class Link:
    """One side of a link: splits and joins messages, and limits the unacknowledged data."""

    def __init__(self, client: int, nonce: int = 0, max_bytes: float = float("inf")) -> None:
        self.client = client
        self.nonce = nonce
        self._max_bytes = max_bytes
        self._unsent: deque[memoryview] = deque()
        self._unsent_bytes = 0
        self._sent = self._confirmed = 0
        self._received = self._acknowledged = 0
        self._parts = bytearray()

    @property
    def can_send(self) -> bool:
        """Whether another message would be sent soon."""
        return self._unsent_bytes < WINDOW

    def send(self, message: bytes) -> None:
        """Queue a message for `packets`."""
        self._unsent.append(memoryview(message))
        self._unsent_bytes += len(message)

    def packet(self, kind: Kind, data: bytes = b"") -> Packet:
        """Return a packet that also acknowledges everything received."""
        self._acknowledged = self._received
        return Packet(kind, self.client, self.nonce, self._sent, self._received, data)

    def owns(self, packet: Packet) -> bool:
        """Return whether a packet of the same client belongs to this link."""
        return packet.nonce == self.nonce

    @property
    def has_packets(self) -> bool:
        """Whether `packets` would yield any."""
        return self._may_send or self._must_acknowledge

    @property
    def _may_send(self) -> bool:
        return bool(self._unsent) and self._sent - self._confirmed < WINDOW

    @property
    def _must_acknowledge(self) -> bool:
        return self._received - self._acknowledged >= WINDOW // 2

    def packets(self) -> Iterator[Packet]:
        """Yield the packets that can be sent now."""
        while self._may_send:
            message = self._unsent.popleft()
            data, rest = message[:_DATA_BYTES].tobytes(), message[_DATA_BYTES:]
            if rest:
                self._unsent.appendleft(rest)
            packet = self.packet(Kind.PART if rest else Kind.END, data)
            self._unsent_bytes -= len(data)
            self._sent += len(data) + _PACKET_COST
            yield packet
        if self._must_acknowledge:
            yield self.packet(Kind.ACK)

    def receive(self, packet: Packet) -> bytes | None:
        """Process a packet of this link, and return the message that it completes, if any.

        Raises ProtocolError if a packet is missing or the message is too large.
        """
        if packet.position > self._received:
            raise ProtocolError("a notification from PostgreSQL is missing")
        self._confirmed = max(self._confirmed, packet.received)
        if packet.kind == Kind.ACK or packet.position < self._received:
            return None
        self._received += len(packet.data) + _PACKET_COST
        self._parts += packet.data
        if len(self._parts) > self._max_bytes:
            raise ProtocolError(f"expected a message of at most {self._max_bytes:,} bytes")
        if packet.kind == Kind.PART:
            return None
        message, self._parts = bytes(self._parts), bytearray()
        return message
