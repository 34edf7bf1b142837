"""The write buffer keeps order, joins small writes and does not copy large ones."""

from __future__ import annotations

from functools import partial
from typing import Any, cast

from embedq.net.stream import WriteBuffer

LARGE = bytes(70_000)


class Transport:
    """Accepts and records every write."""

    def __init__(self) -> None:
        self.pieces: list[Any] = []

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def write(self, data: object) -> None:
        self.pieces.append(data)

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False


def sent(*parts: bytes) -> list[Any]:
    transport, completed = Transport(), list[int]()
    buffer = WriteBuffer(cast("Any", transport))

    def record(number: int, written: bool) -> None:  # noqa: FBT001  # a WriteCallback
        assert written
        completed.append(number)

    for number, part in enumerate(parts):
        buffer.add(part, partial(record, number))
    assert buffer.unsent == buffer.written == sum(map(len, parts))
    buffer.flush()
    assert completed == list(range(len(parts)))
    assert b"".join(transport.pieces) == b"".join(parts)
    return transport.pieces


def test_small_writes_are_joined():
    assert sent(b"a", b"b", b"c") == [b"abc"]


def test_large_write_is_not_copied():
    first, large, last = sent(b"a", b"b", LARGE, b"c", b"d")
    assert (first, last) == (b"ab", b"cd")
    assert large.obj is LARGE


def test_large_writes_keep_their_order():
    other = bytes(80_000)
    pieces = sent(LARGE, b"a", other)
    assert [getattr(each, "obj", each) for each in pieces] == [LARGE, b"a", other]


def test_many_small_writes_are_joined_beyond_the_threshold():
    assert len(sent(*[b"x" * 1_000] * 100)) == 1


def test_empty_write_only_runs_its_callback():
    assert sent(b"a", b"", b"b") == [b"ab"]
    assert sent(b"") == []
