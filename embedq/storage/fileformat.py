"""Parse SQLite records, b-tree pages and WAL frames that may be damaged.

SQLite stops at the first inconsistent page. These parsers validate every value, and skip and count
what they cannot read.

SQLite also ignores the WAL from the first bad checksum on, although later frames may contain
confirmed messages. Each frame stores the checksum that seeds the next one, so those frames can
still be verified.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from mmap import mmap
from typing import Final, NamedTuple

_VARINT_BYTES: Final = 9
_INT_BYTES: Final = (0, 1, 2, 3, 4, 6, 8)
_REAL, _ZERO, _ONE, _BLOB = 7, 8, 9, 12

Value = int | float | str | bytes | None


class Malformed(ValueError):
    """The bytes are not valid in the SQLite file format."""


class BadText(bytes):
    """A text value that is not valid UTF-8."""


def signed(value: int) -> int:
    """Interpret a decoded varint as a signed 64-bit integer."""
    return value - (1 << 64) if value >> 63 else value


def varint(data: bytes, at: int) -> tuple[int, int]:
    """Decode a varint and return it with the next offset. Raises Malformed."""
    value = 0
    for index in range(at, min(at + _VARINT_BYTES - 1, len(data))):
        byte = data[index]
        value = value << 7 | byte & 0x7F
        if byte < 0x80:  # noqa: PLR2004 - continuation bit
            return value, index + 1
    last = at + _VARINT_BYTES - 1
    if last >= len(data):
        raise Malformed
    return value << 8 | data[last], last + 1


def record(payload: bytes, *, whole: bool = True) -> list[Value]:
    """Decode a record. Raises Malformed.

    If `whole` is false, return the values that are present; the last may be truncated.
    """
    size, at = varint(payload, 0)
    if not at <= size <= len(payload):
        raise Malformed
    types: list[int] = []
    while at < size:
        code = payload[at]
        if code < 0x80:  # noqa: PLR2004 - fast path for one-byte types
            at += 1
        else:
            code, at = varint(payload, at)
        types.append(code)
    if at != size:
        raise Malformed
    values: list[Value] = []
    for code in types:
        length = _length_of(code)
        if at + length > len(payload):
            if whole:
                raise Malformed
            if code >= _BLOB and at < len(payload):
                values.append(_value(code, payload[at:]))
            break
        values.append(_value(code, payload[at : at + length]))
        at += length
    else:
        if at != len(payload):
            raise Malformed
    return values


def _length_of(code: int) -> int:
    if code >= _BLOB:
        return (code - _BLOB) // 2
    if code < _REAL:
        return _INT_BYTES[code]
    if code > _ONE:
        raise Malformed
    return 8 if code == _REAL else 0


def _value(code: int, data: bytes) -> Value:
    if code >= _BLOB:
        return decode_text(data) if code % 2 else data
    if code == 0:
        return None
    if code < _REAL:
        return int.from_bytes(data, "big", signed=True)
    if code == _REAL:
        return float(struct.unpack(">d", data)[0])
    return code - _ZERO


def decode_text(data: bytes) -> str | BadText:
    """Decode a text value, or mark it as invalid."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return BadText(data)


MAGIC: Final = b"SQLite format 3\0"
PAGE_SIZES: Final = (512, 1024, 2048, 4096, 8192, 16384, 32768, 65536)

INDEX_INTERIOR: Final = 2
TABLE_INTERIOR: Final = 5
INDEX_LEAF: Final = 10
TABLE_LEAF: Final = 13
_INTERIOR: Final = frozenset({INDEX_INTERIOR, TABLE_INTERIOR})
_BTREE: Final = frozenset({INDEX_INTERIOR, TABLE_INTERIOR, INDEX_LEAF, TABLE_LEAF})
_TABLE: Final = frozenset({TABLE_INTERIOR, TABLE_LEAF})

# Page types in the pointer map. Root and free pages have no parent.
_ROOT, _FREE, _CHILD = 1, 2, 5

_FILE_HEADER: Final = 100
_PENDING_BYTE: Final = 0x4000_0000
_CELL_MIN: Final = 4
_NO_CONTENT: Final = 65536  # a stored content offset of 0 means 65536


class Cell(NamedTuple):
    """A b-tree entry. `rowid` is None in an index; `whole` is false if it is truncated."""

    rowid: int | None
    payload: bytes
    whole: bool
    pages: tuple[int, ...]


class Child(NamedTuple):
    """A subtree: its page (0 if unknown) and its key range (low, high]."""

    page: int
    low: int | None
    high: int | None


@dataclass(slots=True)
class Walk:
    """The result of a b-tree traversal: pages in key order, and unreadable subtrees (`holes`)."""

    leaves: list[Child] = field(default_factory=list)
    interior: list[int] = field(default_factory=list)
    holes: list[Child] = field(default_factory=list)

    @property
    def pages(self) -> set[int]:
        """Every page that was reached."""
        return {leaf.page for leaf in self.leaves} | set(self.interior)


class Pages:
    """The pages of a database image, numbered from 1. Pages out of range read as zeros."""

    def __init__(self, data: bytes | mmap, page_size: int) -> None:
        self._data = memoryview(data)
        self.size = page_size
        self.count = -(-len(self._data) // page_size)

    def close(self) -> None:
        """Release the buffer, so that a memory-mapped file can be closed."""
        self._data.release()

    def page(self, number: int) -> bytes:
        """Return the bytes of a page, padded with zeros if the file is truncated."""
        start = (number - 1) * self.size
        if number < 1:
            return bytes(self.size)
        return bytes(self._data[start : start + self.size]).ljust(self.size, b"\0")

    def kind(self, number: int) -> int | None:
        """Return the kind of b-tree page, None for any other page."""
        header = _header_of(self.page(number), number)
        return None if header is None else header.kind

    def cells(self, number: int, data: bytes = b"") -> tuple[list[Cell], int]:
        """Return the readable cells of a page in order, and the number of unreadable ones.

        That number is at least 1 if the page's space accounting is inconsistent, because a damaged
        header can hide cells. Interior table pages yield no cells. `data` supplies a page that is
        not in the image; overflow chains are still followed in the image.
        """
        data = data or self.page(number)
        header = _header_of(data, number)
        if header is None or header.kind == TABLE_INTERIOR:
            return [], 0
        found: list[Cell] = []
        bad = used = 0
        for offset in header.pointers(data):
            try:
                cell, end = self._cell(data, offset, header.kind, number)
            except Malformed:
                bad += 1
                continue
            found.append(cell)
            used += max(end - offset, _CELL_MIN)
        return found, bad or int(used != header.allocated(data))

    def _cell(self, data: bytes, offset: int, kind: int, number: int) -> tuple[Cell, int]:
        """Return the cell at an offset, and the offset at which it ends on this page."""
        at = offset + 4 if kind == INDEX_INTERIOR else offset
        length, at = varint(data, at)
        rowid = None
        if kind == TABLE_LEAF:
            value, at = varint(data, at)
            rowid = signed(value)
        local = _local_bytes(length, self.size, table=kind == TABLE_LEAF)
        end = at + local
        if not 0 < length <= self.count * self.size or end > len(data):
            raise Malformed
        cell = Cell(rowid, data[at:end], whole=local == length, pages=(number,))
        if cell.whole:
            return cell, end
        if end + 4 > len(data):
            raise Malformed
        return self._chain(cell, length, int.from_bytes(data[end : end + 4], "big")), end + 4

    def _chain(self, cell: Cell, length: int, following: int) -> Cell:
        """Append the readable part of a cell's overflow chain to its payload."""
        parts, pages = [cell.payload], list(cell.pages)
        missing = length - len(cell.payload)
        seen: set[int] = set()
        while missing > 0 and 1 < following <= self.count and following not in seen:
            seen.add(following)
            pages.append(following)
            data = self.page(following)
            parts.append(data[4 : 4 + missing])
            missing -= len(parts[-1])
            following = int.from_bytes(data[:4], "big")
        return Cell(cell.rowid, b"".join(parts), whole=missing <= 0, pages=tuple(pages))

    # ------------------------------------------------------------------------- trees

    def walk(self, root: int) -> Walk:
        """Traverse a b-tree in key order, skipping unreadable pages."""
        found = Walk()
        seen: set[int] = set()
        family = _TABLE if self.kind(root) in _TABLE else _BTREE - _TABLE
        stack = [Child(root, None, None)]
        while stack:
            child = stack.pop()
            header = None
            if 0 < child.page <= self.count and child.page not in seen:
                header = _header_of(self.page(child.page), child.page)
            if header is None or header.kind not in family:
                found.holes.append(child)
                continue
            seen.add(child.page)
            if header.kind in _INTERIOR:
                found.interior.append(child.page)
                stack.extend(reversed(list(self._children(header, child))))
            else:
                found.leaves.append(child)
        return found

    def _children(self, header: _Header, parent: Child) -> Iterator[Child]:
        data = self.page(parent.page)
        low = parent.low
        lost = False
        for offset in header.pointers(data):
            found = header.child_at(data, offset, low, parent.high)
            if found is None:
                lost = True
                continue
            page, key = found
            if lost:
                # A subtree between the last valid key and this one is unreadable.
                yield Child(0, low, key)
                lost = False
            yield Child(page, low, key)
            low = key
        if lost:
            yield Child(0, low, parent.high)
        yield Child(header.right, low, parent.high)

    # ------------------------------------------------------------------- free pages

    def free(self) -> tuple[set[int], bool]:
        """Return the pages on the freelist, and whether the freelist is intact."""
        header = self.page(1)
        trunk, left = struct.unpack_from(">II", header, 32)
        if not header.startswith(MAGIC):
            return set(), False
        found: set[int] = set()
        while 1 < trunk <= self.count and trunk not in found and left > 0:
            data = self.page(trunk)
            following, count = struct.unpack_from(">II", data)
            if count > self.size // 4 - 2:
                break
            leaves = struct.unpack_from(f">{count}I", data, 8)
            if not all(1 < page <= self.count for page in leaves):
                break
            found.add(trunk)
            found.update(leaves)
            left -= 1 + count
            trunk = following
        return found, not trunk and not left

    def is_map(self, number: int) -> bool:
        """Return whether this page number is a pointer map page in an auto-vacuum file."""
        return number > 1 and self._map_of(number) == number

    def _map_of(self, number: int) -> int:
        group = self.size // 5 + 1
        page = (number - 2) // group * group + 2
        if page == _PENDING_BYTE // self.size + 1:
            page += 1  # skip the lock-byte page
        return page

    def mapped_free(self) -> tuple[set[int], set[int]]:
        """Return the pages that the pointer map marks as free, and all pages that it covers.

        A map page with any invalid entry is ignored.
        """
        free: set[int] = set()
        known: set[int] = set()
        number = 2
        while number <= self.count:
            data, group = self.page(number), self.size // 5
            covered = range(number + 1, min(number + group, self.count) + 1)
            entries = [struct.unpack_from(">BI", data, 5 * index) for index in range(len(covered))]
            lock_page = _PENDING_BYTE // self.size + 1
            possible = (self._is_valid_entry(*entry) for entry in entries)
            if all(
                fits or page == lock_page for page, fits in zip(covered, possible, strict=True)
            ):
                known.update(covered)
                free.update(
                    page for page, (kind, _) in zip(covered, entries, strict=True) if kind == _FREE
                )
            number = self._map_of(number + group + 1)
        return free, known

    def _is_valid_entry(self, kind: int, parent: int) -> bool:
        if kind in {_ROOT, _FREE}:
            return parent == 0
        # In a truncated file, a parent can be beyond the end. The header has the original size.
        return _FREE < kind <= _CHILD and (
            0 < parent <= self.count or 0 < parent <= int.from_bytes(self.page(1)[28:32], "big")
        )


class _Header(NamedTuple):
    """The header of a b-tree page."""

    kind: int
    start: int
    cells: int
    right: int

    def pointers(self, data: bytes) -> Iterator[int]:
        """Yield the cell offsets, replacing invalid ones with the page size."""
        for index in range(self.cells):
            offset = int.from_bytes(
                data[self.start + 2 * index : self.start + 2 * index + 2], "big"
            )
            first = self.start + 2 * self.cells
            yield offset if first <= offset < len(data) else len(data)

    def child_at(
        self, data: bytes, offset: int, low: int | None, high: int | None
    ) -> tuple[int, int | None] | None:
        """Return the page and highest key of the subtree at an offset, or None if invalid."""
        if offset + 4 > len(data):
            return None
        page = int.from_bytes(data[offset : offset + 4], "big")
        if self.kind == INDEX_INTERIOR:
            return page, None
        try:
            key = signed(varint(data, offset + 4)[0])
        except Malformed:
            return None
        if (low is not None and key <= low) or (high is not None and key > high):
            return None
        return page, key

    def allocated(self, data: bytes) -> int:
        """Return the bytes occupied by cells, or -1 if the freeblock list is invalid."""
        at = _FILE_HEADER if self.start - (12 if self.kind in _INTERIOR else 8) else 0
        block, _, content, fragments = struct.unpack_from(">HHHB", data, at + 1)
        left: int = len(data) - (content or _NO_CONTENT) - fragments
        minimum = 0
        while block:
            if block <= minimum or block + 4 > len(data):
                return -1
            minimum = block
            block, size = struct.unpack_from(">HH", data, block)
            left -= size
        return left


def _header_of(data: bytes, number: int) -> _Header | None:
    at = _FILE_HEADER if number == 1 else 0
    kind = data[at]
    if kind not in _BTREE:
        return None
    count = int.from_bytes(data[at + 3 : at + 5], "big")
    start = at + (12 if kind in _INTERIOR else 8)
    right = int.from_bytes(data[at + 8 : at + 12], "big") if kind in _INTERIOR else 0
    # A cell takes at least 4 bytes and a pointer 2.
    if start + 6 * count > len(data):
        return None
    return _Header(kind, start, count, right)


def _local_bytes(length: int, usable: int, *, table: bool) -> int:
    """Return how many payload bytes are stored in the cell rather than on overflow pages."""
    max_local = usable - 35 if table else (usable - 12) * 64 // 255 - 23
    if length <= max_local:
        return length
    minimum = (usable - 12) * 32 // 255 - 23
    local = minimum + (length - minimum) % (usable - 4)
    return local if local <= max_local else minimum


HEADER_BYTES: Final = 32
FRAME_BYTES: Final = 24
_WAL_MAGIC: Final = 0x377F0682  # the lowest bit selects big-endian checksums
_WAL_VERSION: Final = 3007000
_WORD: Final = 0xFFFF_FFFF
_SAMPLE: Final = 100

Checksum = tuple[int, int]


class Frame(NamedTuple):
    """One WAL frame.

    Attributes:
        commit: The database size in pages if the frame ends a transaction, otherwise 0.
        data: The offset of the page content in the WAL.
        good: The checksum matches, or cannot be verified because the previous header is damaged.
        current: The frame was written after the last WAL reset.
    """

    page: int
    commit: int
    data: int
    good: bool
    current: bool


@dataclass(slots=True)
class WalFile:
    """A parsed WAL. Only undamaged frames up to the last commit are applied."""

    page_size: int
    valid_header: bool
    frames: list[Frame] = field(default_factory=list)

    @property
    def committed(self) -> int:
        """The number of frames up to and including the last valid commit frame."""
        ends = (n for n in range(len(self.frames), 0, -1) if self._ends(self.frames[n - 1]))
        return next(ends, 0)

    @staticmethod
    def _ends(frame: Frame) -> bool:
        return frame.good and frame.commit > 0

    @property
    def pages(self) -> dict[int, int]:
        """The offset of the latest committed version of each page."""
        return {f.page: f.data for f in self.frames[: self.committed] if f.good}

    @property
    def database_pages(self) -> int:
        """The size of the database in pages after the last commit; 0 without one."""
        return self.frames[self.committed - 1].commit if self.committed else 0

    @property
    def damaged(self) -> int:
        """The number of damaged frames, including a torn write at the end."""
        end = self.committed
        return sum(
            not frame.good and (frame.current or n < end) for n, frame in enumerate(self.frames)
        )

    @property
    def usable_frames(self) -> int:
        """The number of frames that SQLite itself would use."""
        if not self.valid_header:
            return 0
        bad = next((n for n, frame in enumerate(self.frames) if not frame.good), len(self.frames))
        return next((n for n in range(bad, 0, -1) if self.frames[n - 1].commit), 0)

    @property
    def strays(self) -> list[int]:
        """The offsets of damaged or torn frames that no valid frame supersedes.

        Their content may be older or newer than the database, and only partly readable.
        """
        last = {frame.page: n for n, frame in enumerate(self.frames) if frame.good}
        end = self.committed
        tail = self.frames[end:]
        broken_end = any(frame.current and not frame.good for frame in tail)
        chosen = [
            frame.data
            for n, frame in enumerate(self.frames[:end])
            if not frame.good and last.get(frame.page, -1) < n
        ]
        if broken_end:
            chosen += [frame.data for frame in tail if frame.current]
        return chosen


def read_wal(data: bytes | memoryview, page_size: int = 0) -> WalFile | None:
    """Parse a WAL, falling back on `page_size` if its header is damaged.

    Return None if there are no frames or the page size is unknown.
    """
    log = memoryview(data)
    if len(log) < HEADER_BYTES + FRAME_BYTES:
        return None
    magic, version, size = struct.unpack_from(">III", log)
    stored: Checksum = struct.unpack_from(">II", log, 24)
    order = "big" if magic & 1 else "little"
    valid_header = magic | 1 == _WAL_MAGIC | 1 and version == _WAL_VERSION
    valid_header = valid_header and checksum(log[:24], (0, 0), order) == stored
    if not valid_header:
        size = page_size
        order = _order_of(log, size)
    if not size:
        return None
    found = WalFile(size, valid_header)
    starts = range(HEADER_BYTES, len(log) - FRAME_BYTES - size + 1, FRAME_BYTES + size)
    salts = bytes(log[16:24]) if valid_header else _salts_of(log, starts)
    before = _ChecksumSeeds({stored}, certain=valid_header)
    for start in starts:
        frame, before = _frame(
            log[start : start + FRAME_BYTES + size], start, salts, before, order
        )
        found.frames.append(frame)
    _trim(found)
    return found


class _ChecksumSeeds(NamedTuple):
    """Candidate seeds for a frame's checksum. If `certain`, one of them is correct."""

    seeds: set[Checksum]
    certain: bool


def _frame(
    data: memoryview, start: int, salts: bytes, before: _ChecksumSeeds, order: str
) -> tuple[Frame, _ChecksumSeeds]:
    page, commit = struct.unpack_from(">II", data)
    stored: Checksum = struct.unpack_from(">II", data, 16)
    if data[8:16] != salts:
        # The frame predates the last WAL reset, or its header (with the checksum) is damaged.
        frame = Frame(page, commit, start + FRAME_BYTES, good=False, current=False)
        return frame, _ChecksumSeeds({stored}, certain=False)
    content = data[FRAME_BYTES:]
    computed = {checksum(content, checksum(data[:8], seed, order), order) for seed in before.seeds}
    # After a damaged header the checksum cannot be verified, so matching salts are accepted.
    good = page > 0 and (stored in computed or not before.certain)
    frame = Frame(page, commit, start + FRAME_BYTES, good=good, current=True)
    # In a bad frame either the content or the stored checksum is wrong: try both as seeds.
    return frame, _ChecksumSeeds({stored} if good else {stored, *computed}, certain=True)


def _salts_of(log: memoryview, starts: Sequence[int]) -> bytes:
    """Infer the current salts from the first frames when the WAL header is damaged."""
    found = [bytes(log[start + 8 : start + 16]) for start in starts[:_SAMPLE]]
    header = bytes(log[16:24])
    if header in found:
        return header
    return next((salts for salts in found if any(salts) and found.count(salts) > 1), found[0])


def _trim(log: WalFile) -> None:
    """Drop trailing frames that predate the last WAL reset."""
    while log.frames and not log.frames[-1].current:
        log.frames.pop()


def _order_of(log: memoryview, size: int) -> str:
    """Infer the checksum byte order from the second frame."""
    second = HEADER_BYTES + FRAME_BYTES + size
    if size and len(log) >= second + FRAME_BYTES + size:
        seed: Checksum = struct.unpack_from(">II", log, HEADER_BYTES + 16)
        stored: Checksum = struct.unpack_from(">II", log, second + 16)
        data = log[second + FRAME_BYTES : second + FRAME_BYTES + size]
        for order in ("little", "big"):
            if checksum(data, checksum(log[second : second + 8], seed, order), order) == stored:
                return order
    return sys.byteorder


def checksum(data: bytes | memoryview, seed: Checksum, order: str) -> Checksum:
    """Compute the WAL checksum of `data`, starting from `seed`."""
    words = _words(data, order)
    first, second = seed
    for left, right in zip(words[::2], words[1::2], strict=True):
        first = (first + left + second) & _WORD
        second = (second + right + first) & _WORD
    return first, second


def _words(data: bytes | memoryview, order: str) -> array[int]:
    words = array("I")
    words.frombytes(data)
    if order != sys.byteorder:
        words.byteswap()
    return words
