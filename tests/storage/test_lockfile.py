"""The lock file: exclusion, the previous host's record, and forks."""

import errno
import json
import os
import subprocess
import sys

import pytest

import embedq
from embedq.clock import SystemClock, VirtualClock
from embedq.errors import InvalidOption, StoreClosed, StoreFailed, StoreFull, StoreInUse
from embedq.platform import locks
from embedq.storage.disk import lockfile
from embedq.storage.disk.files import prepare
from embedq.storage.disk.lockfile import (
    UNKNOWN,
    OwnerLock,
    PreviousOwner,
    exclude_owners,
    owner_of,
)
from tests.platforms import LINUX, WINDOWS, needs, require, windows_only
from tests.storage.file_modes import mode
from tests.storage.lock_contenders import OWNER, program, read_json, run, try_lock_in_subprocess

#: Only Linux has a boot id.
SAME_BOOT = True if LINUX else None


@pytest.fixture
def without_ofd_locks(monkeypatch):
    require("POSIX record locks")
    for command in ("F_OFD_SETLK", "F_OFD_GETLK"):
        monkeypatch.setattr(f"fcntl.{command}", 9999, raising=False)  # the kernel returns EINVAL


@pytest.fixture
def lock(db_files):
    lock = OwnerLock(db_files, VirtualClock())
    yield lock
    lock.release(clean=False)


def test_store_in_use_describes_the_owner(db_files, lock):
    lock.acquire()
    lock.mark(epoch=7, socket="/run/shop.7")
    reported = try_lock_in_subprocess(db_files.path)
    assert reported["code"] == "store_in_use"
    assert reported["pid"] == os.getpid()
    assert reported["epoch"] == 7
    assert reported["socket"] == "/run/shop.7"
    assert reported["started_ms"] == 1_700_000_000_000
    assert f"process {os.getpid()}, since 2023-11-14 22:13:20 UTC" in reported["text"]
    assert "hint: " in reported["text"]


@pytest.mark.slow
def test_refused_contender_does_not_change_the_lock_file(db_files, lock):
    lock.acquire()
    before = db_files.lock_path.read_bytes()
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"
    assert db_files.lock_path.read_bytes() == before


def other_name(db_files, kind):
    other = db_files.path.with_name("other.db")
    if kind == "same name":
        return db_files.path
    if kind == "symbolic link":
        other.symlink_to(db_files.path)
    else:
        other.hardlink_to(db_files.path)
    return other


@pytest.mark.parametrize(
    "kind",
    [
        "same name",
        pytest.param("symbolic link", marks=needs("unprivileged symbolic links")),
        "hard link",
    ],
)
def test_same_file_cannot_be_locked_twice_under_any_name(db_files, lock, kind):
    lock.acquire()
    second = OwnerLock(prepare(other_name(db_files, kind)), SystemClock())
    with pytest.raises(StoreInUse) as caught:
        second.acquire()
    assert caught.value.pid == os.getpid()
    assert "close the first" in caught.value.hint
    assert not second.held
    second.release()
    assert lock.held
    # Other processes reject the hard link before they try the lock.
    expected = "invalid_option" if kind == "hard link" else "store_in_use"
    assert try_lock_in_subprocess(db_files.path)["code"] == expected


def test_hard_linked_database_is_rejected(db_files, lock):
    other_name(db_files, "hard link")
    with pytest.raises(InvalidOption, match="2 hard links"):
        lock.acquire()
    assert try_lock_in_subprocess(db_files.path.with_name("other.db"))["code"] == "invalid_option"
    assert not lock.held


def test_acquiring_twice_is_refused_and_keeps_the_lock(db_files, lock):
    lock.acquire()
    with pytest.raises(StoreInUse):
        lock.acquire()
    assert lock.held
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"


@needs("renaming of open files")
def test_replacing_the_database_does_not_drop_the_lock(db_files, lock):
    lock.acquire()
    db_files.path.rename(db_files.path.with_name("old.db"))
    second = OwnerLock(prepare(db_files.path), SystemClock())
    with pytest.raises(StoreInUse):
        second.acquire()
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"


def test_database_deleted_after_prepare_is_detected(db_files, lock):
    db_files.path.unlink()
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


def test_unreferenced_lock_stays_held(db_files):
    OwnerLock(db_files, SystemClock()).acquire()  # the reference is dropped
    with pytest.raises(StoreInUse):
        OwnerLock(db_files, SystemClock()).acquire()
    lockfile._owned.identities[(db_files.device, db_files.inode)].release()


@pytest.mark.slow
@pytest.mark.usefixtures("without_ofd_locks")
def test_closing_the_lock_file_drops_a_classic_lock(db_files, lock):
    lock.acquire()
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"
    os.close(os.open(db_files.lock_path, os.O_RDONLY))
    assert try_lock_in_subprocess(db_files.path)["code"] == "owner"


@pytest.mark.usefixtures("without_ofd_locks")
def test_confirm_restores_a_dropped_lock(db_files, lock):
    lock.acquire()
    os.close(os.open(db_files.lock_path, os.O_RDONLY))
    lock.confirm()
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"


@pytest.mark.usefixtures("without_ofd_locks")
def test_confirm_fails_when_another_process_has_taken_the_lost_lock(db_files, lock):
    lock.acquire()
    os.close(os.open(db_files.lock_path, os.O_RDONLY))
    with program(OWNER + "attempt(); sys.stdin.read()", db_files.path) as contender:
        assert read_json(contender)["code"] == "owner"
        with pytest.raises(StoreFailed, match="taken over") as caught:
            lock.confirm()
    assert "lock" in caught.value.hint


def remove(path):
    if WINDOWS:  # where a deleted file can keep its name until it is closed
        path.rename(path.with_name("removed"))
    else:
        path.unlink()


@pytest.mark.parametrize("replaced", [True, False])
def test_confirm_notices_a_deleted_lock_file(db_files, lock, replaced):
    lock.acquire()
    lock.confirm()
    remove(db_files.lock_path)
    if replaced:
        db_files.lock_path.touch()
    with pytest.raises(StoreFailed, match="deleted or replaced"):
        lock.confirm()


def test_confirm_reports_os_errors(lock, monkeypatch):
    lock.acquire()

    def broken(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(*(locks, "is_still_locked") if WINDOWS else ("fcntl.lockf",), broken)
    with pytest.raises(StoreFailed, match="Input/output"):
        lock.confirm()


def test_the_lock_file_is_private_and_not_inherited(db_files, lock):
    before = os.umask(0o777)
    try:
        lock.acquire()
    finally:
        os.umask(before)
    assert mode(db_files.lock_path) == 0o600
    assert not os.get_inheritable(lock._fd)


def test_acquire_retries_if_the_lock_file_is_deleted_concurrently(db_files, lock, monkeypatch):
    real = locks.try_lock
    seen: list[int] = []

    def late(fd):
        if not seen:
            remove(db_files.lock_path)
        seen.append(fd)
        return real(fd)

    monkeypatch.setattr(locks, "try_lock", late)
    lock.acquire()
    assert len(seen) == 2
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"


def test_acquire_gives_up_after_repeated_races(lock, monkeypatch):
    monkeypatch.setattr(locks, "try_lock", lambda _: False)
    with pytest.raises(StoreInUse) as caught:
        lock.acquire()
    assert caught.value.pid is None


_SILENT = """
fd = os.open(sys.argv[1] + ".lock", os.O_RDWR)
if sys.platform == "win32":
    from embedq.platform.locks import try_lock
    assert try_lock(fd)
else:
    import fcntl
    fcntl.lockf(fd, fcntl.LOCK_EX)
line(pid=os.getpid())
sys.stdin.read()
"""


def test_owner_pid_is_reported_before_its_record_is_written(db_files, lock):
    lock.acquire()
    lock.release()
    with program(OWNER + _SILENT, db_files.path) as owner:
        pid = read_json(owner)["pid"]
        with pytest.raises(StoreInUse, match=f"process {pid}") as caught:
            lock.acquire()
    assert caught.value.pid == pid
    assert "since" not in str(caught.value)  # that would be the previous owner's time


def test_owner_in_another_container_is_not_confused_with_this_process(db_files, lock, monkeypatch):
    lock.acquire()
    lock.release()  # the record now has this pid, which another container could share
    with program(OWNER + _SILENT, db_files.path) as owner:
        read_json(owner)
        monkeypatch.setattr(locks, "holder", lambda _: 0)
        with pytest.raises(StoreInUse, match="another container, since 2023") as caught:
            lock.acquire()
    assert caught.value.pid is None


@pytest.mark.parametrize(
    ("call", "number", "kind"),
    [
        ("write_at", errno.ENOSPC, StoreFull),
        ("write_at", errno.EIO, StoreFailed),
        ("sync_descriptor", errno.EIO, StoreFailed),
        ("open_descriptor", errno.EACCES, StoreFailed),
    ],
)
def test_lock_is_released_if_the_record_cannot_be_written(
    db_files, lock, monkeypatch, call, number, kind
):
    def broken(*_):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(lockfile, call, broken)
        with pytest.raises(kind) as caught:
            lock.acquire()
    assert str(db_files.path) in str(caught.value)
    assert not lock.held
    assert try_lock_in_subprocess(db_files.path)["code"] == "owner"
    lock.acquire()


def test_a_short_write_counts_as_a_full_disk(lock, monkeypatch):
    lock.acquire()
    with monkeypatch.context() as patch:
        patch.setattr(lockfile, "write_at", lambda *_: 3)
        with pytest.raises(StoreFull):
            lock.mark(epoch=1)


def test_release_unlocks_even_if_writing_fails(db_files, lock, monkeypatch):
    lock.acquire()

    def broken(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(lockfile, "write_at", broken)
        with pytest.raises(StoreFailed):
            lock.release()
    assert not lock.held
    reported = try_lock_in_subprocess(db_files.path)
    assert reported["code"] == "owner"
    assert reported["previous"][0] is False
    lock.acquire()


def test_releasing_twice_or_never_acquired_does_nothing(db_files):
    lock = OwnerLock(db_files, SystemClock())
    lock.release()
    assert not db_files.lock_path.exists()
    lock.acquire()
    lock.release()
    lock.release()
    assert not lock.held


@pytest.mark.parametrize("use", [OwnerLock.mark, OwnerLock.confirm])
def test_a_lock_that_is_not_held_cannot_be_used(db_files, use):
    lock = OwnerLock(db_files, SystemClock())
    with pytest.raises(StoreClosed):
        use(lock)
    lock.acquire()
    lock.release()
    with pytest.raises(StoreClosed):
        use(lock)


def open_descriptors():
    return sum(map(os.path.exists, range(1024)))


def test_no_descriptor_is_leaked(db_files, lock):
    before = open_descriptors()
    lock.acquire()
    with pytest.raises(StoreInUse):
        OwnerLock(db_files, SystemClock()).acquire()
    lock.release()
    with program(OWNER + "attempt(); sys.stdin.read()", db_files.path) as owner:
        read_json(owner)
        with pytest.raises(StoreInUse):
            lock.acquire()
    after = open_descriptors()
    assert after == before


@windows_only
@pytest.mark.parametrize("pid", [1, 4, 65536, 2**31 + 12, 2**32 - 1])
def test_any_pid_is_found_and_the_file_stays_readable(db_files, monkeypatch, pid):
    db_files.path.write_bytes(b"content")
    with db_files.path.open("r+b") as owner, db_files.path.open("rb") as other:
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: pid)
            assert locks.try_lock(owner.fileno())
            assert not locks.try_lock(other.fileno())
            assert locks.holder(other.fileno()) == pid
            assert other.read() == b"content"
            locks.unlock(owner.fileno())
        assert locks.holder(other.fileno()) is None
        assert locks.try_lock(other.fileno())


def test_owner_of_is_none_without_a_lock_file(db_files):
    assert owner_of(db_files.path) is None
    assert not db_files.lock_path.exists()


def test_owner_of_reports_this_process_without_dropping_the_lock(db_files, lock):
    lock.acquire()
    lock.mark(epoch=7)
    found = owner_of(db_files.path)
    assert found is not None
    assert (found.alive, found.pid, found.epoch) == (True, os.getpid(), 7)
    assert found.started_ms == 1_700_000_000_000
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"


@pytest.mark.parametrize("clean", [True, False])
def test_owner_of_reports_how_the_last_host_exited(db_files, lock, clean):
    lock.acquire()
    lock.release(clean=clean)
    before = db_files.lock_path.read_bytes()
    found = owner_of(db_files.path)
    assert found is not None
    assert (found.alive, found.clean, found.pid) == (False, clean, os.getpid())
    assert found.same_boot in {True, None}
    assert db_files.lock_path.read_bytes() == before


def test_owner_of_ignores_an_invalid_record(db_files):
    db_files.lock_path.write_bytes(b"\xff{")
    found = owner_of(db_files.path)
    assert found is not None
    assert (found.alive, found.pid, found.clean, found.same_boot) == (False, None, False, None)


@pytest.mark.slow
def test_exclude_owners_does_not_change_the_lock_file(db_files, lock):
    lock.acquire()
    lock.release(clean=False)
    before = db_files.lock_path.read_bytes()
    with exclude_owners(db_files.path):
        assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"
    assert db_files.lock_path.read_bytes() == before
    assert try_lock_in_subprocess(db_files.path)["code"] == "owner"


def test_exclude_owners_fails_if_a_host_is_running(db_files, lock):
    lock.acquire()
    with pytest.raises(StoreInUse) as caught, exclude_owners(db_files.path):
        raise AssertionError
    assert caught.value.pid == os.getpid()
    assert try_lock_in_subprocess(db_files.path)["code"] == "store_in_use"


def test_exclude_owners_does_not_create_a_lock_file(db_files):
    with exclude_owners(db_files.path):
        assert not db_files.lock_path.exists()


def content(db_files):
    return json.loads(db_files.lock_path.read_text())


def test_a_new_store_has_no_previous_owner(lock):
    assert lock.acquire() == lock.previous == UNKNOWN


def test_clean_release_is_recorded_with_its_epoch(db_files, lock):
    lock.acquire()
    lock.mark(epoch=3, socket="/run/shop.3")
    lock.release()
    left = content(db_files)
    assert left["clean"]
    assert left["socket"] is None
    assert left["version"] == embedq.__version__
    assert lock.acquire() == PreviousOwner(
        clean=True, same_boot=SAME_BOOT, epoch=3, pid=os.getpid()
    )


def test_record_is_unclean_while_locked(db_files, lock):
    lock.acquire()
    lock.release()
    lock.acquire()
    assert not content(db_files)["clean"]
    lock.confirm()


def test_unclean_release_is_recorded(lock):
    lock.acquire()
    lock.release(clean=False)
    assert not lock.acquire().clean


@pytest.mark.reliability
@pytest.mark.essential
def test_a_killed_owner_frees_the_store_at_once_and_leaves_it_unclean(db_files, lock):
    body = "lock = attempt(); lock.mark(epoch=9); line(marked=True); sys.stdin.read()"
    with program(OWNER + body, db_files.path) as owner:
        pid = read_json(owner)["pid"]
        read_json(owner)
        with pytest.raises(StoreInUse, match=f"process {pid}"):
            lock.acquire()
        owner.kill()
        owner.wait(60)
        left = lock.acquire()
    assert left == PreviousOwner(clean=False, same_boot=SAME_BOOT, epoch=9, pid=pid)


def test_epoch_is_preserved_if_the_owner_dies_while_opening(lock):
    lock.acquire()
    lock.mark(epoch=4)
    lock.release(clean=False)
    lock.acquire()
    lock.release(clean=False)
    assert lock.acquire().epoch == 4


@pytest.mark.parametrize(
    ("then", "now", "same"),
    [("a", "a", True), ("a", "b", False), (None, "b", None), ("a", None, None)],
)
@needs("a boot id")
def test_reboot_is_distinguished_from_process_restart(
    tmp_path, lock, monkeypatch, then, now, same
):
    def boot(name):
        file = tmp_path / f"boot-{name}"
        if name is not None:
            file.write_text(f"{name}\n")
        monkeypatch.setattr("embedq.platform.posix.files._BOOT_ID", file)

    boot(then)
    lock.acquire()
    lock.release()
    boot(now)
    assert lock.acquire().same_boot is same


@pytest.mark.parametrize(
    "garbage",
    [
        b"",
        b"\0" * 100,
        b"{",
        b"[]",
        b"null",
        b"\xff\xfe",
        b"[" * 4096,
        b'{"pid": 1}',
        b'{"pid": "1", "started_ms": 0, "clean": true}',
        b'{"pid": 0, "started_ms": 0, "clean": true}',
        b'{"pid": 1, "started_ms": 1e300, "clean": true}',
        b'{"pid": 1, "started_ms": 999999999999999, "clean": true}',
        b'{"pid": 1, "started_ms": 0, "clean": 1}',
    ],
)
def test_damaged_record_counts_as_unclean(db_files, lock, garbage):
    db_files.lock_path.write_bytes(garbage)
    db_files.lock_path.chmod(0o600)
    assert lock.acquire() == UNKNOWN
    assert content(db_files)["pid"] == os.getpid()


def test_record_with_unknown_fields_is_accepted(db_files, lock):
    later = {"pid": 5, "started_ms": 0, "clean": True, "epoch": 2, "colour": "blue"}
    db_files.lock_path.write_text(json.dumps(later))
    assert lock.acquire() == PreviousOwner(clean=True, same_boot=None, epoch=2, pid=5)


def test_record_is_readable_before_truncation(db_files, lock):
    db_files.lock_path.write_text('{"pid": 5, "started_ms": 0, "clean": true}\n": null}\n')
    assert lock.acquire().pid == 5


def test_a_socket_path_that_is_not_utf8_survives(db_files, lock):
    lock.acquire()
    lock.mark(socket="/run/\udcff.sock")
    assert try_lock_in_subprocess(db_files.path)["socket"] == "/run/\udcff.sock"


_CHILD_USES = """
lock = attempt()
descriptor = lock._fd
def child():
    assert not lock.held
    try:
        os.fstat(descriptor)
    except OSError:
        pass
    else:
        sys.exit("the child keeps the parent's descriptor")
    for use in (lock.mark, lock.confirm):
        try:
            use()
        except ForkedBroker as error:
            assert str(os.getppid()) in str(error)
        else:
            sys.exit("the child may use the lock")
    lock.release()
    lock.release(clean=False)
assert in_child(child) == 0
lock.confirm()
line(held=lock.held)
sys.stdin.read()
"""


@pytest.mark.slow
@needs("fork")
def test_a_forked_child_neither_owns_nor_frees_the_store(db_files):
    with program(OWNER + _CHILD_USES, db_files.path) as owner:
        assert read_json(owner)["code"] == "owner"
        assert read_json(owner) == {"held": True}
        reported = try_lock_in_subprocess(db_files.path)
        assert (reported["code"], reported["pid"]) == ("store_in_use", owner.pid)
    assert not json.loads(db_files.lock_path.read_text())["clean"]


_CHILD_WANTS = """
lock = attempt()
assert in_child(attempt) == 0
"""


@needs("fork")
def test_forked_child_sees_its_parent_as_the_owner(db_files):
    with program(OWNER + _CHILD_WANTS, db_files.path) as owner:
        assert read_json(owner)["code"] == "owner"
        reported = read_json(owner)
        assert (reported["code"], reported["pid"]) == ("store_in_use", owner.pid)


# The child locks the store after the parent releases it. Finalizing inherited objects must not
# drop the child's lock.
_CHILD_INHERITS = """
import gc
lock = attempt()
ask, told = os.pipe()
if os.fork() == 0:
    os.read(ask, 1)
    mine = attempt()
    del lock
    gc.collect()
    mine.confirm()
    line(child=mine.held)
    sys.stdin.read()
    sys.exit(0)
lock.release()
os.write(told, b"x")
os.wait()
"""


@pytest.mark.slow
@needs("fork")
def test_a_forked_child_can_become_the_owner_after_its_parent(db_files):
    with program(OWNER + _CHILD_INHERITS, db_files.path) as parent:
        assert read_json(parent)["code"] == "owner"
        reported = read_json(parent)
        assert reported["code"] == "owner"
        assert reported["previous"][0] is True
        assert read_json(parent) == {"child": True}
        refused = try_lock_in_subprocess(db_files.path)
        assert (refused["code"], refused["pid"]) == ("store_in_use", reported["pid"])
        parent.stdin.close()
        parent.wait(60)


_LOCKED_WHILE_FORKING = """
import threading
from embedq.storage.disk import lockfile
entered, leave = threading.Event(), threading.Event()
def hold():
    with lockfile._owned.lock:
        entered.set()
        leave.wait()
thread = threading.Thread(target=hold)
thread.start()
entered.wait()
assert in_child(attempt) == 0
leave.set()
thread.join()
"""


_FORK_BEFORE_ANY_ACQUISITION = """
import os, signal, sys
from embedq.storage.disk import lockfile
with lockfile._owned.lock:  # as in owner_of, on another thread
    if (pid := os.fork()) == 0:
        signal.alarm(20)
        os._exit(lockfile.owner_of("missing.db") is not None)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


@needs("fork")
def test_a_fork_while_a_client_reads_the_owner_does_not_hang_the_child(tmp_path):
    command = [sys.executable, "-c", _FORK_BEFORE_ANY_ACQUISITION]
    assert subprocess.run(command, cwd=tmp_path, check=False, timeout=60).returncode == 0


@needs("fork")
def test_a_fork_in_the_middle_of_an_acquisition_does_not_hang_the_child(db_files):
    # Python 3.12 and later warn about forking with threads.
    body = "import warnings; warnings.simplefilter('ignore')\n" + _LOCKED_WHILE_FORKING
    # The first acquisition registers the fork hook.
    assert run(OWNER + "attempt().release()\n" + body, db_files.path)[0]["code"] == "owner"
