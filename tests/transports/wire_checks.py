"""Helpers that feed whole, split and mutated input to any decoder with `feed` and `end`."""

import gc
import random
import tracemalloc
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol


class Wire(Protocol):
    def feed(self, data: bytes) -> list[Any]: ...
    def end(self) -> list[Any]: ...


Make = Callable[[], Wire]


@contextmanager
def no_collector() -> Iterator[None]:
    """Disable the garbage collector, so that reference cycles stay alive."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def whole(make: Make, data: bytes) -> list[Any]:
    """Decode `data` as one chunk, followed by EOF."""
    wire = make()
    return [*wire.feed(data), *wire.end()]


def split(make: Make, data: bytes, cuts: Iterable[int]) -> list[Any]:
    """Decode `data` split at the given offsets, followed by EOF."""
    wire = make()
    events: list[Any] = []
    at = 0
    for cut in [*sorted(cuts), len(data)]:
        events += wire.feed(data[at:cut])
        at = cut
    return events + wire.end()


def mutated(seeds: Sequence[bytes], count: int, seed: int) -> Iterator[bytes]:
    """Yield `count` random mutations of `seeds`."""
    rng = random.Random(seed)
    numbers = (0, 1, 2, 4, 8, 9, 0x30, 0x3A, 0x40, 0x4D, 0x7C, 0x7F, 0x80, 0xFC, 0xFD, 0xFE, 0xFF)
    for _ in range(count):
        data = bytearray(rng.choice(seeds))
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(len(data) + 1)
            match rng.randrange(6):
                case 0:
                    data[at : at + 1] = bytes((rng.choice(numbers),))
                case 1:
                    data[at : at + 1] = bytes((rng.randrange(256),))
                case 2:
                    del data[at : at + rng.randint(1, 8)]
                case 3:
                    data[at:at] = rng.randbytes(rng.randint(1, 9))
                case 4:
                    data += rng.choice(seeds)
                case _:
                    data[at : at + 8] = data[at : at + 8][::-1]
        yield bytes(data)


def cuts_of(data: bytes, rng: random.Random) -> list[int]:
    """Return a few random offsets at which to split `data`."""
    return [rng.randrange(len(data) + 1) for _ in range(rng.randint(1, 5))]


def allocation_per_byte(make: Make, data: bytes) -> float:
    """Return the mean memory allocated per `feed` when `data` is fed one byte at a time.

    It grows with the input if the decoder copies its buffer on each call.
    """
    wire, total = make(), 0
    tracemalloc.start()
    try:
        for at in range(len(data)):
            tracemalloc.reset_peak()
            before, _ = tracemalloc.get_traced_memory()
            wire.feed(data[at : at + 1])
            total += tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()
    return total / len(data)
