"""The lock file: exclusion, the previous host's record, and forks."""

import errno
import fcntl
import os
import stat
from pathlib import Path

import pytest

from embedq.clock import SystemClock, VirtualClock
from embedq.errors import InvalidOption, StoreClosed, StoreFailed, StoreFull, StoreInUse
from embedq.storage import lockfile, locks
from embedq.storage.files import prepare
from embedq.storage.lockfile import OwnerLock
from tests.storage.rivals import OWNER, program, rival, say


@pytest.fixture
def placed(tmp_path):
    return prepare(tmp_path / "shop.db")


@pytest.fixture
def without_ofd_locks(monkeypatch):
    monkeypatch.delattr(fcntl, "F_OFD_SETLK", raising=False)
    monkeypatch.delattr(fcntl, "F_OFD_GETLK", raising=False)


@pytest.fixture
def lock(placed):
    lock = OwnerLock(placed, VirtualClock())
    yield lock
    lock.release(clean=False)


def test_store_in_use_describes_the_owner(placed, lock):
    lock.acquire()
    lock.mark(epoch=7, socket="/run/shop.7")
    told = rival(placed.path)
    assert told["code"] == "store_in_use"
    assert told["pid"] == os.getpid()
    assert told["epoch"] == 7
    assert told["socket"] == "/run/shop.7"
    assert told["started_ms"] == 1_700_000_000_000
    assert f"process {os.getpid()}, since 2023-11-14 22:13:20 UTC" in told["text"]
    assert "hint: " in told["text"]


def test_refused_contender_does_not_change_the_lock_file(placed, lock):
    lock.acquire()
    before = placed.lock_path.read_bytes()
    assert rival(placed.path)["code"] == "store_in_use"
    assert rival(placed.path)["code"] == "store_in_use"
    assert placed.lock_path.read_bytes() == before


def other_name(placed, kind):
    other = placed.path.with_name("other.db")
    if kind == "same name":
        return placed.path
    if kind == "symbolic link":
        other.symlink_to(placed.path)
    else:
        other.hardlink_to(placed.path)
    return other


@pytest.mark.parametrize("kind", ["same name", "symbolic link", "hard link"])
def test_same_file_cannot_be_locked_twice_under_any_name(placed, lock, kind):
    lock.acquire()
    second = OwnerLock(prepare(other_name(placed, kind)), SystemClock())
    with pytest.raises(StoreInUse, match="this process already") as caught:
        second.acquire()
    assert caught.value.pid == os.getpid()
    assert "close the first" in caught.value.hint
    assert not second.held
    second.release()
    assert lock.held
    # Other processes reject the hard link before they try the lock.
    expected = "invalid_option" if kind == "hard link" else "store_in_use"
    assert rival(placed.path)["code"] == expected


def test_hard_linked_database_is_rejected(placed, lock):
    other_name(placed, "hard link")
    with pytest.raises(InvalidOption, match="2 names"):
        lock.acquire()
    assert rival(placed.path.with_name("other.db"))["code"] == "invalid_option"
    assert not lock.held


def test_acquiring_twice_is_refused_and_keeps_the_lock(placed, lock):
    lock.acquire()
    with pytest.raises(StoreInUse):
        lock.acquire()
    assert lock.held
    assert rival(placed.path)["code"] == "store_in_use"


def test_replacing_the_database_does_not_drop_the_lock(placed, lock):
    lock.acquire()
    placed.path.rename(placed.path.with_name("old.db"))
    second = OwnerLock(prepare(placed.path), SystemClock())
    with pytest.raises(StoreInUse):
        second.acquire()
    assert rival(placed.path)["code"] == "store_in_use"


def test_database_deleted_after_prepare_is_detected(placed, lock):
    placed.path.unlink()
    with pytest.raises(StoreFailed, match="deleted"):
        lock.acquire()


def test_two_different_databases_have_two_owners(tmp_path, lock):
    lock.acquire()
    other = OwnerLock(prepare(tmp_path / "other.db"), SystemClock())
    other.acquire()
    assert lock.held
    assert other.held
    other.release()
    assert lock.held


def test_unreferenced_lock_stays_held(placed):
    OwnerLock(placed, SystemClock()).acquire()  # the reference is dropped
    with pytest.raises(StoreInUse):
        OwnerLock(placed, SystemClock()).acquire()
    lockfile._owned.identities[(placed.device, placed.inode)].release()


@pytest.mark.usefixtures("without_ofd_locks")
def test_closing_the_lock_file_drops_a_classic_lock(placed, lock):
    lock.acquire()
    assert rival(placed.path)["code"] == "store_in_use"
    os.close(os.open(placed.lock_path, os.O_RDONLY))
    assert rival(placed.path)["code"] == "owner"


@pytest.mark.usefixtures("without_ofd_locks")
def test_confirm_restores_a_dropped_lock(placed, lock):
    lock.acquire()
    os.close(os.open(placed.lock_path, os.O_RDONLY))
    lock.confirm()
    assert rival(placed.path)["code"] == "store_in_use"


@pytest.mark.usefixtures("without_ofd_locks")
def test_confirm_fails_when_another_process_has_taken_the_lost_lock(placed, lock):
    lock.acquire()
    os.close(os.open(placed.lock_path, os.O_RDONLY))
    with program(OWNER + "attempt(); sys.stdin.read()", placed.path) as thief:
        assert say(thief)["code"] == "owner"
        with pytest.raises(StoreFailed, match="taken over") as caught:
            lock.confirm()
    assert "lock" in caught.value.hint


@pytest.mark.parametrize("replaced", [True, False])
def test_confirm_notices_a_deleted_lock_file(placed, lock, replaced):
    lock.acquire()
    lock.confirm()
    placed.lock_path.unlink()
    if replaced:
        placed.lock_path.touch()
    with pytest.raises(StoreFailed, match="deleted or replaced"):
        lock.confirm()


def test_confirm_reports_os_errors(lock, monkeypatch):
    lock.acquire()

    def broken(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(fcntl, "lockf", broken)
    with pytest.raises(StoreFailed, match="Input/output"):
        lock.confirm()


def test_the_lock_file_is_private_and_not_inherited(placed, lock):
    before = os.umask(0o777)
    try:
        lock.acquire()
    finally:
        os.umask(before)
    assert stat.S_IMODE(placed.lock_path.stat().st_mode) == 0o600
    assert not os.get_inheritable(lock._fd)


def test_acquire_retries_if_the_lock_file_is_deleted_concurrently(placed, lock, monkeypatch):
    real = locks.try_lock
    seen: list[int] = []

    def late(fd):
        if not seen:
            placed.lock_path.unlink()
        seen.append(fd)
        return real(fd)

    monkeypatch.setattr(locks, "try_lock", late)
    lock.acquire()
    assert len(seen) == 2
    assert rival(placed.path)["code"] == "store_in_use"


def test_acquire_gives_up_after_repeated_races(lock, monkeypatch):
    monkeypatch.setattr(locks, "try_lock", lambda _: False)
    with pytest.raises(StoreInUse, match="changes hands") as caught:
        lock.acquire()
    assert caught.value.pid is None


_SILENT = """
import fcntl
fd = os.open(sys.argv[1] + ".lock", os.O_RDWR)
fcntl.lockf(fd, fcntl.LOCK_EX)
line(pid=os.getpid())
sys.stdin.read()
"""


def test_owner_pid_is_reported_before_its_record_is_written(placed, lock):
    lock.acquire()
    lock.release()
    with program(OWNER + _SILENT, placed.path) as owner:
        pid = say(owner)["pid"]
        with pytest.raises(StoreInUse, match=f"process {pid}") as caught:
            lock.acquire()
    assert caught.value.pid == pid
    assert "since" not in str(caught.value)  # that would be the previous owner's time


def test_owner_in_another_container_is_not_confused_with_this_process(placed, lock, monkeypatch):
    lock.acquire()
    lock.release()  # the record now has this pid, which another container could share
    with program(OWNER + _SILENT, placed.path) as owner:
        say(owner)
        monkeypatch.setattr(locks, "holder", lambda _: 0)
        with pytest.raises(StoreInUse, match="another container, since 2023") as caught:
            lock.acquire()
    assert caught.value.pid is None


@pytest.mark.parametrize(
    ("call", "number", "kind"),
    [
        ("pwrite", errno.ENOSPC, StoreFull),
        ("pwrite", errno.EIO, StoreFailed),
        ("fsync", errno.EIO, StoreFailed),
        ("open", errno.EACCES, StoreFailed),
    ],
)
def test_lock_is_released_if_the_record_cannot_be_written(
    placed, lock, monkeypatch, call, number, kind
):
    def broken(*_):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, call, broken)
        with pytest.raises(kind) as caught:
            lock.acquire()
    assert str(placed.path) in str(caught.value)
    assert not lock.held
    assert rival(placed.path)["code"] == "owner"
    lock.acquire()


def test_a_short_write_counts_as_a_full_disk(lock, monkeypatch):
    lock.acquire()
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda *_: 3)
        with pytest.raises(StoreFull):
            lock.mark(epoch=1)


def test_release_unlocks_even_if_writing_fails(placed, lock, monkeypatch):
    lock.acquire()

    def broken(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", broken)
        with pytest.raises(StoreFailed):
            lock.release()
    assert not lock.held
    told = rival(placed.path)
    assert told["code"] == "owner"
    assert told["previous"][0] is False
    lock.acquire()


def test_releasing_twice_or_never_acquired_does_nothing(placed):
    lock = OwnerLock(placed, SystemClock())
    lock.release()
    assert not placed.lock_path.exists()
    lock.acquire()
    lock.release()
    lock.release()
    assert not lock.held


@pytest.mark.parametrize("use", [OwnerLock.mark, OwnerLock.confirm])
def test_a_lock_that_is_not_held_cannot_be_used(placed, use):
    lock = OwnerLock(placed, SystemClock())
    with pytest.raises(StoreClosed):
        use(lock)
    lock.acquire()
    lock.release()
    with pytest.raises(StoreClosed):
        use(lock)


def open_descriptors():
    return len(list(Path("/dev/fd").iterdir()))


def test_no_descriptor_is_leaked(placed, lock):
    before = open_descriptors()
    lock.acquire()
    with pytest.raises(StoreInUse):
        OwnerLock(placed, SystemClock()).acquire()
    lock.release()
    with program(OWNER + "attempt(); sys.stdin.read()", placed.path) as owner:
        say(owner)
        with pytest.raises(StoreInUse):
            lock.acquire()
    after = open_descriptors()
    assert after == before
