"""The events of a call history, and message bodies derived from integer tags."""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import ClassVar

import msgspec

#: PIPE_BUF: pipe writes up to this size are atomic.
LINE_BYTES = 4096


class Put(msgspec.Struct, frozen=True, array_like=True):
    """One message of a put. `tag` and `size` determine its body."""

    tag: int
    size: int
    dedup: str | None = None
    key: str | None = None
    max_attempts: int | None = None  # None: the queue's limit; 0: unlimited
    priority: int = 0
    delay_ms: int = 0
    ttl_ms: int = 0  # 0: no expiry


class Delivered(msgspec.Struct, frozen=True, array_like=True):
    """A lease as seen by its consumer, with its token and the digest of its body."""

    seq: int
    attempt: int
    counter: int
    tag: int
    digest: str


class Call(msgspec.Struct, frozen=True, array_like=True, tag="call"):
    """A call is about to start: put, claim, ack, fail, reject, release or cancel."""

    id: int
    name: str
    queue: str
    group: str = ""
    seqs: tuple[int, ...] = ()
    puts: tuple[Put, ...] = ()
    limit: int = 0
    how: str = ""  # the disposition of a settlement by id
    tags: tuple[int, ...] = ()  # those of `seqs`, if their puts may not have returned yet


class Result(msgspec.Struct, frozen=True, array_like=True, tag="ok"):
    """A call returned.

    `seqs` are the stored or cancelled messages. `duplicates` are the indexes of deduplicated puts.
    """

    id: int
    seqs: tuple[int, ...] = ()
    duplicates: tuple[int, ...] = ()
    deliveries: tuple[Delivered, ...] = ()


class Failure(msgspec.Struct, frozen=True, array_like=True, tag="no"):
    """A call raised. `code` is the embedq error code or the name of the exception type."""

    #: After these errors, the call may or may not have taken effect.
    UNCERTAIN: ClassVar = frozenset({"store_failed", "store_corrupt", "KeyboardInterrupt"})

    id: int
    code: str


class Opened(msgspec.Struct, frozen=True, array_like=True, tag="opened"):
    """A host opened the database."""

    epoch: int


class Closed(msgspec.Struct, frozen=True, array_like=True, tag="closed"):
    """The host closed the database and released its leases."""


class Died(msgspec.Struct, frozen=True, array_like=True, tag="died"):
    """The host crashed. Pending calls may or may not have taken effect."""


class Elapsed(msgspec.Struct, frozen=True, array_like=True, tag="elapsed"):
    """Enough time passed for the current leases to expire."""


Event = Call | Result | Failure | Opened | Closed | Died | Elapsed

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Event).decode


def line_of(event: Event) -> bytes:
    """Encode an event as a line that can be written to a pipe atomically."""
    line = _encode(event) + b"\n"
    if len(line) > LINE_BYTES:
        raise ValueError(f"an event of {len(line)} bytes exceeds PIPE_BUF")
    return line


def event_of(line: bytes) -> Event:
    return _decode(line)


@lru_cache(maxsize=20_000)
def body(tag: int, size: int) -> bytes:
    """Return the tag followed by `size` bytes derived from it."""
    seed = hashlib.sha256(b"%d" % tag).digest()
    return b"%d:" % tag + (seed * (size // len(seed) + 1))[:size]


def tag_of(data: bytes) -> int:
    """Return the tag of a body, or -1."""
    head, colon, _ = data[:20].partition(b":")
    return int(head) if colon and head.isdigit() else -1


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
