"""Marks: how far each delivery of a client has come, readable after its death.

Knows: a shared file of 8 bytes for each place, and a lock that tells whether its client lives.
Does not know: leases, what becomes of a delivery, frames.

The client writes the counter of a lease into its place right before the handler starts, and adds
a bit once it has ended. That is a store to shared memory: the page cache keeps it whatever ends
the process, also what no frame could tell any more.
"""

from __future__ import annotations

import errno
import mmap
import os
import struct
import sys
import threading
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from pathlib import Path
from typing import Final

from embedq.storage import locks
from embedq.storage.fork import on_fork

#: Ends the name of a file of marks; before it stands the session in hexadecimal digits.
SUFFIX: Final = ".marks"

#: Places of a file where nothing else is said. A client can hold more deliveries: those without
#: a place count as started.
SLOTS: Final = 4096

#: What is added to a counter when its handler is done with the message, or has failed it; or when
#: no handler runs, as a client of a listener has it.
DONE_BIT: Final = 1 << 63
FAILED_BIT: Final = 1 << 62
LISTENER_BIT: Final = 1 << 61

_TEMP_SUFFIX: Final = ".making"
_PRIVATE: Final = 0o600
_WORD_BYTES: Final = 8
_MAX_SLOTS: Final = 1 << 20


class Progress(IntEnum):
    """How far a delivery has come: its handler runs, or has ended in one of two ways.

    OUTSIDE: a client of a listener has it, whose code cannot end this process.
    """

    STARTED = 0
    FAILED = 1
    DONE = 2
    LISTENER = 3


class _OwnedTables:
    """The files whose lock this process holds: asking the kernel would drop it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.held: dict[str, ProgressTable] = {}

    def forked_in_child(self) -> None:
        self.lock = threading.Lock()
        self.held = {}


_owned = _OwnedTables()


class ProgressTable:
    """The marks of one session, as its client writes them. Made by `create`.

    A file has a head that says in which epoch its counters were given out, then the places.
    """

    def __init__(self, path: Path, fd: int, slots: int) -> None:
        self.path = path
        self.slots = slots
        self._fd = fd
        self._pid = os.getpid()
        self._map = mmap.mmap(fd, _WORD_BYTES * (slots + 1))
        self._words = memoryview(self._map).cast("Q")
        self._swap = sys.byteorder != "little"

    @classmethod
    def create(cls, folder: Path, session: bytes, slots: int = SLOTS) -> ProgressTable:
        """Make the file of a session and hold its lock until `close`, or the process ends.

        Raises OSError when the operating system refuses.
        """
        path = folder / f"{session.hex()}{SUFFIX}"
        # Under another name until it is locked: one that nobody holds is removed by a new host.
        temporary = path.with_suffix(_TEMP_SUFFIX)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        fd = os.open(temporary, flags, _PRIVATE)
        try:
            _lock(fd)
            os.ftruncate(fd, _WORD_BYTES * (slots + 1))
            path.hardlink_to(temporary)
            table = cls(path, fd, slots)
        except BaseException:
            os.close(fd)
            raise
        finally:
            temporary.unlink(missing_ok=True)
        on_fork(_owned)
        with _owned.lock:
            _owned.held[str(path)] = table
        on_fork(table)
        return table

    def start(self, slot: int, counter: int, *, for_listener: bool = False) -> None:
        """Note that the handler of this lease starts now, or that somebody `outside` gets it.

        A place below 0 is none.
        """
        self._write(slot, counter | (LISTENER_BIT if for_listener else 0))

    def end(self, slot: int, counter: int, progress: Progress) -> None:
        """Note that the handler of this lease has ended, and how."""
        self._write(slot, counter | _BITS[progress])

    def _write(self, slot: int, word: int) -> None:
        if 0 <= slot < self.slots:
            self._words[slot + 1] = self._little_endian(word)

    def belongs_to(self, slot: int, counter: int) -> bool:
        """Whether the place is still that of this lease: it may have gone to another one."""
        if not 0 <= slot < self.slots:
            return False
        return self._little_endian(self._words[slot + 1]) & ~_ALL_BITS == counter

    def clear(self, slot: int) -> None:
        """Note that nothing was started in this place."""
        self._write(slot, 0)

    def rewrite(self, epoch: int, started: Iterable[tuple[int, int]] = ()) -> None:
        """Note (mark, word) of what runs, as a new host has named it, and forget everything else.

        A death in between leaves in each of these places what was noted before, or what is now.
        """
        words = {slot + 1: self._little_endian(word) for slot, word in started}
        self._words[0] = 0
        for index in range(1, self.slots + 1):
            word = words.get(index, 0)
            if self._words[index] != word:
                self._words[index] = word
        self._words[0] = self._little_endian(epoch)

    def close(self, *, remove: bool = True) -> None:
        """Give the lock back, and remove the file. Safe to call twice; nothing in a fork."""
        if self._fd < 0 or self._pid != os.getpid():
            return
        fd, self._fd = self._fd, -1
        self._words.release()
        self._map.close()
        if remove:
            self.path.unlink(missing_ok=True)
        with _owned.lock:
            _owned.held.pop(str(self.path), None)
            locks.unlock(fd)
            os.close(fd)

    def words(self) -> Sequence[int]:
        """Return the head and the places as they are now."""
        return [self._little_endian(word) for word in self._words]

    def forked_in_child(self) -> None:
        """The marks belong to the parent, and so does the lock."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # The mapping also refers to the locked open file description.
            self.slots = 0
            self._words.release()
            self._map.close()
            os.close(fd)

    def _little_endian(self, word: int) -> int:
        return int.from_bytes(word.to_bytes(_WORD_BYTES, "little"), "big") if self._swap else word


_BITS: Final = {
    Progress.STARTED: 0,
    Progress.FAILED: FAILED_BIT,
    Progress.DONE: DONE_BIT,
    Progress.LISTENER: LISTENER_BIT,
}
_ALL_BITS: Final = DONE_BIT | FAILED_BIT | LISTENER_BIT


def _lock(fd: int) -> None:
    if not locks.try_lock(fd):
        raise BlockingIOError(errno.EAGAIN, "another process has locked the progress table")


def encode_word(counter: int, progress: Progress) -> int:
    """Return what stands in the place of a delivery."""
    return counter | _BITS[progress]


def decode_words(words: Iterable[int]) -> Mapping[int, Progress]:
    """Return how far the delivery of each counter has come; those that are missing wait."""
    states: dict[int, Progress] = {}
    for word in words:
        if word & DONE_BIT:
            states[word & ~DONE_BIT] = Progress.DONE
        elif word & FAILED_BIT:
            states[word & ~FAILED_BIT] = Progress.FAILED
        elif word & LISTENER_BIT:
            states[word & ~LISTENER_BIT] = Progress.LISTENER
        elif word:
            states[word] = Progress.STARTED
    return states


def read_slots(path: str | os.PathLike[str]) -> Sequence[int]:
    """Return the word in each place (see `progress_of`); 0: none. Nothing without a file.

    Raises OSError for one that cannot be read.
    """
    return read_words(path)[1:]


def read_words(path: str | os.PathLike[str]) -> Sequence[int]:
    """Return the epoch whose host gave out the counters (0: not said), then those.

    Nothing for a file that is not there. Raises OSError for one that cannot be read.
    """
    with _owned.lock:
        own = _owned.held.get(os.fspath(path))
        if own is not None:
            return own.words()
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        except FileNotFoundError:
            return ()
        try:
            data = os.read(fd, _WORD_BYTES * (_MAX_SLOTS + 1))
        finally:
            os.close(fd)
    count = len(data) // _WORD_BYTES
    return struct.unpack(f"<{count}Q", data[: count * _WORD_BYTES])


def owner_pid(path: str | os.PathLike[str]) -> int | None:
    """Return the process that holds a file of marks: its pid, 0 where that is invisible, or None.

    None: nobody holds it; its client is dead, or was never there. Raises OSError.
    """
    with _owned.lock:
        if os.fspath(path) in _owned.held:
            return os.getpid()
        try:
            fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        try:
            return locks.holder(fd)
        finally:
            os.close(fd)


def is_alive(path: str | os.PathLike[str]) -> bool:
    """Whether the client of a file of marks lives. Raises OSError."""
    return owner_pid(path) is not None
