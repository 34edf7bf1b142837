"""Online backup of a running store into a single file.

The backup runs in steps on the write connection. SQLite applies commits made on that connection
between steps to the copy, so the backup finishes under any load. A second connection would have to
restart after each commit.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import quote

from embedq.clock import Clock, SystemClock
from embedq.errors import (
    InvalidOption,
    StorageError,
    StoreBusy,
    StoreClosed,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
)
from embedq.platform.files import (
    NO_FOLLOW,
    is_in_use,
    open_descriptor,
    sync_descriptor,
    sync_folder,
)
from embedq.platform.locks import lock_descriptor
from embedq.platform.permissions import restore_owner_access
from embedq.platform.retry import remove_file, replace_file
from embedq.storage.connection import translate_error, unwrapped
from embedq.storage.disk.files import (
    IN_USE_HINT,
    PRIVATE_MODE,
    check_name,
    check_platform,
    is_same_file,
)
from embedq.storage.reentry import unguarded_holders

# Pause between steps, so that a waiting put can take the lock. Adds 0.6 s per gigabyte.
_STEP_PAUSE_S: Final = 0.0005
_RETRY_S: Final = 0.01


class Lock(Protocol):
    """The writer lock, which guards the write connection."""

    def acquire(self) -> bool:
        """Block until the lock is acquired."""

    def release(self) -> None:
        """Release the lock."""


@dataclass(frozen=True, slots=True)
class BackupReport:
    """The result of a backup.

    Attributes:
        path: The backup file.
        pages: Its size in database pages.
        messages: The number of messages in it.
        seconds: The duration of the backup.
    """

    path: Path
    pages: int
    messages: int
    seconds: float


def backup(
    connection: sqlite3.Connection,
    lock: Lock,
    target: str | os.PathLike[str],
    *,
    pages: int = 200,
    overwrite: bool = False,
    progress: Callable[[int, int], object] | None = None,
    settle: Callable[[], object] | None = None,
    clock: Clock | None = None,
) -> BackupReport:
    """Copy the database to `target`, then verify and sync the copy.

    The copy is private and contains every message confirmed before the call. It is written to
    `<target>.part` and then renamed. An error leaves `target` unchanged, unless only the final
    directory sync fails.

    Args:
        connection: The connection to copy from.
        lock: Held during each step and released between steps.
        target: The path of the backup file.
        pages: The number of pages per step.
        overwrite: Whether to replace an existing file.
        progress: Called without the lock with (pages copied, total pages).
        settle: Rolls back a transaction that an interrupted commit left open.
        clock: Measures the duration.

    Raises:
        InvalidOption: `target` is not usable, or exists and `overwrite` is false.
        StoreFull: The target disk is full. The store is not affected.
        StoreBusy: Another backup is writing to `target`, or a transaction is open.
        StoreCorrupt: The database is damaged.
        StoreFailed: An I/O error occurred.
        StoreClosed: The store was closed during the backup.
    """
    check_platform()
    if pages < 1:
        raise InvalidOption(f"pages must be at least 1, got {pages}", argument="pages")
    check_name(target, "backup target", "target")
    clock = clock or SystemClock()
    started = clock.monotonic()
    path = Path(target).absolute()
    part = path.with_name(f"{path.name}.part")
    step = _StepCallback(connection, lock, settle, progress)
    with _translate_errors(step, path), step.cleanup():
        source = step.find_source()
        _check_target(path, source, overwrite=overwrite)
        with _part_file(part) as fd:
            _copy(step, part, pages)
            copied, messages = _inspect(part, source)
            sync_descriptor(fd)
            _check_target(path, source, overwrite=overwrite)
            replace_file(part, path)
        _sync_folder(path)
    return BackupReport(path, copied, messages, clock.monotonic() - started)


@dataclass(eq=False, repr=False)
class _StepCallback:
    """SQLite's progress callback. Releases the writer lock between backup steps."""

    connection: sqlite3.Connection
    lock: Lock
    _settle: Callable[[], object] | None
    _progress: Callable[[int, int], object] | None
    thread_id: int = field(default_factory=threading.get_ident)
    source: str = ""
    interrupted: BaseException | None = None

    def acquire(self) -> None:
        """Acquire the writer lock and register this thread as its holder."""
        unguarded_holders.add(self.thread_id)
        self.lock.acquire()

    @contextmanager
    def cleanup(self) -> Iterator[None]:
        """Unregister this thread as a lock holder on exit, even after an interruption."""
        try:
            yield
        finally:
            unguarded_holders.discard(self.thread_id)

    def find_source(self) -> str:
        """Return the database path, or "" for an in-memory database."""
        self.acquire()
        try:
            rows = self.connection.execute("PRAGMA database_list").fetchall()
        finally:
            self.lock.release()
            unguarded_holders.discard(self.thread_id)
        self.source = next((file for _, name, file in rows if name == "main"), "")
        return self.source

    def __call__(self, _status: int, remaining: int, total: int) -> None:
        self.lock.release()
        try:
            unguarded_holders.discard(self.thread_id)
            if self._progress is not None:
                self._progress(total - remaining, total)
            time.sleep(_STEP_PAUSE_S)
        except BaseException as error:  # noqa: BLE001 - raised below, with the lock held
            self.interrupted = error
        while True:
            try:
                self.acquire()
                break
            except BaseException as error:  # noqa: BLE001 - Ctrl-C while waiting; raised below
                self.interrupted = error
        if self.interrupted is not None:
            raise self.interrupted
        self.require_no_transaction()

    def require_no_transaction(self) -> None:
        """Roll back an open transaction, whose uncommitted pages would otherwise be copied."""
        if self.connection.in_transaction and self._settle is not None:
            self._settle()
        if self.connection.in_transaction:
            raise StoreBusy(
                "cannot back up while an interrupted transaction is open",
                hint="retry the backup",
            )


def _copy(step: _StepCallback, part: Path, pages: int) -> None:
    # nolock: the partial file is private, and a network share may not support locks.
    uri = f"file:{quote(os.fsencode(part))}?nolock=1"
    with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as copy:
        # The last step commits while holding the writer lock, so it must not wait for the disk.
        # The file is synced before it is renamed.
        copy.execute("PRAGMA synchronous=OFF")
        copy.execute("PRAGMA journal_mode=OFF")
        step.acquire()
        try:
            step.require_no_transaction()
            step.connection.backup(unwrapped(copy), pages=pages, progress=step, sleep=_RETRY_S)
        finally:
            step.lock.release()
            unguarded_holders.discard(step.thread_id)


def _inspect(part: Path, source: str) -> tuple[int, int]:
    """Verify the finished copy and return its page and message counts."""
    uri = f"file:{quote(os.fsencode(part))}?mode=ro&immutable=1"
    with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as copy:
        found: str = copy.execute("PRAGMA quick_check(1)").fetchone()[0]
        if found != "ok":
            raise StoreCorrupt(f"cannot back up {source}: the database is damaged: {found}")
        pages: int = copy.execute("PRAGMA page_count").fetchone()[0]
        messages: int = copy.execute("SELECT count(*) FROM msg").fetchone()[0]
    return pages, messages


@contextmanager
def _part_file(part: Path) -> Iterator[int]:
    """Create and lock the partial file. Remove it on exit."""
    _remove_stale(part)
    try:
        fd = open_descriptor(part, os.O_RDWR | os.O_CREAT | os.O_EXCL, PRIVATE_MODE)
    except FileExistsError:
        raise _busy(part) from None
    try:
        _claim(part, fd)
        try:
            restore_owner_access(fd)
            yield fd
        finally:
            if is_same_file(part, fd):  # otherwise it was renamed to the target
                remove_file(part)
    finally:
        os.close(fd)


def _remove_stale(part: Path) -> None:
    """Remove the file of a killed backup. It is not reused, because it may not be private."""
    with suppress(FileNotFoundError):
        fd = open_descriptor(part, os.O_RDWR | NO_FOLLOW)
        try:
            _claim(part, fd)
            remove_file(part)
        finally:
            os.close(fd)


def _claim(part: Path, fd: int) -> None:
    # The file is another one if a backup has just renamed it.
    if not (lock_descriptor(fd, wait=False) and is_same_file(part, fd)):
        raise _busy(part)


def _busy(part: Path) -> StoreBusy:
    return StoreBusy(
        f"another backup is writing {part}",
        hint="wait for it, or choose another target",
        backup=str(part),
    )


def _check_target(path: Path, source: str, *, overwrite: bool) -> None:
    if not path.parent.is_dir():
        raise _invalid_path(
            path, f"its folder {path.parent} does not exist", "create the folder first"
        )
    if path.is_symlink() or (path.exists() and not path.is_file()):
        raise _invalid_path(path, "it is not a regular file", "pass a file path")
    if not path.exists():
        return
    if source and path.samefile(source):
        raise _invalid_path(path, "it is the database itself", "choose another name")
    if not overwrite:
        raise _invalid_path(
            path, "it exists", "choose another name, or pass --overwrite or overwrite=True"
        )
    for suffix in ("-wal", "-journal"):
        sibling = path.with_name(path.name + suffix)
        if sibling.exists() and not (suffix == "-wal" and _is_leftover_wal(path, sibling)):
            # SQLite would replay that log into the new file and corrupt it.
            reason = f"{sibling.name} exists, so the file is a database that may be in use"
            hint = "close the programs that use it, or choose another name"
            raise _invalid_path(path, reason, hint)


def _is_leftover_wal(path: Path, wal: Path) -> bool:
    """Return whether a WAL is empty and unused. Apple's SQLite leaves such files behind."""
    if wal.stat().st_size:
        return False
    # The WAL of an idle connection is empty too, but that connection holds a shared lock.
    uri = f"file:{quote(os.fsencode(path))}?mode=rw"
    try:
        with closing(sqlite3.connect(uri, uri=True, timeout=0, isolation_level=None)) as probe:
            probe.execute("PRAGMA locking_mode=EXCLUSIVE")
            probe.execute("BEGIN EXCLUSIVE")
    except sqlite3.Error:
        return False
    return True


def _invalid_path(path: Path, reason: str, hint: str) -> InvalidOption:
    return InvalidOption(f"backup target {path}: {reason}", hint=hint, argument="target")


@contextmanager
def _translate_errors(step: _StepCallback, path: Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if error is step.interrupted:  # raised by the caller's `progress`
            raise
        what = _translate(error, f"{step.source} to {path}")
        if what is None:
            raise
        hint = "no backup was written; the store is not affected"
        if isinstance(what, StoreFull):
            hint = f"free space in {path.parent} or choose another disk; the store is not affected"
        elif isinstance(what, StoreCorrupt):
            hint = "run `embedq check` on the database; earlier backups are unchanged"
        elif isinstance(error, OSError) and is_in_use(error):
            hint = f"{IN_USE_HINT}; or choose another target"
        raise type(what)(f"backup of {what.message}", hint=hint, backup=str(path)) from error


def _translate(error: Exception, what: str) -> StorageError | None:
    if isinstance(error, sqlite3.ProgrammingError):
        # A closed connection is the only possible cause here.
        return StoreClosed(f"{what}: the store was closed during the backup")
    if isinstance(error, sqlite3.Error):
        return translate_error(error, what)
    if isinstance(error, OSError):
        full = error.errno in {errno.ENOSPC, errno.EDQUOT}
        return (StoreFull if full else StoreFailed)(f"{what}: {error.strerror or error}")
    return None


def _sync_folder(path: Path) -> None:
    """Make the rename durable. The backup file exists even if this raises StoreFailed."""
    try:
        sync_folder(path.parent)
    except OSError as error:
        raise StoreFailed(
            f"backup {path}: syncing its folder failed: {error.strerror}",
            hint="the backup is complete but may not survive a power loss; check the disk",
        ) from error
