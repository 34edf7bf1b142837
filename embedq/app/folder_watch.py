"""`Queue.watch_folder`: put one message for each new or changed file in a folder.

Each message has a dedup key derived from the file's path and content, with a 100-year window. The
key is committed with the message, so neither a crash nor a second watching process can create a
duplicate. Before a put, the host deletes all keys of the path except the latest, so that earlier
content counts as a change. No other state is stored, so every file is hashed again at startup.

When a file is removed, its modification time is appended to its key. The next file of that path is
then put even if it has the same content. If it also has the same time, the key is restored,
because a handler has moved the file back or a volume has been mounted again.
"""

from __future__ import annotations

import hashlib
import logging
import math
import os
import stat
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from embedq.app.options import Encoder, check_flag
from embedq.clock import SystemClock, parse_duration
from embedq.errors import EmbedqError, QueueNotFound, invalid_value
from embedq.message import Draft
from embedq.node.settings import expand_home
from embedq.platform.files import NO_BLOCK, NO_FOLLOW, is_in_use, is_junction, open_descriptor
from embedq.policy import Duration
from embedq.workers.services import ServiceFactory, ServiceThread

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.monitoring.stats import QueueStats
    from embedq.node.backend import BackendHolder
    from embedq.workers.watching.file_watcher import FileWatcher

_log = logging.getLogger("embedq")

DEDUP_WINDOW_MS: Final = 100 * 365 * 24 * 3600 * 1000
#: The length of each hash in a dedup key.
_KEY_DIGITS: Final = 32
#: Rescan intervals in the absence of file system events: normally, and after an error.
_RESCAN_S: Final = 10.0
_RETRY_S: Final = 1.0
#: Files per transaction.
_BATCH_SIZE: Final = 100
_PUT_TIMEOUT_S: Final = 1.0
_CHUNK_BYTES: Final = 1 << 20
_JOIN_TIMEOUT_S: Final = 3.0
_SETTLE_MAX_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class WatchedFile:
    """The body of a message put by `Queue.watch_folder`.

    The file may have changed or been deleted by the time the message is handled.

    Attributes:
        path: The absolute path.
        size: The size in bytes.
        mtime: The modification time as a Unix timestamp.
        sha256: The SHA-256 digest of the content, in hexadecimal.
    """

    path: str
    size: int
    mtime: float
    sha256: str


@dataclass(frozen=True, slots=True)
class WatchOptions:
    """The validated arguments of `Queue.watch_folder`. `settle` is in seconds."""

    folder: Path
    pattern: str
    recursive: bool
    settle: float
    existing: bool


def watch_options(
    path: object, pattern: object, settle: Duration, *, recursive: bool, existing: bool
) -> WatchOptions:
    """Validate the arguments of `Queue.watch_folder`."""
    text = os.fspath(path) if isinstance(path, str | os.PathLike) else ""
    if not isinstance(text, str) or not text or "\0" in text:
        raise invalid_value("path", path, "a folder path")
    if not isinstance(pattern, str) or not pattern or "/" in pattern or os.sep in pattern:
        hint = "leave folders out of the pattern; to include subfolders, pass recursive=True"
        raise invalid_value("pattern", pattern, 'a file name pattern such as "*.csv"', hint)
    seconds = parse_duration(settle, "settle")
    if not 0 <= seconds <= _SETTLE_MAX_S:
        raise invalid_value("settle", settle, f"at most {_SETTLE_MAX_S:g} seconds")
    check_flag(recursive, "recursive")
    check_flag(existing, "existing")
    folder = Path(expand_home(text, "path")).absolute()
    return WatchOptions(folder, pattern, recursive, seconds, existing)


class _FileState(NamedTuple):
    """Metadata that reveals a content change. Unlike mtime, ctime cannot be set back.

    It always comes from `os.stat`, because on Windows `os.fstat` and `DirEntry.stat` report other
    values for the same file. There, ctime can be the creation time.
    """

    size: int
    mtime_ns: int
    ctime_ns: int
    inode: int


class _StoredKey(NamedTuple):
    """The dedup key of a file, the seq of its message, and its key after a removal."""

    key: str
    seq: int
    removed_key: str


class _Unreadable(Exception):
    """The file cannot be turned into a message."""


@dataclass(frozen=True)
class WatchedFolder(ServiceFactory):
    """A folder that `Queue.watch_folder` has registered."""

    holder: BackendHolder
    #: The broker's watches, in which each run replaces the watch of this folder.
    watches: dict[int, FolderWatch] = field(compare=False, repr=False)
    queue: str
    options: WatchOptions

    def create_service(self, backend: Backend) -> ServiceThread:
        """Return the scanning thread. Files that it does not put are found at the next start."""
        watch = self.watches[id(self)] = FolderWatch(self, backend)
        return watch.thread


class FolderWatch:
    """Scans one folder and puts messages into a queue, during one run of the broker."""

    def __init__(self, folder: WatchedFolder, backend: Backend) -> None:
        self._holder, self.queue, self._options = folder.holder, folder.queue, folder.options
        self._backend = backend
        self._encode = Encoder(self.queue, WatchedFile)
        self._monotonic = SystemClock().monotonic
        #: Files that have been put or skipped, and files that are waiting for the settle time.
        self._known: dict[str, _FileState] = {}
        self._unsettled: dict[str, tuple[_FileState, float]] = {}
        #: The keys of the files that are present, and of those whose removal is not stored yet.
        self._keys: dict[str, _StoredKey] = {}
        self._removed: list[_StoredKey] = []
        #: Files that each scan tries to read again. Gaining access need not change their state.
        self._denied: dict[str, _FileState] = {}
        #: The paths that the latest scan could not list or examine.
        self._faults: set[str] = set()
        #: Each file that has not changed since this monotonic time has been put or skipped.
        self.complete_until = -math.inf
        #: Set by a join, so that the next scan starts without a delay.
        self.is_awaited = False
        self._has_file_in_use = False
        self._root = ""
        self._initial_scan = True
        self._last_error = ""
        self._watcher: FileWatcher | None = None
        self._inode = (0, 0)
        self._skip_existing = not self._options.existing
        name = f"embedq-folder-{self.queue}"
        self.thread = ServiceThread(name, self._run, stop_timeout_s=_JOIN_TIMEOUT_S)

    def _run(self, thread: ServiceThread) -> None:
        previous = -math.inf  # when the previous scan began, if it put all settled files
        try:
            while not thread.stopped:
                thread.wait(0)  # The scan covers all changes so far.
                began, self.is_awaited = self._monotonic(), False
                try:
                    # A full queue is reported once, until all waiting files have been put.
                    if (detail := self._scan()) or not self._unsettled:
                        self._report_error(detail)
                    if all(since >= began for _, since in self._unsettled.values()):
                        self.complete_until = previous if self._unsettled else began
                    previous = began
                except EmbedqError as error:
                    previous = -math.inf
                    self._report_error("" if self.thread.stopped else error.message)
                except Exception as error:  # noqa: BLE001 - the thread must keep running
                    previous = -math.inf
                    if repr(error) != self._last_error:
                        _log.exception("scanning folder %s failed; retrying", self._options.folder)
                    with suppress(Exception):  # already logged
                        self._report_error(repr(error))
                self._wait(failed=bool(self._last_error))
            with suppress(EmbedqError):  # The next run cannot detect these removals.
                self._record_removals([path for path in self._keys if _is_missing(path)])
        finally:
            self._close_watcher()

    def _wait(self, *, failed: bool) -> None:
        settle = self._options.settle
        if self._unsettled:
            self.thread.sleep(settle)
            return
        woken = self.thread.wait(_RETRY_S if failed or self._has_file_in_use else _RESCAN_S)
        if woken and not self.is_awaited:
            self.thread.sleep(settle)

    def _report_error(self, detail: str) -> None:
        previous, self._last_error = self._last_error, detail
        if detail and detail != previous:
            self._emit("folder_trouble", path=str(self._options.folder), detail=detail)

    def _emit(self, event: str, **fields: object) -> None:
        self._backend.events.emit(event, times=1, queue=self.queue, **fields)

    def _scan(self) -> str:
        """Put all files that are ready. Return an error of the folder or "". A put can raise."""
        skip_existing, self._skip_existing = self._skip_existing, False
        try:
            self._root = os.path.realpath(self._options.folder)
            watch_error = self._open_watcher()
            found = self._list_files()
        except OSError as error:
            self._close_watcher()
            self._unsettled = {}
            return error.strerror or str(error)
        if skip_existing:
            self._known = found
        hidden = tuple(self._faults)
        self._known = {p: s for p, s in self._known.items() if p in found or p.startswith(hidden)}
        self._denied = {path: s for path, s in self._denied.items() if found.get(path) == s}
        self._record_removals([p for p in self._keys if not (p in found or p.startswith(hidden))])
        self._has_file_in_use = False
        ready, put = self._ready(found), 0
        while ready and not self.thread.stopped:
            stats = self.queue_stats()
            space = stats.max_length - stats.length if stats.max_length else _BATCH_SIZE
            size = max(1, min(space, _BATCH_SIZE))
            put += self._put(ready[:size])
            del ready[:size]
        if self._initial_scan and not self._unsettled:
            self._initial_scan = False
            self._emit("folder_watched", path=self._root, count=put)
        return watch_error

    def _record_removals(self, paths: list[str]) -> None:
        """Store that files were removed. After an error, the next call stores the rest."""
        self._removed += map(self._keys.pop, paths)
        while batch := self._removed[:_BATCH_SIZE]:
            with suppress(QueueNotFound):  # its keys were deleted with it
                self._backend.admin.rename_file_keys(self.queue, list(batch))
            del self._removed[:_BATCH_SIZE]

    def queue_stats(self) -> QueueStats:
        """Return the statistics of the queue, and declare it if necessary."""
        self._holder.queue_on(self._backend, self.queue)
        return self._backend.admin.queue_stats(self.queue)

    def _open_watcher(self) -> str:
        """Start the file watcher if needed, and return an error description or "".

        Raises OSError if the folder does not exist.
        """
        from embedq.workers.watching.file_watcher import FileWatcher  # noqa: PLC0415  # loads watchdog

        status = os.stat(self._root)  # noqa: PTH116
        inode = (status.st_dev, status.st_ino)
        if self._watcher is not None and self._watcher.is_alive and inode == self._inode:
            return ""
        self._close_watcher()  # the folder may have been replaced
        watcher = FileWatcher(
            [Path(self._root)], lambda _: self.thread.wake(), recursive=self._options.recursive
        )
        watch_error = watcher.open()
        if watch_error is None:
            self._watcher, self._inode = watcher, inode
            return ""
        watcher.close()
        return f"file system events are unavailable, polling instead: {watch_error}"

    def _close_watcher(self) -> None:
        if self._watcher is not None:
            self._watcher.close()
            self._watcher = None

    def _list_files(self) -> dict[str, _FileState]:  # noqa: C901
        """Return the state of every matching file. Raises OSError only for the folder itself."""
        database = os.path.realpath(self._holder.path)
        entries, found, faults = deque(os.scandir(self._root)), {}, set()
        while entries:
            name, path = (entry := entries.popleft()).name, entry.path
            if name.startswith(".") and not self._options.pattern.startswith("."):
                continue
            try:
                if entry.is_dir(follow_symlinks=False):
                    if self._options.recursive and not (name[0] == "." or is_junction(entry)):
                        entries += os.scandir(path)
                elif fnmatchcase(name, self._options.pattern):
                    state = self._state(entry)
                    if state is not None and not path.startswith(database):
                        found[path] = state
            except (FileNotFoundError, NotADirectoryError):
                continue  # deleted during the scan, or a dangling link
            except OSError as error:
                faults.add(path)
                if path not in self._faults:
                    self._report_unreadable(path, error)
        if self._faults - faults:  # the watcher does not cover a folder that it could not read
            self._close_watcher()
            self.thread.wake()
        self._faults = faults
        return found

    def _state(self, entry: os.DirEntry[str]) -> _FileState | None:
        """Return the state of a regular file inside the folder, or None for anything else."""
        if entry.is_symlink() and not Path(os.path.realpath(entry)).is_relative_to(self._root):
            return None
        return _state_of(entry.path)

    def _ready(self, found: dict[str, _FileState]) -> list[tuple[str, _FileState]]:
        """Return the changed files that have been stable for the settle time."""
        now = self._monotonic()
        ready: list[tuple[str, _FileState]] = []
        waiting: dict[str, tuple[_FileState, float]] = {}
        for path, state in found.items():
            if self._known.get(path) == state:
                continue
            before, since = self._unsettled.get(path, (state, now))
            since = since if before == state else now
            if now - since >= self._options.settle or path in self._denied:
                ready.append((path, state))
            else:
                waiting[path] = (state, since)
        self._unsettled = waiting
        return ready

    def _put(self, batch: list[tuple[str, _FileState]]) -> int:
        """Put one message per file and return the number that were not duplicates."""
        backend, queue = self._backend, self._holder.queue_on(self._backend, self.queue)
        read: list[tuple[WatchedFile, _FileState]] = []
        for path, state in batch:
            if self.thread.stopped:
                return 0
            try:
                file = self._read(path, state)
            except (OSError, _Unreadable) as error:
                self._on_unreadable(path, state, error)
                continue
            if file is None:
                return 0
            self._denied.pop(path, None)
            read.append((file, state))
        if read:
            keys = [(_key(f), _legacy_key(f), _removed_key(f, state)) for f, state in read]
            backend.admin.keep_latest_file_keys(self.queue, keys)
        # Checked after that call, or outdated content could follow the put of another process.
        unchanged = [(file, state) for file, state in read if self._is_unchanged(file.path, state)]
        done = {file.path: state for file, state in unchanged}
        drafts = [self._draft(file) for file, _ in unchanged]
        receipts = backend.put_drafts(queue, drafts, _PUT_TIMEOUT_S) if drafts else []
        for (file, state), receipt in zip(unchanged, receipts, strict=True):
            self._keys[file.path] = _StoredKey(_key(file), receipt.seq, _removed_key(file, state))
        files = zip(done.items(), drafts, receipts, strict=True)
        if duplicates := [(*file, draft) for file, draft, receipt in files if receipt.duplicate]:
            self._report_repeats(duplicates)
        self._known |= done
        return sum(not receipt.duplicate for receipt in receipts)

    def _is_unchanged(self, path: str, state: _FileState) -> bool:
        """Return whether a file still has the state of the scan. If not, it must settle again."""
        with suppress(OSError):  # the next scan reports it
            if _state_of(path) == state:
                return True
        self._unsettled[path] = (state, self._monotonic())
        return False

    def _report_repeats(self, duplicates: list[tuple[str, _FileState, Draft]]) -> None:
        """Warn about files that arrived after their put. The key's expiry records the arrival."""
        keys = [
            (str(draft.dedup_key), state.ctime_ns // 1_000_000 + DEDUP_WINDOW_MS)
            for _, state, draft in duplicates
        ]
        for index in self._backend.admin.extend_dedup_keys(self.queue, keys):
            _log.warning(
                "queue %r: ignored %r, because the same path and content were put before; "
                "if it is a new file that must be handled, give it another name",
                self.queue,
                duplicates[index][0],
            )

    def _on_unreadable(self, path: str, state: _FileState, error: Exception) -> None:
        """Report a file once, and either skip it until it changes or try it again."""
        is_expected = isinstance(error, FileNotFoundError) or path in self._denied
        if isinstance(error, PermissionError):
            self._denied[path] = state
            if is_in_use(error):  # its writer has not finished, and closing it causes no event
                self._has_file_in_use = is_expected = True
        else:
            self._known[path] = state
        if not is_expected:
            self._report_unreadable(path, error)

    def _report_unreadable(self, path: str, error: Exception) -> None:
        self._emit(
            "file_unreadable",
            path=os.fsencode(path).decode(errors="backslashreplace"),
            error=getattr(error, "strerror", None) or str(error),
        )

    def _read(self, path: str, state: _FileState) -> WatchedFile | None:
        """Hash a file. Return None if the watch is stopping."""
        try:
            path.encode()
        except UnicodeEncodeError as error:
            raise _Unreadable("the file name is not valid UTF-8") from error
        # NO_BLOCK prevents a hang if the file has been replaced by a named pipe.
        flags = os.O_RDONLY | NO_BLOCK | NO_FOLLOW
        digest = hashlib.sha256()
        with open(open_descriptor(os.path.realpath(path), flags), "rb", buffering=0) as file:  # noqa: PTH123
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise _Unreadable("not a regular file")
            while data := file.read(_CHUNK_BYTES):
                digest.update(data)
                if self.thread.stopped:
                    return None
        return WatchedFile(path, state.size, state.mtime_ns / 1e9, digest.hexdigest())

    def _draft(self, file: WatchedFile) -> Draft:
        kind, body = self._encode(file)
        return Draft(body, kind, dedup_key=_key(file), dedup_window_ms=DEDUP_WINDOW_MS)


def _key(file: WatchedFile) -> str:
    path = hashlib.sha256(file.path.encode()).hexdigest()
    return f"file:{path[:_KEY_DIGITS]}:{file.sha256[:_KEY_DIGITS]}"


def _removed_key(file: WatchedFile, state: _FileState) -> str:
    return f"{_key(file)}:{state.mtime_ns}"


def _legacy_key(file: WatchedFile) -> str:
    """Return the key in the stored data of releases up to 0.10.0."""
    return "file:" + hashlib.sha256(f"{file.path}\0{file.sha256}".encode()).hexdigest()


def _state_of(path: str) -> _FileState | None:
    found = os.stat(path)  # noqa: PTH116
    if not stat.S_ISREG(found.st_mode):
        return None
    return _FileState(found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino)


def _is_missing(path: str) -> bool:
    """Return whether a file is known not to exist."""
    try:
        return _state_of(path) is None
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
