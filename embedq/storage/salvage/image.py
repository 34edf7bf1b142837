"""Merge a damaged database and its WAL into one file, without modifying either."""

from __future__ import annotations

import shutil
import struct
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final

from embedq.storage.fileformat import MAGIC, PAGE_SIZES, Pages, WalFile, read_wal

_LARGEST: Final = 65536
_SAMPLE: Final = 2_000
_MARGIN: Final = 1.1


@dataclass(slots=True)
class Image:
    """A copy of a database with its WAL applied.

    `sound` is true if the header and the WAL are intact. `strays` holds the pages of damaged WAL
    frames. `application` and `version` are None if the header is unreadable.
    """

    path: Path
    page_size: int
    sound: bool
    application: int | None
    version: int | None
    lost_frames: int = 0
    strays: list[bytes] = field(default_factory=list, repr=False)


def make_image(source: Path, target: Path) -> Image:
    """Copy `source` to the empty file `target` and apply its WAL. Raises OSError."""
    shutil.copyfile(source, target)
    wal_path = source.with_name(f"{source.name}-wal")
    log_bytes = wal_path.read_bytes() if wal_path.exists() else b""
    with target.open("r+b") as file:
        header = file.read(100)
        has_header = header.startswith(MAGIC)
        size = _page_size(header) if has_header else 0
        log = read_wal(log_bytes, size)
        size = size or (log.page_size if log is not None else 0) or guess_page_size(target)
        if log is not None and log.page_size != size:
            log = None
        if log is not None:
            _apply_wal(file, log, log_bytes, size)
            file.seek(0)
            header = file.read(100)
            has_header = header.startswith(MAGIC)
    broken_log = log is not None and (log.usable_frames < log.committed or bool(log.strays))
    return Image(
        target,
        size,
        sound=has_header and not broken_log,
        application=struct.unpack_from(">I", header, 68)[0] if has_header else None,
        version=struct.unpack_from(">I", header, 60)[0] if has_header else None,
        lost_frames=log.damaged if log is not None else 0,
        strays=[log_bytes[at : at + size] for at in log.strays] if log is not None else [],
    )


def _page_size(header: bytes) -> int:
    size: int = struct.unpack_from(">H", header, 16)[0]
    size = _LARGEST if size == 1 else size
    return size if size in PAGE_SIZES else 0


def _apply_wal(file: BinaryIO, log: WalFile, log_bytes: bytes, size: int) -> None:
    for page, at in log.pages.items():
        file.seek((page - 1) * size)
        file.write(log_bytes[at : at + size])
    if log.database_pages:
        file.truncate(log.database_pages * size)


def guess_page_size(path: Path) -> int:
    """Return the page size with the highest share of valid pages, preferring small sizes."""
    best, best_share = 4096, 0.0
    with path.open("rb") as file:
        data = file.read(_SAMPLE * 8192)
    for size in PAGE_SIZES:
        pages = Pages(data, size)
        numbers = range(2, min(pages.count, _SAMPLE) + 1)
        valid = sum(_is_valid_page(pages, number) for number in numbers)
        share = valid / max(len(numbers), 1)
        if share > best_share * _MARGIN:
            best, best_share = size, share
    return best


def _is_valid_page(pages: Pages, number: int) -> bool:
    cells, bad = pages.cells(number)
    return bool(cells) and not bad
