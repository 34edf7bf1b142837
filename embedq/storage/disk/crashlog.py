"""The crash log: faulthandler output saved next to the database for the next host to read.

faulthandler has one output file per process. embedq enables it only if it is unused, and disables
it only if it still writes to the crash log, because the application may take it over at any time.
"""

import faulthandler
import os
import re
import stat
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from embedq.limits import LIMITS
from embedq.platform.files import NO_BLOCK, NO_FOLLOW, open_descriptor, read_at
from embedq.platform.permissions import access_of, restore_owner_access
from embedq.platform.retry import remove_file
from embedq.storage.disk.files import PRIVATE_MODE, DatabaseFiles
from embedq.storage.disk.lockfile import PreviousOwner
from embedq.storage.rows import CrashReport
from embedq.support import fork
from embedq.support.locks import new_lock

#: Results of `CrashLog.listen`. These values are stored in the lock file.
RECORDING: Final = "kept"
USED_BY_APPLICATION: Final = "elsewhere"
USED_BY_OTHER_STORE: Final = "another"  # another database in this process uses faulthandler
UNAVAILABLE: Final = "unable"  # the file could not be created
#: Prefix of the error code that is stored when a running host closes a failed store.
STOPPED: Final = "stopped:"

#: Read limit, enough for 100 threads with 100 frames each.
_MAX_BYTES: Final = 1 << 20
# The header text is part of the file format and must not change.
_HEADER: Final = "embedq last words, epoch {epoch}, process {pid}\n"
_HEADER_PATTERN: Final = re.compile(r"embedq last words, epoch (\d{1,18}), process (\d{1,18})\n")
#: Windows also logs exceptions that a library goes on to handle. They only have a code.
_FATAL: Final = re.compile(
    r"^(?:Fatal Python error|Windows fatal exception): (?!code 0x)(.{1,200})$", re.MULTILINE
)
#: The heading of the crashing thread. Earlier releases logged all threads, with the second form.
_CURRENT: Final = re.compile(
    r"^(?:Stack|Current thread .*) \(most recent call first\):\n", re.MULTILINE
)


class CrashRecord(NamedTuple):
    """A parsed crash log.

    `fatal` is the error, or "" if there was none. `frames` is the stack of the crashing thread,
    most recent call last.
    """

    epoch: int
    pid: int
    fatal: str
    frames: str


class _Output:
    """The file object passed to faulthandler, which holds the only strong reference to it.

    A dead weak reference therefore shows that faulthandler was disabled or redirected.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        """Return the descriptor to write to."""
        return self._fd

    def flush(self) -> None:
        """Do nothing. faulthandler requires this method but writes unbuffered."""


class _Process:
    """Tracks which crash log of this process is attached to faulthandler."""

    def __init__(self) -> None:
        self.lock = new_lock()
        self.output: weakref.ref[_Output] | None = None

    def forked_in_child(self) -> None:
        """Detach faulthandler, so that a child's crash is not attributed to the host."""
        output, self.output = None if self.output is None else self.output(), None
        if output is not None:
            faulthandler.disable()
            os.close(output.fileno())


_process = _Process()


class CrashLog:
    """The crash log of one host."""

    def __init__(self, files: DatabaseFiles, epoch: int) -> None:
        self._path = files.crash_log_path
        self._epoch = epoch
        self._fd = -1
        self._output: weakref.ref[_Output] | None = None

    def listen(self) -> str:
        """Attach faulthandler to the crash log if possible, and return one of the status values.

        This is idempotent. It does not raise OSError, because consumers must start regardless.
        """
        fork.on_fork(_process)
        with _process.lock:
            if self.is_attached:
                return RECORDING
            if _process.output is not None and _process.output() is not None:
                return USED_BY_OTHER_STORE
            if faulthandler.is_enabled() or self._fd >= 0:
                return USED_BY_APPLICATION
            try:
                self._fd = self._create()
            except OSError:
                return UNAVAILABLE
            output = _Output(self._fd)
            self._output = _process.output = weakref.ref(output)
            fork.on_fork(self)
            # Reading the stack of a running thread can cause a second crash.
            faulthandler.enable(output, all_threads=False)
            return RECORDING

    @property
    def is_attached(self) -> bool:
        """Whether faulthandler currently writes to this log."""
        output = self._output  # read once: `end` may clear it concurrently
        return output is not None and output() is not None

    @property
    def is_lost(self) -> bool:
        """Whether the application took over faulthandler after this log was attached."""
        return self._fd >= 0 and not self.is_attached

    def end(self, *, remove: bool) -> None:
        """Detach faulthandler, and delete the file if `remove` is true."""
        with _process.lock:
            fd, self._fd = self._fd, -1
            if fd < 0:
                return
            if self.is_attached:
                faulthandler.disable()
            self._output = None
            os.close(fd)
            if remove:
                with suppress(OSError):  # a stale log is recognized by its epoch
                    remove_file(self._path)

    def forked_in_child(self) -> None:
        """Drop the reference to the parent's file."""
        self._fd, self._output = -1, None

    def _create(self) -> int:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | NO_FOLLOW | os.O_APPEND
        fd = open_descriptor(self._path, flags, PRIVATE_MODE)
        try:
            restore_owner_access(fd)
            header = _HEADER.format(epoch=self._epoch, pid=os.getpid()).encode("ascii")
            if os.write(fd, header) != len(header):
                raise OSError("incomplete write")  # noqa: TRY301 - closed and removed below
        except BaseException:
            os.close(fd)
            with suppress(OSError):
                remove_file(self._path)
            raise
        return fd


def crash_report(files: DatabaseFiles, previous: PreviousOwner, epoch: int) -> CrashReport:
    """Describe how the previous host, which had the given epoch, terminated."""
    crash_log = read(files.crash_log_path)
    # Ignore a log from another epoch or process: it is stale or was copied here.
    fatal = frames = ""
    if crash_log and crash_log.epoch == epoch and previous.pid in {None, crash_log.pid}:
        fatal, frames = crash_log.fatal, crash_log.frames
    stopped = previous.crash_log.startswith(STOPPED)
    return CrashReport(
        pid=previous.pid,
        same_boot=previous.same_boot,
        record="" if stopped else previous.crash_log,
        stopped=previous.crash_log.removeprefix(STOPPED) if stopped else "",
        fatal=fatal,
        frames=frames,
    )


def remove_stale(files: DatabaseFiles) -> None:
    """Delete the crash log of an earlier host, unless the file is not a crash log."""
    path = files.crash_log_path
    if read(path) is not None:
        with suppress(OSError):  # `listen` then reports UNAVAILABLE
            remove_file(path)


def read(path: Path) -> CrashRecord | None:
    """Read a crash log. Return None if the file is missing, unreadable or not a crash log."""
    try:
        # Do not block if the path is a FIFO.
        fd = open_descriptor(path, os.O_RDONLY | NO_FOLLOW | NO_BLOCK)
    except OSError:
        return None
    try:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or not access_of(path, found).is_own:
            return None
        return parse(read_at(fd, _MAX_BYTES, 0))
    except OSError:
        return None
    finally:
        os.close(fd)


def parse(data: bytes) -> CrashRecord | None:
    """Parse a crash log. Return None if the header is missing."""
    text = data.decode("utf-8", "backslashreplace")
    header = _HEADER_PATTERN.match(text)
    if header is None:
        return None
    return CrashRecord(int(header[1]), int(header[2]), *parse_fatal_error(text))


def parse_fatal_error(text: str) -> tuple[str, str]:
    """Extract the error and the stack from faulthandler output. Missing parts are ""."""
    error = _FATAL.search(text)
    return ("", "") if error is None else (error[1].strip(), _frames(text))


def _frames(text: str) -> str:
    """Return the stack of the crashing thread, most recent call last."""
    current = _CURRENT.search(text)
    if current is None:
        return ""
    frames: list[str] = []
    size = 0
    for line in text[current.end() :].split("\n"):
        size += len(line) + 1
        if not line.startswith("  ") or size > LIMITS.error_bytes:
            break
        frames.append(line)
    return "".join(f"{line}\n" for line in reversed(frames))
