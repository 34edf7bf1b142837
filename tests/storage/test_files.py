"""Path validation, permissions, file system detection and syncing."""

import errno
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq.errors import (
    InsecurePermissions,
    InvalidOption,
    NetworkFilesystem,
    StoreFailed,
    StoreFull,
    UnsupportedPlatform,
)
from embedq.platform import files as platform_files
from embedq.platform.types import Mount
from embedq.storage.disk import files
from embedq.storage.disk.files import check_files_unchanged, check_platform, prepare
from tests.platforms import WINDOWS, needs
from tests.storage.file_modes import mode
from tests.storage.mounts import mounted, tmpfs

if not WINDOWS:
    from embedq.platform.posix import files as posix_files


@contextmanager
def umask(mask):
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


@pytest.mark.parametrize("mask", [0o000, 0o022, 0o777])
def test_a_new_database_is_private_whatever_the_umask(tmp_path, mask):
    with umask(mask):
        db_files = prepare(tmp_path / "shop.db")
    assert mode(db_files.path) == 0o600
    assert db_files.created


def test_new_database_is_created_private(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fchmod", lambda *_: None, raising=False)
    with umask(0):
        assert mode(prepare(tmp_path / "shop.db").path) == 0o600


@needs("permission bits")
def test_wal_and_shm_inherit_the_private_mode(tmp_path):
    with umask(0):
        db_files = prepare(tmp_path / "shop.db")
        connection = sqlite3.connect(db_files.path)
        connection.execute("PRAGMA journal_mode=wal")
        connection.execute("CREATE TABLE t (a)")
    assert {mode(path) for path in tmp_path.iterdir()} == {0o600}
    assert len(list(tmp_path.iterdir())) == 3
    connection.close()


def test_an_existing_database_keeps_its_identity_and_content(tmp_path):
    first = prepare(tmp_path / "shop.db")
    first.path.write_bytes(b"content")
    again = prepare(str(tmp_path / "shop.db"))
    assert (again.device, again.inode) == (first.device, first.inode)
    assert not again.created
    assert again.path.read_bytes() == b"content"


def test_auxiliary_files_are_next_to_the_database(tmp_path):
    db_files = prepare(tmp_path / "shop.db")
    assert db_files.lock_path == db_files.path.parent / "shop.db.lock"
    assert db_files.ballast_path == db_files.path.parent / "shop.db.ballast"
    assert db_files.crash_log_path == db_files.path.parent / "shop.db.fatal"


def test_a_relative_path_becomes_absolute(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    db_files = prepare("shop.db")
    monkeypatch.chdir("/")
    assert db_files.path.is_absolute()
    check_files_unchanged(db_files)


@pytest.mark.parametrize("exists", [True, False])
@needs("unprivileged symbolic links")
def test_a_symbolic_link_leads_to_the_real_file(tmp_path, exists):
    (tmp_path / "real").mkdir()
    target = tmp_path / "real" / "shop.db"
    if exists:
        prepare(target)
    (tmp_path / "link.db").symlink_to(target)
    db_files = prepare(tmp_path / "link.db")
    assert db_files.path == target.resolve()
    assert db_files.lock_path.parent == target.parent.resolve()
    assert db_files.created is not exists


def test_two_processes_may_create_the_file_at_the_same_moment(tmp_path, monkeypatch):
    real_open = files.open_descriptor

    def slow(path, *args):
        # Another process creates the file between stat and open.
        os.close(real_open(path, os.O_CREAT | os.O_WRONLY, 0o600))
        return real_open(path, *args)

    monkeypatch.setattr(files, "open_descriptor", slow)
    assert not prepare(tmp_path / "shop.db").created


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("", "empty"),
        (":memory:", "needs a file"),
        ("file:shop.db?mode=ro", "URI"),
        ("var/", "folder"),
        ("shop\0.db", "NUL"),
        (7, "not a path"),
        ("missing/shop.db", "does not exist"),
        ("plain/shop.db", "not a folder"),
        ("folder", "a folder"),
        (".", "a folder"),
        ("n" * 248, "too long"),
        ("d/" * 300 + "shop.db", "too long"),
        ("shop.db-wal", "suffix"),
        ("shop.db.lock", "suffix"),
    ],
)
def test_invalid_path_is_rejected_with_a_reason(tmp_path, monkeypatch, path, expected):
    monkeypatch.chdir(tmp_path)
    Path("plain").touch()
    Path("folder").mkdir()
    assert_rejected(tmp_path, path, expected)


@needs("special files")
@pytest.mark.parametrize("path", ["fifo", "socket", "/dev/null", "loop"])
def test_special_file_is_rejected(tmp_path, monkeypatch, path):
    monkeypatch.chdir(tmp_path)
    os.mkfifo("fifo")
    Path("loop").symlink_to("loop")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        assert_rejected(tmp_path, path, "not a regular file")


def assert_rejected(tmp_path, path, expected):
    before = set(tmp_path.iterdir())
    with pytest.raises(InvalidOption, match=expected) as caught:
        prepare(path)
    assert caught.value.hint
    assert caught.value.details["argument"] == "path"
    assert set(tmp_path.iterdir()) == before


@pytest.mark.parametrize(("length", "fits"), [(504, True), (505, False)])
@needs("SQLite's Unix path limit")
def test_the_longest_path_is_the_longest_that_sqlite_opens(tmp_path, length, fits):
    folder = tmp_path.resolve()
    while length - len(str(folder)) > 220:
        folder /= "d" * 100
    folder.mkdir(parents=True)
    path = folder / ("f" * (length - len(str(folder)) - 1))
    assert len(str(path)) == length
    if fits:
        connection = sqlite3.connect(prepare(path).path)
        connection.execute("PRAGMA journal_mode=wal")
        connection.close()
    else:
        with pytest.raises(InvalidOption, match="too long"):
            prepare(path)
        with pytest.raises(sqlite3.OperationalError):  # the limit is not stricter than needed
            sqlite3.connect(path)


def test_cygwin_is_refused(monkeypatch):
    monkeypatch.setattr(sys, "platform", "cygwin")
    with pytest.raises(UnsupportedPlatform, match="cygwin"):
        check_platform()


@pytest.mark.parametrize("name", ["shop.db", "shop.db-wal", "shop.db.lock"])
@pytest.mark.parametrize("lax", [0o644, 0o640, 0o755, 0o604])
@needs("permission bits")
def test_read_access_of_other_users_is_removed(tmp_path, name, lax):
    prepare(tmp_path / "shop.db")
    (tmp_path / name).touch()
    (tmp_path / name).chmod(lax)
    prepare(tmp_path / "shop.db")
    assert mode(tmp_path / name) == 0o600


@pytest.mark.parametrize(
    "name", ["shop.db", "shop.db-wal", "shop.db-journal", "shop.db.ballast", "shop.db.fatal"]
)
@pytest.mark.parametrize("lax", [0o660, 0o606, 0o666, 0o620])
@needs("permission bits")
def test_a_file_that_others_can_write_is_refused(tmp_path, name, lax):
    prepare(tmp_path / "shop.db")
    (tmp_path / name).touch()
    (tmp_path / name).chmod(lax)
    with pytest.raises(InsecurePermissions, match=f"{lax:04o}") as caught:
        prepare(tmp_path / "shop.db")
    assert "chmod" in caught.value.hint
    assert mode(tmp_path / name) == lax  # a possibly modified file must not appear safe


@needs("permission bits")
def test_a_file_of_another_user_is_refused(tmp_path, monkeypatch):
    prepare(tmp_path / "shop.db")
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    with pytest.raises(InsecurePermissions, match=f"is user {other}"):
        prepare(tmp_path / "shop.db")


@pytest.mark.parametrize("suffix", ["-wal", "-shm", "-journal", ".lock", ".ballast", ".fatal"])
@needs("unprivileged symbolic links")
def test_symlink_in_place_of_an_auxiliary_file_is_rejected(tmp_path, suffix):
    (tmp_path / "victim").write_text("precious")
    (tmp_path / f"shop.db{suffix}").symlink_to(tmp_path / "victim")
    with pytest.raises(InvalidOption, match="not a regular file"):
        prepare(tmp_path / "shop.db")
    assert (tmp_path / "victim").read_text() == "precious"


def test_read_only_mode_is_not_overridden(tmp_path):
    prepare(tmp_path / "shop.db").path.chmod(0o400)
    with pytest.raises(StoreFailed, match="read-only"):
        prepare(tmp_path / "shop.db")
    assert mode(tmp_path / "shop.db") == 0o400


@pytest.mark.parametrize(
    ("lax", "accepted"), [(0o777, False), (0o702, False), (0o1777, True), (0o770, True)]
)
@needs("permission bits")
def test_world_writable_folder_is_rejected(tmp_path, lax, accepted):
    folder = tmp_path / "open"
    folder.mkdir()
    folder.chmod(lax)
    if accepted:
        prepare(folder / "shop.db")
        return
    with pytest.raises(InsecurePermissions, match="world-writable") as caught:
        prepare(folder / "shop.db")
    assert caught.value.hint.endswith(f"chmod o-w {folder.resolve()}")
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize(
    ("number", "kind", "expected"),
    [
        (errno.ENOSPC, StoreFull, "No space left"),
        (errno.EDQUOT, StoreFull, os.strerror(errno.EDQUOT)),
        (errno.EROFS, StoreFailed, "Read-only"),
        (errno.EACCES, StoreFailed, "Permission denied"),
        (errno.EIO, StoreFailed, "Input/output"),
    ],
)
def test_os_errors_are_translated(tmp_path, monkeypatch, number, kind, expected):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(files, "open_descriptor", refuse)
    with pytest.raises(kind, match=expected) as caught:
        prepare(tmp_path / "shop.db")
    assert "shop.db" in str(caught.value)
    assert caught.value.hint
    assert isinstance(caught.value.__cause__, OSError)


@pytest.mark.parametrize(("number", "fails"), [(errno.EINVAL, False), (errno.EIO, True)])
@needs("directory sync")
def test_prepare_ignores_only_unsupported_directory_sync(tmp_path, monkeypatch, number, fails):
    def refuse(_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(posix_files, "sync_descriptor", refuse)
    if fails:
        with pytest.raises(StoreFailed):
            prepare(tmp_path / "shop.db")
    else:
        prepare(tmp_path / "shop.db")


_WRITE = """
import sqlite3, sys
try:
    sqlite3.connect(sys.argv[1], timeout=0).execute("CREATE TABLE rival (a)")
except sqlite3.OperationalError as error:
    sys.exit(str(error))
"""


def other_process_can_write(path):
    """True when another process can write although this one holds a write lock."""
    done = subprocess.run(
        [sys.executable, "-c", _WRITE, path],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0 or "locked" in done.stderr, done.stderr
    return done.returncode == 0


@pytest.fixture
def locked(tmp_path):
    db_files = prepare(tmp_path / "shop.db")
    # Not WAL: here the lock that matters is on the database file itself.
    connection = sqlite3.connect(db_files.path, isolation_level=None)
    connection.execute("BEGIN IMMEDIATE")
    yield db_files
    connection.close()


def test_prepare_does_not_drop_sqlite_locks(locked):
    locked.path.chmod(0o644)
    prepare(locked.path)
    check_files_unchanged(locked)
    assert not other_process_can_write(locked.path)


@needs("POSIX record locks")
def test_harness_detects_dropped_sqlite_locks(locked):
    os.close(os.open(locked.path, os.O_RDONLY))  # the planted bug
    assert other_process_can_write(locked.path)


def delete(path):
    path.unlink()


def move(path):
    path.rename(path.with_name("elsewhere.db"))


def replace(path):
    shutil.copy(path, path.with_name("copy.db"))
    path.with_name("copy.db").replace(path)


def move_behind_a_link(path):
    other = path.with_name("other.db")
    other.touch()
    path.unlink()
    path.symlink_to(other)


def delete_the_folder(path):
    shutil.rmtree(path.parent)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        pytest.param(delete, "deleted or moved", marks=needs("deletion of open files")),
        (move, "deleted or moved"),
        pytest.param(replace, "replaced", marks=needs("replacement of open files")),
        pytest.param(move_behind_a_link, "replaced", marks=needs("unprivileged symbolic links")),
        pytest.param(delete_the_folder, "deleted or moved", marks=needs("deletion of open files")),
    ],
)
def test_moved_or_replaced_file_is_detected(tmp_path, change, expected):
    (tmp_path / "var").mkdir()
    db_files = prepare(tmp_path / "var" / "shop.db")
    holding = files.open_descriptor(
        db_files.path, os.O_RDONLY
    )  # prevents inode reuse, as SQLite does
    try:
        check_files_unchanged(db_files)
        change(db_files.path)
        with pytest.raises(StoreFailed, match=expected) as caught:
            check_files_unchanged(db_files)
    finally:
        os.close(holding)
    assert caught.value.hint


def test_stat_failure_raises_store_failed(tmp_path, monkeypatch):
    db_files = prepare(tmp_path / "shop.db")

    def refuse(*_, **__):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    monkeypatch.setattr(Path, "stat", refuse)
    with pytest.raises(StoreFailed, match="Permission denied"):
        check_files_unchanged(db_files)


def prepare_on(tmp_path, *mounts):
    return prepare(tmp_path / "shop.db", mounts=[Mount(tmp_path.anchor, "ext4"), *mounts])


@pytest.mark.parametrize(
    "kind",
    """nfs nfs4 cifs smb3 smbfs afs 9p ceph glusterfs fuse.glusterfs fuse.sshfs lustre gpfs beegfs
    ocfs2 gfs2 fuse.rclone fuse.s3fs fuse.ceph NFS4""".split(),
)
def test_a_network_file_system_is_refused_before_anything_is_created(tmp_path, kind):
    with pytest.raises(NetworkFilesystem, match=kind) as caught:
        prepare_on(tmp_path, Mount(str(tmp_path.resolve()), kind))
    assert caught.value.details == {"filesystem": kind, "mount": str(tmp_path.resolve())}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("kind", ["xfs", "btrfs", "tmpfs", "overlay", "virtiofs", "fuse.bindfs"])
def test_a_local_file_system_is_accepted_and_named(tmp_path, kind):
    assert prepare_on(tmp_path, Mount(str(tmp_path.resolve()), kind)).filesystem == kind


def test_the_longest_mount_point_decides(tmp_path):
    here = tmp_path.resolve()
    above, below = Mount(str(here.parent), "nfs"), Mount(str(here), "xfs")
    assert prepare_on(tmp_path, below, above).filesystem == "xfs"
    with pytest.raises(NetworkFilesystem):
        prepare_on(tmp_path, Mount(str(here.parent), "xfs"), Mount(str(here), "nfs"))


def test_mount_point_must_match_whole_path_components(tmp_path):
    here = str(tmp_path.resolve())
    assert prepare_on(tmp_path, Mount(here[:-1], "nfs")).filesystem == "ext4"


def test_last_mount_at_the_same_point_wins(tmp_path):
    here = str(tmp_path.resolve())
    assert prepare_on(tmp_path, Mount(here, "nfs"), Mount(here, "xfs")).filesystem == "xfs"
    with pytest.raises(NetworkFilesystem):
        prepare_on(tmp_path, Mount(here, "xfs"), Mount(here, "nfs"))


@needs("a mount table")
def test_9p_is_accepted_as_the_root_of_a_sandbox_only(tmp_path):
    assert prepare(tmp_path / "shop.db", mounts=[Mount("/", "9p")]).filesystem == "9p"
    with pytest.raises(NetworkFilesystem):
        prepare_on(tmp_path, Mount(str(tmp_path.resolve()), "9p"))


def test_single_file_mount_is_rejected(tmp_path):
    path = tmp_path.resolve() / "shop.db"
    with pytest.raises(InvalidOption, match="mount point") as caught:
        prepare_on(tmp_path, Mount(str(path), "ext4"))
    assert "folder" in caught.value.hint


@needs("unprivileged symbolic links")
def test_symlink_target_determines_the_file_system(tmp_path):
    (tmp_path / "net").mkdir()
    (tmp_path / "link.db").symlink_to(tmp_path / "net" / "shop.db")
    with pytest.raises(NetworkFilesystem):
        prepare(tmp_path / "link.db", mounts=[Mount(str(tmp_path.resolve() / "net"), "nfs")])


@needs("a mount table")
def test_mount_table_escapes_and_malformed_lines():
    text = (
        "22 1 0:21 / / rw,relatime - ext4 /dev/root rw\n"
        "31 22 0:40 / /mnt/with\\040space\\011tab\\134n rw shared:5 master:2 - nfs4 host:/x rw\n"
        "32 22 0:41 / /mnt/line\u2028separator rw - fuse.ssh\\146s source rw\n"
        "a line of some later kernel\n"
        "short - line\n"
        "\n"
    )
    assert posix_files._parse_mounts(text) == (
        Mount("/", "ext4"),
        Mount("/mnt/with space\ttab\\n", "nfs4"),
        Mount("/mnt/line\u2028separator", "fuse.sshfs"),
    )


@needs("a mount table")
def test_without_a_mount_table_the_file_system_is_unknown(tmp_path, monkeypatch):
    monkeypatch.setattr(posix_files, "_MOUNTINFO", tmp_path / "absent")
    assert prepare(tmp_path / "shop.db").filesystem is None


def test_file_system_is_unknown_without_a_matching_mount(tmp_path):
    assert prepare(tmp_path / "shop.db", mounts=[Mount("/nowhere", "nfs")]).filesystem is None


@pytest.mark.reliability
def test_a_real_mount_with_a_space_in_its_name_is_recognised(tmp_path):
    with tmpfs(tmp_path / "with space", "1m") as point:
        assert prepare(point / "shop.db").filesystem == "tmpfs"
    assert prepare(tmp_path / "shop.db").filesystem != "tmpfs"


@pytest.mark.reliability
def test_real_single_file_bind_mount_is_rejected(tmp_path):
    outside = prepare(tmp_path / "outside.db").path
    inside = prepare(tmp_path / "inside.db").path
    with mounted(inside, "--bind", outside), pytest.raises(InvalidOption, match="mount point"):
        prepare(inside)


@pytest.fixture
def opened(tmp_path):
    path = tmp_path / "file"
    fd = files.open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600)
    yield path, fd
    os.close(fd)


@needs("replacement of open files")
def test_is_same_file_detects_replacement(opened):
    path, fd = opened
    assert files.is_same_file(path, fd)
    other = path.with_name("other")
    other.write_text("another file")
    other.replace(path)
    assert not files.is_same_file(path, fd)
    path.unlink()
    assert not files.is_same_file(path, fd)


@needs("unprivileged symbolic links")
def test_a_link_does_not_count_as_the_file(opened):
    path, fd = opened
    link = path.with_name("link")
    link.symlink_to(path)
    assert not files.is_same_file(link, fd)


@pytest.mark.parametrize(
    ("number", "passes"), [(errno.EINVAL, True), (errno.EIO, False), (errno.ENOSPC, False)]
)
@needs("directory sync")
def test_sync_folder_ignores_only_unsupported_sync(tmp_path, monkeypatch, number, passes):
    def fsync(fd):
        raise OSError(number, os.strerror(number))

    before = len(list(Path("/dev/fd").iterdir()))
    monkeypatch.setattr(posix_files, "sync_descriptor", fsync)
    if passes:
        platform_files.sync_folder(tmp_path)
    else:
        with pytest.raises(OSError, match=os.strerror(number)):
            platform_files.sync_folder(tmp_path)
    assert len(list(Path("/dev/fd").iterdir())) == before


@needs("directory sync")
def test_sync_calls_fsync_on_file_and_folder(opened, monkeypatch):
    path, _ = opened
    synced = []
    monkeypatch.delattr("fcntl.F_FULLFSYNC", raising=False)  # macOS
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    platform_files.sync_file(path)
    platform_files.sync_folder(path.parent)
    assert synced == [path.stat().st_ino, path.parent.stat().st_ino]


@needs("directory sync")
def test_sync_folder_rejects_a_file(opened):
    with pytest.raises(NotADirectoryError):
        platform_files.sync_folder(opened[0])
