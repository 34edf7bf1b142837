"""Detect damage in the WAL of a crashed host, before SQLite discards the commits that follow it.

A power loss can tear or reorder the frames of a transaction that has not been synced. A host with
synchronous=FULL syncs each transaction before it writes the next one. If a valid commit frame is
continued by another valid frame, all earlier frames were therefore once complete on the disk.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from embedq.errors import StoreCorrupt
from embedq.storage.disk.files import translate_os_error
from embedq.storage.disk.lockfile import WalStamp

_HEADER: Final = struct.Struct(">I4xI4x8s8s")  # magic, page size, salts, checksum
_FRAME: Final = struct.Struct(">4xI8s8s")  # commit size, salts, checksum
_LITTLE_ENDIAN_MAGIC: Final = 0x377F0682
_PAGE_SIZES: Final = frozenset(1 << bits for bits in range(9, 17))
_CHUNK_BYTES: Final = 1 << 20


def refuse_damaged_wal(file: Path, stamp: WalStamp) -> None:
    """Raise StoreCorrupt if SQLite would discard commits that the host of `stamp` has synced.

    The caller must hold the owner lock.
    """
    wal = Path(f"{file}-wal")
    try:
        with wal.open("rb") as log:
            damaged = _find_damaged_frame(log, stamp)
    except FileNotFoundError:
        return
    except OSError as error:
        raise translate_os_error(file, "read the write-ahead log", error) from error
    if damaged is not None:
        raise StoreCorrupt(
            f"{wal} is damaged in frame {damaged}: opening the database would discard the "
            "confirmed commits that follow it",
            hint="run `embedq salvage SOURCE TARGET` to recover them, or restore a backup; the "
            "database and its log were not changed",
        )


def _find_damaged_frame(log: BinaryIO, stamp: WalStamp) -> int | None:
    """Return the number of the first invalid frame, if it is known to have been synced."""
    header = log.read(_HEADER.size).ljust(_HEADER.size, b"\0")
    magic, page_size, salts, seed = _HEADER.unpack(header)
    if magic & ~1 != _LITTLE_ENDIAN_MAGIC or page_size not in _PAGE_SIZES:
        return None
    if int.from_bytes(salts[:4]) == stamp.first_salt:
        return None  # until its first reset, the WAL can have unsynced frames of an earlier host
    first_invalid, commit_page = None, None
    frames = _frames(log, _FRAME.size + page_size, salts, seed, is_big_endian=bool(magic & 1))
    for number, frame in enumerate(frames, 1):
        if frame is None:
            first_invalid, commit_page = first_invalid or number, None
        elif first_invalid is not None:
            page = frame[_FRAME.size :]
            # SQLite may repeat a commit frame to fill a sector, which is no new transaction.
            if commit_page is not None and page != commit_page:
                return first_invalid
            commit_page = page if _FRAME.unpack_from(frame)[0] else None
    return None


def _frames(
    log: BinaryIO, size: int, salts: bytes, seed: bytes, *, is_big_endian: bool
) -> Iterator[memoryview | None]:
    """Yield each frame, or None if it has other salts or does not continue its predecessor."""
    while len(chunk := log.read(_CHUNK_BYTES // size * size)) >= size:
        data = memoryview(chunk)[: len(chunk) // size * size]
        frames = [data[start : start + size] for start in range(0, len(data), size)]
        headers = [_FRAME.unpack_from(frame) for frame in frames]
        seeds = [seed, *(stored for _, _, stored in headers)]
        seed = seeds.pop()
        if all(own_salts != salts for _, own_salts, _ in headers):
            yield from [None] * len(frames)  # they predate the last reset
            continue
        computed = _checksums(_swap_words(data) if is_big_endian else data, size, seeds)
        for frame, header, checksum in zip(frames, headers, computed, strict=True):
            yield frame if header[1:] == (salts, checksum) else None


def _checksums(data: memoryview, size: int, seeds: list[bytes]) -> list[bytes]:
    """Return the checksums of consecutive frames of little-endian words, as they are stored.

    Each frame has 64 bits of one large integer, so that one addition serves all frames. A loop
    over the words of each frame would delay a failover several times as long.
    """
    mask = int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * len(seeds), "little")
    start = int.from_bytes(_swap_words(b"".join(seeds)), "little")
    first, second = start & mask, start >> 32 & mask
    pairs, stride = array("Q"), size // 8
    pairs.frombytes(data)
    for index in (0, *range(_FRAME.size // 8, stride)):  # without the salts and the checksum
        column = int.from_bytes(pairs[index::stride], "little")
        first = (first + (column & mask) + second) & mask
        second = (second + (column >> 32 & mask) + first) & mask
    packed = _swap_words((first | second << 32).to_bytes(8 * len(seeds), "little"))
    return [bytes(packed[at : at + 8]) for at in range(0, len(packed), 8)]


def _swap_words(data: bytes | memoryview) -> memoryview:
    words = array("I")
    words.frombytes(data)
    words.byteswap()
    return memoryview(words.tobytes())
