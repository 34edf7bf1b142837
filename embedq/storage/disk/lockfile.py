"""The lock file, which makes one process at a time the host of a database.

It also records the host's pid, epoch and socket, whether it shut down cleanly, and the facts that
reveal a restored database. A registry tracks the locks of this process, because classic POSIX
locks do not exclude their own process and are dropped if it reopens and closes the file. See
`embedq.platform.locks`.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import msgspec

from embedq.clock import Clock, to_ms
from embedq.errors import (
    ForkedBroker,
    InvalidOption,
    StorageError,
    StoreClosed,
    StoreFailed,
    StoreInUse,
)
from embedq.platform import locks
from embedq.platform.files import (
    LIST_LINKS,
    NO_FOLLOW,
    boot_id,
    open_descriptor,
    read_at,
    sync_descriptor,
    write_at,
)
from embedq.platform.permissions import restore_owner_access
from embedq.platform.processes import inner_pid, is_suspended
from embedq.storage import vacancy
from embedq.storage.disk.files import (
    PRIVATE_MODE,
    DatabaseFiles,
    check_files_unchanged,
    check_platform,
    is_same_file,
    translate_os_error,
)
from embedq.support import fork
from embedq.support.locks import new_lock
from embedq.version import __version__

_RECORD_BYTES: Final = 4096  # more than any record: a database path has at most 512 bytes
_TRIES: Final = 10
_RELEASE: Final = vacancy.release_number()
_LATEST_MS: Final = 253_402_300_799_999  # the end of year 9999, the limit of datetime

#: The lengths of `_Record.written`, in nanoseconds. A longer one is tried if a write was too slow.
_WRITE_PERIODS: Final = (10**6, 10**6, 10**7, 10**8, 10**9)

_Identity = tuple[int, int]


class Reservation(NamedTuple):
    """No host of this lock file has issued a seq above `seq` to a database with this `origin`."""

    origin: int
    seq: int


class WalStamp(NamedTuple):
    """The database's schema cookie and the WAL's salt after a checkpoint; see `disk.wal`."""

    cookie: int
    salt: int
    #: The cookie in the file itself, if a reader has blocked that checkpoint.
    earlier: int | None
    #: The WAL's salt when the host started.
    first_salt: int
    #: Whether the host syncs each commit before it writes the next one.
    syncs_commits: bool = False


class _Record(msgspec.Struct, frozen=True):
    """The content of the lock file: one line of JSON."""

    pid: Annotated[int, msgspec.Meta(ge=1)]
    started_ms: Annotated[int, msgspec.Meta(ge=0, le=_LATEST_MS)]
    clean: bool
    epoch: int | None = None
    boot_id: str | None = None
    version: str = ""
    socket: str | None = None
    crash_log: str = msgspec.field(default="", name="words")
    tcp: str | None = None
    reservation: Reservation | None = None
    stamp: WalStamp | None = None
    #: The period that contains the file's change time. That of a copy is later.
    written: tuple[int, int] = (0, 0)


class PreviousOwner(NamedTuple):
    """The lock file record of the previous host.

    Attributes:
        clean: Whether it shut down cleanly.
        same_boot: False if the machine has restarted since; None if unknown, as on macOS.
        epoch: Its epoch, if known.
        pid: Its process id, if known.
        crash_log: Its crash log status; see `embedq.storage.disk.crashlog`.
        reservation: Its last reservation, or None if the lock file may be outdated.
        stamp: Its stamp, or None if it did not finish opening the database.
    """

    clean: bool
    same_boot: bool | None
    epoch: int | None
    pid: int | None
    crash_log: str = ""
    reservation: Reservation | None = None
    stamp: WalStamp | None = None


UNKNOWN: Final = PreviousOwner(clean=False, same_boot=None, epoch=None, pid=None)


class _Owned:
    """The locks held by this process, by (device, inode) of the database and the lock file."""

    def __init__(self) -> None:
        self.lock = new_lock()
        self.identities: dict[_Identity, OwnerLock] = {}
        #: The descriptors of the lock files that `exclude_owners` holds.
        self.excluded: dict[_Identity, int] = {}
        fork.on_fork(self)  # `owner_of` takes the lock in processes that own nothing

    def forked_in_child(self) -> None:
        self.identities = {}
        self.excluded = {}


_owned = _Owned()


class OwnerLock:
    """The exclusive lock that the host of a database holds.

    It is released when the process exits, and forked children do not own it. Garbage collection
    does not release it, because the store's connections may still be open.
    """

    def __init__(self, files: DatabaseFiles, clock: Clock) -> None:
        self._files = files
        self._clock = clock
        self.guard = locks.DatabaseGuard(files.path)
        fork.on_fork(self.guard)
        self._fd = -1
        self._pid = 0
        self._record = _Record(pid=1, started_ms=0, clean=False)
        self.previous = UNKNOWN
        self._replaced: _Record | None = None

    @property
    def held(self) -> bool:
        """True between `acquire` and `release`, in the process that acquired it."""
        return self._fd >= 0 and self._pid == os.getpid()

    @property
    def crash_log(self) -> str:
        """The crash log status that was last passed to `mark`."""
        return self._record.crash_log

    def acquire(self) -> PreviousOwner:
        """Take the lock, and return the previous host's record. See `vacancy` for the only wait.

        Call this before opening the database. The new record is synced with `clean` set to false.

        Raises:
            StoreInUse: This or another process holds the lock.
            InvalidOption: The database has more than one hard link.
            StoreFull, StoreFailed: The lock file cannot be written.
        """
        fork.detect_fork()
        self._defer_to_other_release()
        with _owned.lock, self._translate_errors("take the lock"):
            self._check_not_owned()
            check_files_unchanged(self._files)
            self._refuse_hard_links()
            fd = self._open_locked()
            try:
                self._claim_database()
                self._record, self.previous = self._take_over(fd)
                identities = (self._identity, _identity(os.fstat(fd)))
            except BaseException:
                self.guard.close()
                _unlock_and_close(fd)
                raise
            self._fd, self._pid = fd, os.getpid()
            _owned.identities.update(dict.fromkeys(identities, self))
            fork.on_fork(self)
        return self.previous

    def mark(
        self,
        *,
        epoch: int | None = None,
        socket: str | None = None,
        crash_log: str | None = None,
        tcp: str | None = None,
        reservation: Reservation | None = None,
        stamp: WalStamp | None = None,
    ) -> None:
        """Write the given fields to the lock file, where other processes read them.

        Raises:
            ForkedBroker: This process is a forked child of the owner.
            StoreClosed: The lock is not held.
            StoreFull, StoreFailed: The lock file cannot be written.
        """
        with _owned.lock, self._translate_errors("write the lock file"):
            self._require_held()
            changes = {
                "epoch": epoch,
                "socket": socket,
                "crash_log": crash_log,
                "tcp": tcp,
                "reservation": reservation,
                "stamp": stamp,
            }
            self._rewrite({name: value for name, value in changes.items() if value is not None})

    def protect_wal(self) -> None:
        """Protect the WAL from other processes. The database must be open in WAL mode."""
        with self._translate_errors("lock the database"):
            self.guard.protect_wal()

    def confirm(self) -> None:
        """Verify that the lock is still effective. Called about once a second.

        Raises StoreFailed if the lock file was deleted or replaced, or another process holds it.
        """
        with _owned.lock, self._translate_errors("check the lock"):
            self._require_held()
            if not is_same_file(self._files.lock_path, self._fd):
                reason = "was deleted or replaced"
            elif not locks.is_still_locked(self._fd):
                # Possible only without OFD locks, after the application opened and closed the
                # file.
                reason = "was taken over by another process"
            else:
                return
            raise StoreFailed(
                f"database {self._files.path}: its lock file {self._files.lock_path} "
                f"{reason} while the store was open",
                hint="restart; do not delete, replace or open the .lock file of a running host",
            )

    def abandon(self) -> None:
        """Release the lock after a failed open.

        The next host still learns of an earlier crash, and of the stamp of the WAL that it left.
        """
        last = self._replaced
        kept = ("pid", "boot_id", "version", "stamp")
        try:
            if not self.previous.clean:
                with _owned.lock, self._translate_errors("write the lock file"):
                    self._rewrite(
                        {"boot_id": None}
                        if last is None
                        else {name: getattr(last, name) for name in kept}
                    )
        finally:
            self.release(clean=self.previous.clean)

    def release(self, *, clean: bool = True) -> None:
        """Release the lock, if held, after all connections of the store are closed.

        `clean` records a clean shutdown. The lock is released even if writing that record raises
        StoreFull or StoreFailed.
        """
        with _owned.lock, self._translate_errors("write the lock file"):
            if not self.held:
                return
            try:
                if clean:
                    self._rewrite({"clean": True, "socket": None})
            finally:
                fd, self._fd = self._fd, -1
                for identity in [key for key, own in _owned.identities.items() if own is self]:
                    del _owned.identities[identity]
                self.guard.close()
                _unlock_and_close(fd)

    def forked_in_child(self) -> None:
        """Close the inherited descriptor. The parent keeps its lock.

        Closing it later would drop the child's own lock if the child had become the host.
        """
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    @property
    def _identity(self) -> _Identity:
        return (self._files.device, self._files.inode)

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise translate_os_error(self._files.path, action, error) from error

    def _require_held(self) -> None:
        if self._pid not in {0, os.getpid()}:
            raise ForkedBroker(
                f"database {self._files.path} is owned by process {self._pid} and cannot be "
                f"used by its forked child {os.getpid()}"
            )
        if not self.held:
            raise StoreClosed(f"database {self._files.path} is not owned by this process")

    def _check_not_owned(self) -> None:
        identities = [self._identity]
        # A replaced database has a new inode but the same lock file, which must not be reopened.
        if self._files.lock_path.exists():
            identities.append(_identity(self._files.lock_path.stat()))
        for identity in identities:
            owner = _owned.identities.get(identity)
            if owner is not None:
                raise self._in_use(os.getpid(), owner._record)  # noqa: SLF001

    def _claim_database(self) -> None:
        other_host = self.guard.claim()
        if other_host is not None:
            raise self._in_use(other_host, None)

    def _refuse_hard_links(self) -> None:
        links = self._files.path.stat().st_nlink
        if links > 1:
            # A process that used another link would not share the lock file or the WAL.
            raise InvalidOption(
                f"database {self._files.path} has {links} hard links, expected 1",
                hint=f"remove the others; `{LIST_LINKS} {self._files.path}` lists them",
                argument="path",
            )

    def _defer_to_other_release(self) -> None:
        path = self._files.path
        try:
            last = owner_of(path)
        except StorageError:  # taking the lock reports the cause
            return
        if not (last and last.version) or vacancy.release_number(last.version) == _RELEASE:
            return
        if not vacancy.stays_vacant(lambda: (owner_of(path) or last).alive, vacancy.FILE_S):
            raise _in_use(path, owner_of(path))

    def _open_locked(self) -> int:
        path = self._files.lock_path
        flags = os.O_RDWR | os.O_CREAT | NO_FOLLOW
        for _ in range(_TRIES):
            fd = open_descriptor(path, flags, PRIVATE_MODE)
            try:
                if self._try_acquire(fd):
                    return fd
            except BaseException:
                _unlock_and_close(fd)
                raise
            # The lock was released or the file was replaced between two calls. Retry.
            _unlock_and_close(fd)
        raise StoreInUse(f"database {self._files.path}: the lock holder keeps changing")

    def _try_acquire(self, fd: int) -> bool:
        if locks.try_lock(fd):
            return is_same_file(self._files.lock_path, fd)
        holder = locks.holder(fd)
        if holder is not None:
            raise self._in_use(holder, _read(fd))
        return False

    def _take_over(self, fd: int) -> tuple[_Record, PreviousOwner]:
        last, boot = _read(fd), boot_id()
        previous, self._replaced = UNKNOWN, last
        if last is not None:
            known = last.boot_id is not None and boot is not None
            same = last.boot_id == boot if known else None
            # A power loss can discard the latest writes, and a disk snapshot looks the same.
            is_current = _is_original(fd, last) and (last.clean or same is not False)
            reservation = last.reservation if is_current else None
            previous = PreviousOwner(
                last.clean, same, last.epoch, last.pid, last.crash_log, reservation, last.stamp
            )
        restore_owner_access(fd)  # after `_is_original`, because it sets the change time
        record = _Record(
            pid=os.getpid(),
            started_ms=to_ms(self._clock.time()),
            clean=False,
            epoch=previous.epoch,  # preserved in case this process dies while opening
            boot_id=boot,
            version=__version__,
            crash_log=previous.crash_log,
            reservation=previous.reservation,
        )
        _write(fd, record)
        # Sync before the database changes, or a stale `clean` could hide damage after a power
        # loss.
        sync_descriptor(fd)
        return record, previous

    def _rewrite(self, changes: dict[str, object]) -> None:
        record = msgspec.structs.replace(self._record, **changes)
        _write(self._fd, record)
        self._record = record

    def _in_use(self, pid: int, record: _Record | None) -> StoreInUse:
        holder, hint = f"process {pid}", None
        if pid == 0:
            # The recorded pid is meaningless in this pid namespace.
            holder = "a process in another container"
        elif pid == os.getpid():
            holder, hint = "this process", "share one Broker, or close the first one"
        elif is_suspended(pid):
            holder, hint = f"suspended process {pid}", resume_hint(pid)
        current = _written_by(pid, record)
        when = ""
        if current is not None:
            started = datetime.fromtimestamp(current.started_ms / 1000, UTC)
            when = f", since {started:%Y-%m-%d %H:%M:%S} UTC"
        return StoreInUse(
            f"database {self._files.path} is in use by {holder}{when}",
            pid=pid or None,
            hint=hint,
            started_ms=current.started_ms if current else None,
            epoch=current.epoch if current else None,
            socket=current.socket if current else None,
        )


def resume_hint(pid: int) -> str:
    """Return the advice for a suspended host."""
    return f"resume it with `fg` or `kill -CONT {pid}`, or end it so that another process can host"


def _identity(found: os.stat_result) -> _Identity:
    return (found.st_dev, found.st_ino)


def _unlock_and_close(fd: int) -> None:
    try:
        locks.unlock(fd)
    finally:
        os.close(fd)


def _read(fd: int) -> _Record | None:
    # Read only the first line: the end of a longer record remains until the file is truncated.
    line = read_at(fd, _RECORD_BYTES, 0).partition(b"\n")[0]
    try:
        return msgspec.convert(json.loads(line), type=_Record)
    except (ValueError, RecursionError):  # empty or invalid
        return None


def _changed_ns(fd: int) -> int:
    found = os.fstat(fd)
    return max(found.st_ctime_ns, found.st_mtime_ns)  # on Windows, the first is the creation time


def _is_original(fd: int, record: _Record) -> bool:
    """Return whether the file is the one to which `record` was written, rather than a copy."""
    start, end = record.written
    return start <= _changed_ns(fd) <= end


def _write(fd: int, record: _Record) -> None:
    """Write a record with the time of that write, which no program can give to a copy."""
    for period in _WRITE_PERIODS:
        start = _changed_ns(fd)
        record = msgspec.structs.replace(record, written=(start, start + period))
        _write_line(fd, record)
        if _is_original(fd, record):
            return


def _write_line(fd: int, record: _Record) -> None:
    # json, not msgspec: a socket path may contain bytes that are not UTF-8.
    line = json.dumps(msgspec.to_builtins(record)).encode("ascii") + b"\n"
    # Overwrite in place, because the lock belongs to this inode. Reusing the allocated block also
    # works on a full disk.
    if write_at(fd, line, 0) != len(line):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.ftruncate(fd, len(line))


class Owner(NamedTuple):
    """The current host of a database or, if `alive` is false, the last one.

    Unknown values are None, including the `pid` of a host in another container. `socket` is the
    IPC endpoint of a live host. See `PreviousOwner` for `clean` and `same_boot`.
    """

    alive: bool
    pid: int | None
    started_ms: int | None
    epoch: int | None
    version: str
    clean: bool
    same_boot: bool | None
    socket: str | None = None
    #: The host's `endpoint` setting, or an empty string if it has none.
    tcp: str | None = None


def owner_of(path: str | os.PathLike[str]) -> Owner | None:
    """Return the current or last host of a database, or None if there is no lock file.

    Raises StoreFailed if the lock file cannot be read.
    """
    check_platform()
    fork.detect_fork()
    lock = _lock_path(path)
    try:
        with _owned.lock:
            own = _owned.identities.get(_identity(lock.stat()))
            if own is not None:
                return _describe_owner(own._record, os.getpid())  # noqa: SLF001
            fd = open_descriptor(lock, os.O_RDONLY | NO_FOLLOW)
            try:
                return _describe_owner(_read(fd), locks.holder(fd))
            finally:
                os.close(fd)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise translate_os_error(Path(path), "read the lock file", error) from error


def recorded_stamp(path: Path) -> tuple[bool, WalStamp | None]:
    """Return whether a database's lock file has a record, and its stamp. Raises OSError."""
    fork.detect_fork()
    lock = _lock_path(path)
    with _owned.lock:
        try:
            identity = _identity(lock.stat())
        except FileNotFoundError:
            return False, None
        record: _Record | None
        if (own := _owned.identities.get(identity)) is not None:
            record = own._record  # noqa: SLF001
        elif identity in _owned.excluded:
            record = _read(_owned.excluded[identity])
        else:
            fd = open_descriptor(lock, os.O_RDONLY | NO_FOLLOW)
            try:
                record = _read(fd)
            finally:
                os.close(fd)
    return (False, None) if record is None else (True, record.stamp)


@contextmanager
def exclude_owners(path: str | os.PathLike[str]) -> Iterator[None]:
    """Prevent any process from becoming the host, without changing the lock file.

    Does nothing if there is no lock file. Raises StoreInUse if a host is running.
    """
    found = owner_of(path)
    if found is None:
        yield
        return
    if found.alive:
        raise _in_use(path, found)
    try:
        fd = open_descriptor(_lock_path(path), os.O_RDWR | NO_FOLLOW)
    except OSError as error:
        raise translate_os_error(Path(path), "take the lock", error) from error
    identity = _identity(os.fstat(fd))
    try:
        if not locks.try_lock(fd):
            raise _in_use(path, owner_of(path))
        _owned.excluded[identity] = fd
        yield
    finally:
        with _owned.lock:
            if _owned.excluded.get(identity) == fd:
                del _owned.excluded[identity]
        _unlock_and_close(fd)


def _lock_path(path: str | os.PathLike[str]) -> Path:
    real = Path(os.path.realpath(path))
    return real.with_name(f"{real.name}.lock")


def _written_by(holder: int | None, record: _Record | None) -> _Record | None:
    """Return `record`, or None if the holder of the lock has not written its own yet."""
    if record is None or not holder or record.pid == holder:
        return record
    return record if record.pid == inner_pid(holder) else None


def _describe_owner(record: _Record | None, holder: int | None) -> Owner:
    known = _written_by(holder, record)
    boot = boot_id()
    same = None
    if known is not None and known.boot_id is not None and boot is not None:
        same = known.boot_id == boot
    pid = holder if holder is not None else (known.pid if known is not None else None)
    return Owner(
        alive=holder is not None,
        pid=pid or None,
        started_ms=known.started_ms if known is not None else None,
        epoch=known.epoch if known is not None else None,
        version=known.version if known is not None else "",
        clean=known is not None and known.clean,
        same_boot=same,
        socket=known.socket if known is not None and holder is not None else None,
        tcp=known.tcp if known is not None else None,
    )


def _in_use(path: str | os.PathLike[str], owner: Owner | None) -> StoreInUse:
    pid = owner.pid if owner is not None else None
    holder = "another process" if pid is None else f"process {pid}"
    return StoreInUse(f"database {os.fspath(path)} is in use by {holder}", pid=pid)
