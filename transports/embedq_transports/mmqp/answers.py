"""Encoding of MMQP responses: record lists, error lines and the health check reply."""

from collections.abc import Iterable
from itertools import chain
from typing import Final

import msgspec

from embedq_transports.mmqp.protocol import Code, encode_size, encode_string

ID_BYTES: Final = 64
TIME_BYTES: Final = 16
COUNT_BYTES: Final = 4
FIXED_BYTES: Final = ID_BYTES + 2 * TIME_BYTES + COUNT_BYTES

# Responses always use the text form of the version.
RECORDS: Final = b"MMQP|0.1|M|"
ERROR: Final = b"MMQP|0.1|R|"
END: Final = b"\0"
PONG: Final = b"HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=UTF-8\r\n\r\npong"


class Record(msgspec.Struct, frozen=True, gc=False):
    """One message in a poll response. Times are in milliseconds since the epoch.

    The original server sends zeros for the id and the receive count.
    """

    body: bytes
    group: str
    received: int
    available: int
    receive_count: int = 0
    message_id: bytes = bytes(ID_BYTES)


def _pieces(record: Record) -> tuple[bytes, ...]:
    """Return the parts of a size-prefixed record, so that the body is copied only once.

    The id is truncated or zero-padded to 64 bytes, and the receive count saturates.
    """
    head = b"".join(
        (
            record.message_id[:ID_BYTES].ljust(ID_BYTES, b"\0"),
            record.received.to_bytes(TIME_BYTES, "big"),
            record.available.to_bytes(TIME_BYTES, "big"),
            min(record.receive_count, (1 << 8 * COUNT_BYTES) - 1).to_bytes(COUNT_BYTES, "big"),
            encode_string(record.group.encode()),
            encode_size(len(record.body)),
        )
    )
    return (encode_size(len(head) + len(record.body) + len(END)), head, record.body, END)


def encode_records(records: Iterable[Record], *, begins: bool = True, ends: bool = True) -> bytes:
    """Encode a poll response, optionally without its header or terminator."""
    pieces = list(chain.from_iterable(map(_pieces, records)))
    if begins:
        pieces.insert(0, RECORDS)
    if ends:
        pieces.append(END)
    return b"".join(pieces)


def encode_error(code: Code, detail: str = "") -> bytes:
    """Encode an error line. It has no terminator, so the connection must close after it.

    QUEUE_NOT_FOUND echoes the queue name unchanged. In other details, bars and control characters
    become spaces.
    """
    if code is not Code.QUEUE_NOT_FOUND:
        detail = "".join(char if char.isprintable() and char != "|" else " " for char in detail)
    return ERROR + f"{code.value}|{detail}|0".encode("utf-8", "replace")
