"""Minimal clients for the five protocols, so that the listener is the bottleneck."""

import json
from collections.abc import Callable, Iterator
from typing import BinaryIO, NamedTuple

from benchmarks.measure import BODY

QUEUE = b"bench"
WINDOW = 64
TMQ_SERVER, TMQ_CHANNEL, TMQ_ACK, TMQ_LONG = 0x10, 0x11, 0x13, 253
WEBSOCKET_LONG = 126


class Protocol(NamedTuple):
    """How to publish and consume. `consume` reads from a connection and yields bytes to send."""

    url: str
    put: bytes
    consume: Callable[[BinaryIO], Iterator[bytes]]
    handshake: bytes = b""
    queue: str = QUEUE.decode()


def _sspq(kind: int, retries: int = 0, payload: bytes = b"") -> bytes:
    return bytes((0x55, 0x99, kind, retries)) + len(payload).to_bytes(4) + payload


def _consume_sspq(stream: BinaryIO) -> Iterator[bytes]:
    receive, confirm = _sspq(0xEC), _sspq(0xC0)
    yield receive
    while stream.read(len(receive) + len(BODY)):
        yield confirm + receive


def _phpmq(kind: int, *fields: tuple[int, bytes]) -> bytes:
    encoded = (b"P%02d%029d%b" % (number, len(value), value) for number, value in fields)
    return b"H01%03d%02d" % (kind, len(fields)) + b"".join(encoded)


def _consume_phpmq(stream: BinaryIO) -> Iterator[bytes]:
    size = len(_phpmq(3, (1, QUEUE), (2, BODY), (3, bytes(32))))
    yield _phpmq(2, (1, QUEUE), (4, b"%d" % WINDOW))
    while message := stream.read(size):
        yield _phpmq(4, (1, QUEUE), (3, message[-32:]))


def _mmqp_string(text: bytes) -> bytes:
    length = len(text).to_bytes((len(text).bit_length() + 7) // 8)
    return bytes([len(length)]) + length + text


def _mmqp(command: bytes, *fields: bytes) -> bytes:
    return b"|".join((b"MMQP", b"\0.\1", command, b"\0:\0", _mmqp_string(QUEUE), *fields))


def _consume_mmqp(stream: BinaryIO) -> Iterator[bytes]:
    yield _mmqp(b"P", bytes([WINDOW]))
    stream.read()


def _tmq(kind: int, content: int, target: bytes, payload: bytes = b"", id: bytes = b"") -> bytes:
    size = len(payload)
    length = bytes([size]) if size < TMQ_LONG else bytes([TMQ_LONG]) + size.to_bytes(2, "little")
    header = bytes((0x80 | kind, 16, len(id), 0, len(target))) + content.to_bytes(2, "little")
    return header + length + id + target + payload


def _consume_tmq(stream: BinaryIO) -> Iterator[bytes]:
    yield _tmq(TMQ_SERVER, 601, QUEUE)
    stream.read(len(b"TMQ/1.01"))
    while header := stream.read(8):
        size = int.from_bytes(stream.read(2), "little") if header[7] == TMQ_LONG else header[7]
        rest = stream.read(sum(header[2:5]) + size)
        if header[0] & 0x3F == TMQ_CHANNEL:
            yield _tmq(TMQ_ACK, 1, QUEUE, id=rest[: header[2]])


def _zbus(body: str | None = None, url: str | None = None, **headers: object) -> bytes:
    message = {"headers": {"mq": QUEUE.decode(), **headers}, "body": body}
    payload = json.dumps({**message, "url": url} if url else message).encode()
    # Padded, so that every frame has a 16-bit length. A zero mask leaves the payload unchanged.
    payload = payload.ljust(WEBSOCKET_LONG)
    return b"\x81\xfe" + len(payload).to_bytes(2) + bytes(4) + payload


def _consume_zbus(stream: BinaryIO) -> Iterator[bytes]:
    subscribe = _zbus(cmd="sub", channel="default", window=WINDOW, ack=False)
    yield subscribe
    while stream.readline().strip():
        pass
    while header := stream.read(2):
        size = int.from_bytes(stream.read(2)) if header[1] == WEBSOCKET_LONG else header[1]
        if b'"window":"%d"' % (WINDOW // 2) in stream.read(size):
            yield subscribe


PROTOCOLS = {
    "SSPQ": Protocol("sspq://127.0.0.1:0?queue=bench", _sspq(0x5E, 255, BODY), _consume_sspq),
    "PHPMQ": Protocol("phpmq://127.0.0.1:0", _phpmq(1, (1, QUEUE), (2, BODY)), _consume_phpmq),
    "MMQP": Protocol(
        "mmqp://127.0.0.1:0",
        _mmqp(b"M", _mmqp_string(b"main"), _mmqp_string(BODY) + b"\0"),
        _consume_mmqp,
    ),
    "TMQ": Protocol(
        f"tmq://127.0.0.1:0?create=1&status=roundrobin&acknowledge=1&window={4 * WINDOW}",
        _tmq(TMQ_CHANNEL, 1, QUEUE, BODY),
        _consume_tmq,
        handshake=b"TMQ/1.01" + _tmq(TMQ_SERVER, 101, b"", b"CONNECT /\r\nClient-Type: bench\r\n"),
        queue="bench/1",
    ),
    "zbus": Protocol(
        "zbus://127.0.0.1:0",
        _zbus(BODY.decode(), cmd="pub", id="1"),
        _consume_zbus,
        handshake=b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\n"
        b"Connection: Upgrade\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        b"Sec-WebSocket-Version: 13\r\n\r\n",
    ),
}
#: RPC calls. They need a subscriber, whose empty window leaves them in the queue.
ZBUS_CALLS = PROTOCOLS["zbus"]._replace(
    put=_zbus(BODY.decode(), "/bench/function", id="1"),
    handshake=PROTOCOLS["zbus"].handshake + _zbus(cmd="sub", channel="default", window=0),
)
