"""The delivery progress table, which tells the host what a crashed client was doing.

Each local client maps a `.marks` file with one 64-bit slot per delivery. It writes the lease
counter to the slot just before the handler starts, and sets a status bit when the handler
finishes. These writes reach the page cache immediately, so they survive a kill. The client also
locks the file, which shows that it is alive.
"""

from __future__ import annotations

import errno
import mmap
import os
import struct
import sys
from collections.abc import Iterable, Mapping, Sequence
from enum import IntEnum
from itertools import repeat
from pathlib import Path
from typing import Final

from embedq.broker.dispositions import ACK, UNSTARTED, AckWithResult, Disposition
from embedq.broker.state import Lease
from embedq.ipc.progress.results import SUFFIX as RESULTS, ResultFile, read_results
from embedq.ipc.progress.times import SUFFIX as TIMES, TimesFile
from embedq.platform import locks
from embedq.platform.files import (
    NO_BLOCK,
    NO_FOLLOW,
    add_name,
    is_in_use,
    open_descriptor,
    remove_shared,
    sync_folder,
    write_at,
)
from embedq.platform.retry import remove_file
from embedq.support.fork import detect_fork, on_fork
from embedq.support.locks import new_lock

#: The file name is the session token in hexadecimal, followed by this suffix.
SUFFIX: Final = ".marks"
#: The suffixes of the files that a table can have beside it.
RECORD_SUFFIXES: Final = (RESULTS, TIMES)
#: The suffix of a file that outlives its table. See `timed_out_leases`.
OUTCOMES_SUFFIX: Final = ".outcomes"

#: A client can hold more deliveries than this. Those without a slot count as started.
SLOTS: Final = 4096

#: Status bits that are combined with the lease counter.
DONE_BIT: Final = 1 << 63
FAILED_BIT: Final = 1 << 62
LISTENER_BIT: Final = 1 << 61
#: A job has succeeded and its record is written. A reconnect reduces this to `FAILED_BIT`.
RESULT_BITS: Final = FAILED_BIT | 1 << 60

_TEMP_SUFFIX: Final = ".making"
_PRIVATE: Final = 0o600
_WORD_BYTES: Final = 8
_MAX_SLOTS: Final = 1 << 20


class Progress(IntEnum):
    """The state of a started delivery.

    LISTENER means that it was sent to a network client, so it cannot have crashed this process.
    A job that succeeded is FAILED and has a record in the result file, so that a host which cannot
    read the record never acknowledges the job without its result.
    """

    STARTED = 0
    FAILED = 1
    DONE = 2
    LISTENER = 3


#: For per-message code, because looking up an enum member is slow on Python 3.11.
STARTED: Final = Progress.STARTED
FAILED: Final = Progress.FAILED
DONE: Final = Progress.DONE


class _OwnedTables:
    """The tables of this process. Reopening and closing one would drop its POSIX record lock."""

    def __init__(self) -> None:
        self.lock = new_lock()
        self.held: dict[str, ProgressTable] = {}
        on_fork(self)  # a host takes the lock without having a table of its own

    def forked_in_child(self) -> None:
        self.held = {}


_owned = _OwnedTables()


class ProgressTable:
    """The writable progress table of one session. Use `create` to construct it.

    The file consists of little-endian words: the epoch that issued the counters, then the slots.
    """

    def __init__(self, path: Path, fd: int, slots: int) -> None:
        self.path = path
        self.slots = slots
        self._fd = fd
        self._pid = os.getpid()
        self._map = mmap.mmap(fd, _WORD_BYTES * (slots + 1))
        self._words = memoryview(self._map).cast("Q")
        self._swap = sys.byteorder != "little"
        self._results = ResultFile(path)
        self._times = TimesFile(path, slots)

    @classmethod
    def create(cls, folder: Path, session: bytes, slots: int = SLOTS) -> ProgressTable:
        """Create the file and lock it until `close` or process exit. Raises OSError."""
        path = folder / f"{session.hex()}{SUFFIX}"
        # A new host removes unlocked tables, so use a temporary name until the file is locked.
        temporary = path.with_suffix(_TEMP_SUFFIX)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | NO_FOLLOW
        fd = open_descriptor(temporary, flags, _PRIVATE)
        try:
            _lock(fd)
            # Allocate the blocks: on a full disk, access to a sparse mapping raises SIGBUS.
            with open(fd, "wb", closefd=False) as file:
                file.write(bytes(_WORD_BYTES * (slots + 1)))
            add_name(temporary, path)
            table = cls(path, fd, slots)
        except BaseException:
            os.close(fd)
            raise
        finally:
            remove_file(temporary, missing_ok=True)
        detect_fork()
        with _owned.lock:
            _owned.held[str(path)] = table
        on_fork(table)
        return table

    def persist(self, epoch: int) -> None:
        """Write an empty table to disk, so that it survives a power loss. Raises OSError."""
        data = epoch.to_bytes(_WORD_BYTES, "little") + bytes(_WORD_BYTES * self.slots)
        if write_at(self._fd, data, 0) < len(data):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.sync()

    def sync(self) -> None:
        """Write the file and its directory entry to disk. Raises OSError."""
        os.fsync(self._fd)
        for folder in self.path.parents[:2]:
            sync_folder(folder)

    def start(self, slot: int, counter: int, *, for_listener: bool = False) -> None:
        """Record that a delivery has started. A negative slot is ignored."""
        if 0 <= slot < self.slots:  # `_write`, inlined for the hot path
            word = counter | LISTENER_BIT if for_listener else counter
            self._words[slot + 1] = self._little_endian(word) if self._swap else word

    def start_without_slots(self, counters: Sequence[int]) -> None:
        """Record deliveries as started in the last slots, which a host assigns last."""
        for slot, counter in zip(range(self.slots - 1, -1, -1), counters, strict=False):
            self.start(slot, counter)

    def save_times(self, slot: int, lease: Lease) -> bool:
        """Record `lease.times` after `start` and before the outcome. Return False on failure."""
        if lease.times is None or not self.belongs_to(slot, lease.counter):
            return False
        return self._times.write(slot, lease.counter, lease.times)

    def end(self, slot: int, counter: int, progress: Progress) -> None:
        """Record the outcome of a delivery's handler."""
        self._write(slot, counter | _BITS[progress])

    def ack(self, slot: int, counter: int) -> None:
        """Mark a started delivery as done, unless its slot has been reassigned."""
        if not self._swap and 0 <= slot < self.slots and self._words[slot + 1] == counter:
            self._words[slot + 1] = counter | DONE_BIT
        elif self.belongs_to(slot, counter):
            self.end(slot, counter, DONE)

    def finish(self, slot: int, counter: int, disposition: Disposition) -> bool:
        """Record a result or failure, and return whether a host can recover it completely.

        The caller must prevent concurrent calls of this method and `close`.
        """
        is_running = not self._swap and 0 <= slot < self.slots and self._words[slot + 1] == counter
        if not (is_running or self.belongs_to(slot, counter)):
            return False
        saved = type(disposition) is AckWithResult and self._results.write(
            slot, counter, disposition
        )
        word = counter | (RESULT_BITS if saved else FAILED_BIT)
        self._words[slot + 1] = self._little_endian(word) if self._swap else word
        return saved

    def _write(self, slot: int, word: int) -> None:
        if 0 <= slot < self.slots:
            self._words[slot + 1] = self._little_endian(word) if self._swap else word

    def belongs_to(self, slot: int, counter: int) -> bool:
        """Return whether the slot still belongs to this lease, and has not been reassigned."""
        if not 0 <= slot < self.slots:
            return False
        word = self._words[slot + 1]
        return (self._little_endian(word) if self._swap else word) & _COUNTER_MASK == counter

    def clear(self, slot: int) -> None:
        """Mark the slot's delivery as not started."""
        self._write(slot, 0)

    def rewrite(self, epoch: int, started: Iterable[tuple[int, int]] = ()) -> None:
        """Replace the contents with the (slot, word) pairs in `started`, after a reconnect.

        If the process is killed midway, the epoch is 0 and each slot has its old or its new value.
        """
        words = {slot + 1: self._little_endian(word) for slot, word in started}
        self._words[0] = 0
        for index in range(1, self.slots + 1):
            word = words.get(index, 0)
            if self._words[index] != word:
                self._words[index] = word
        self._words[0] = self._little_endian(epoch)

    def close(self, *, remove: bool = True) -> None:
        """Unlock and optionally remove the file. Idempotent; does nothing in a forked child."""
        if self._fd < 0 or self._pid != os.getpid():
            return
        fd, self._fd = self._fd, -1
        self.slots = 0  # abandoned handlers may still try to write
        self._results.close()
        self._times.close()
        with _owned.lock:
            _owned.held.pop(str(self.path), None)
            self._words.release()  # under the lock, because `_read_table` may be using the mapping
            self._map.close()
            try:
                if remove:  # after unmapping, which Windows requires
                    for suffix in (*RECORD_SUFFIXES, SUFFIX):
                        remove_shared(self.path.with_suffix(suffix))
            except OSError as error:
                if not is_in_use(error):  # otherwise the next host removes the files
                    raise
            finally:
                locks.unlock(fd)
                os.close(fd)

    def contents(self) -> bytes:
        """Return a copy of the file's contents."""
        return self._map[:]

    def forked_in_child(self) -> None:
        """Close the inherited file without releasing the parent's lock."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # The mapping also refers to the locked open file description.
            self.slots = 0
            self._words.release()
            self._map.close()
            os.close(fd)
            self._results.close()

    def _little_endian(self, word: int) -> int:
        return int.from_bytes(word.to_bytes(_WORD_BYTES, "little"), "big") if self._swap else word


_BITS: Final = {
    Progress.STARTED: 0,
    Progress.FAILED: FAILED_BIT,
    Progress.DONE: DONE_BIT,
    Progress.LISTENER: LISTENER_BIT,
}
_COUNTER_MASK: Final = ~(DONE_BIT | RESULT_BITS | LISTENER_BIT)

#: The status bits are the upper half of the last byte of each word.
_TOP_BYTES: Final = slice(_WORD_BYTES - 1, None, _WORD_BYTES)
_STATUS_SHIFT: Final = 60
_KEEP_STATUS: Final = bytes(byte >> 4 for byte in range(256))
_DROP_STATUS: Final = bytes(byte & 0x0F for byte in range(256))
_SUCCEEDED: Final = {DONE_BIT >> _STATUS_SHIFT: True, RESULT_BITS >> _STATUS_SHIFT: True}
_FAILED_STATUS: Final = FAILED_BIT >> _STATUS_SHIFT
_UNUSED: Final = bytes(128 * _WORD_BYTES)


def _lock(fd: int) -> None:
    if not locks.try_lock(fd):
        raise BlockingIOError(errno.EAGAIN, "another process has locked the progress table")


def encode_word(counter: int, progress: Progress) -> int:
    """Return the slot value for a delivery."""
    return counter | _BITS[progress]


def decode_words(words: Iterable[int]) -> Mapping[int, Progress]:
    """Return the progress by lease counter. Deliveries that have not started are absent."""
    states: dict[int, Progress] = {}
    for word in words:
        if word & DONE_BIT:
            states[word & ~DONE_BIT] = Progress.DONE
        elif word & FAILED_BIT:
            states[word & _COUNTER_MASK] = Progress.FAILED
        elif word & LISTENER_BIT:
            states[word & ~LISTENER_BIT] = Progress.LISTENER
        elif word:
            states[word] = Progress.STARTED
    return states


def saved_results(path: str | Path, words: Iterable[int]) -> dict[int, AckWithResult]:
    """Return the job results by lease counter, given the slot values of a table."""
    slots = {word & _COUNTER_MASK: slot for slot, word in enumerate(words) if word & FAILED_BIT}
    return read_results(path, slots)


def read_outcomes(path: str, leases: Sequence[Lease]) -> list[tuple[Lease, Disposition]]:
    """Implement `ProgressSource.outcomes`. If the table is unreadable, all count as running."""
    if not leases:
        return []
    try:
        words = read_slots(path)
    except OSError:
        return []
    if not words:
        return []
    slots = {word: slot for slot, word in enumerate(words) if word}
    outcomes: dict[int, Disposition] = {}
    ended: dict[int, int] = {}
    for lease in leases:
        counter = lease.counter
        slot = slots.get(counter | RESULT_BITS)
        if slot is not None:
            ended[counter] = slot
        elif counter | DONE_BIT in slots:
            outcomes[counter] = ACK
        elif counter | FAILED_BIT in slots:
            ended[counter] = slots[counter | FAILED_BIT]
        elif counter not in slots:
            outcomes[counter] = UNSTARTED
    if ended:
        outcomes.update(read_results(path, ended))
    return [(lease, outcomes[lease.counter]) for lease in leases if lease.counter in outcomes]


def read_finished(path: str, leases: Sequence[Lease]) -> list[bool | None]:
    """Implement `ProgressSource.finished`. If the table is unreadable, all count as running.

    Each call of `stats` runs this under the writer lock, so it has no Python loop over the slots.
    """
    try:
        data = _read_table(path)[_WORD_BYTES:]
    except OSError:
        data = b""
    if len(data) < _WORD_BYTES:
        return [None] * len(leases)
    used = len(data) // _WORD_BYTES
    while data.endswith(_UNUSED, 0, used * _WORD_BYTES):  # faster than `rstrip`
        used -= len(_UNUSED) // _WORD_BYTES
    words = bytearray(data[: used * _WORD_BYTES])
    status = words[_TOP_BYTES].translate(_KEEP_STATUS)
    words[_TOP_BYTES] = words[_TOP_BYTES].translate(_DROP_STATUS)
    counters = struct.unpack(f"<{used}Q", words)
    finished = dict(zip(counters, map(_SUCCEEDED.get, status), strict=True))
    wanted = [lease.counter for lease in leases]
    if _FAILED_STATUS in status:  # after a reconnect, only a job's record shows its success
        slots = {
            counters[slot]: slot for slot, bits in enumerate(status) if bits == _FAILED_STATUS
        }
        if failed := {counter: slots[counter] for counter in slots.keys() & wanted}:
            finished.update(dict.fromkeys(read_results(path, failed), True))
    return list(map(finished.get, wanted, repeat(False)))


def read_slots(path: str | os.PathLike[str]) -> Sequence[int]:
    """Return the slot values, or an empty sequence if the file is missing. Raises OSError."""
    return read_words(path)[1:]


def read_words(path: str | os.PathLike[str]) -> Sequence[int]:
    """Return the epoch (0 if unset) followed by the slot values.

    Returns an empty sequence if the file is missing. Raises OSError if it cannot be read.
    """
    data = _read_table(path)
    return struct.unpack_from(f"<{len(data) // _WORD_BYTES}Q", data)


def _read_table(path: str | os.PathLike[str]) -> bytes:
    with _owned.lock:
        own = _owned.held.get(os.fspath(path))
        if own is not None:
            return own.contents()
        try:
            fd = open_descriptor(path, os.O_RDONLY | NO_FOLLOW | NO_BLOCK)
        except FileNotFoundError:
            return b""
        try:
            return os.read(fd, min(os.fstat(fd).st_size, _WORD_BYTES * (_MAX_SLOTS + 1)))
        finally:
            os.close(fd)


def owner_pid(path: str | os.PathLike[str]) -> int | None:
    """Return the pid that has locked a table, 0 if that pid is not visible, or None if unlocked.

    Raises OSError if the file cannot be opened.
    """
    with _owned.lock:
        if os.fspath(path) in _owned.held:
            return os.getpid()
        try:
            fd = open_descriptor(path, os.O_RDWR | NO_FOLLOW)
        except FileNotFoundError:
            return None
        try:
            return locks.holder(fd)
        finally:
            os.close(fd)


def is_alive(path: str | os.PathLike[str]) -> bool:
    """Return whether the client that owns a table is running. Raises OSError."""
    return owner_pid(path) is not None
