"""Paths, private files, open files and the file format on Linux and on Windows.

`linux.db.gz` was written by release 0.3.0 on Linux. It has `BODIES` in the queue "größe", and a
waiting job `repeat(TEXT, 2**41)`.
"""

import gzip
import mmap
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.app.database_copy import copy_database
from embedq.errors import InvalidOption, NetworkFilesystem, StoreFailed
from embedq.platform import retry
from embedq.storage.connection import open_reader
from embedq.storage.disk import crashlog, files
from embedq.storage.disk.files import prepare
from embedq.storage.inspect import check
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.salvage import salvage
from tests.platforms import windows_only
from tests.storage.file_modes import mode

TEXT = "größe\n日本\r\n\x1a😀"
BODIES = [TEXT, bytes(range(256)), {TEXT: [2**40, -(2**62), 0.1]}]


def repeat(text: str, times: int) -> str:
    return text * (times >> 40)


def bodies(path):
    with Broker(path, durability="normal") as broker:
        return [each.body for each in broker.queue("größe").get_many(9, timeout=60)]


def copy(source, target):
    copy_database(str(source), str(target), lambda *_: None)


@pytest.fixture
def from_linux(tmp_path):
    path = tmp_path / "linux.db"
    path.write_bytes(gzip.decompress(Path(__file__).with_name("linux.db.gz").read_bytes()))
    path.chmod(0o644)
    return path


def test_a_file_from_linux_is_migrated_and_its_job_runs(from_linux):
    with Broker(from_linux, durability="normal") as broker:
        assert mode(from_linux) == 0o600
        received = broker.queue("größe").get_many(9, timeout=60)
        assert [each.body for each in received] == BODIES
        assert received[0].headers == {"text": TEXT}
        (stored,) = broker.jobs.list()
        broker.job(repeat, name="repeat")
        assert broker.jobs.get(stored.id).result(60) == TEXT * 2
    assert check(from_linux).findings == []


def test_the_same_bytes_are_stored_as_on_linux(from_linux, path):
    with Broker(path, durability="normal") as broker:
        for body in BODIES:
            broker.queue("größe").put(body, headers={"text": TEXT})

    def rows(file):
        with closing(sqlite3.connect(file)) as connection:
            query = "SELECT kind, crc, headers, body FROM msg ORDER BY seq LIMIT 3"
            return connection.execute(query).fetchall()

    assert rows(path) == rows(from_linux)


def test_the_wal_of_a_new_database_is_private_in_a_readable_folder(tmp_path):
    (tmp_path / "shared").mkdir()
    with Broker(tmp_path / "shared" / "q.db", durability="normal"):
        assert [mode(each) for each in tmp_path.glob("shared/q.db-*")] == [0o600, 0o600]


@pytest.mark.essential
def test_all_files_are_private_and_work_under_an_unusual_path(tmp_path, from_linux):
    folder = tmp_path / "my data #1 %41 & größe 日本"
    # Wine's SetNamedSecurityInfo ignores PROTECTED_DACL_SECURITY_INFORMATION, and so adds the
    # entries of the folder. New files there are still readable by others unless they are private.
    folder.mkdir(0o700)
    path = shutil.copy(from_linux, folder / "q #%20é.db")
    with Broker(path, durability="normal") as broker:
        broker.backend.store.space.refresh()
        broker.backup(folder / "online #%.db")
        ReadOnlyStore(path).backup(folder / "offline #%.db")
        assert check(path).sound
        modes = {each.name: mode(each) for each in folder.iterdir() if each.is_file()}
    assert {f"{path.name}{each}" for each in ("-wal", "-shm", ".lock", ".ballast")} < set(modes)
    assert modes == dict.fromkeys(modes, 0o600)
    salvage(path, folder / "salvaged #%.db")
    copy(folder / "salvaged #%.db", folder / "copied #%.db")
    assert {mode(each) for each in folder.glob("*.db")} == {0o600}
    assert bodies(folder / "copied #%.db") == BODIES


def test_the_crash_log_is_private(db_files):
    os.close(crashlog.CrashLog(db_files, 1)._create())
    assert mode(db_files.crash_log_path) == 0o600


def test_a_backup_is_restored_after_close(tmp_path, from_linux):
    with Broker(from_linux, durability="normal") as broker:
        broker.backup(tmp_path / "backup.db")
        broker.queue("größe").put("later")
        assert broker.jobs.list()  # opens a read connection
    (tmp_path / "old").mkdir()
    for file in tmp_path.glob("linux.db*"):
        file.rename(tmp_path / "old" / file.name)
    shutil.copy(tmp_path / "backup.db", from_linux)
    assert bodies(from_linux) == BODIES


@windows_only
@pytest.mark.parametrize("operation", ["backup", "copy"])
def test_a_target_that_is_open_is_kept_and_the_error_says_what_to_do(
    tmp_path, from_linux, operation
):
    target = prepare(tmp_path / "target.db").path
    write = {
        "backup": lambda: ReadOnlyStore(from_linux).backup(target, overwrite=True),
        "copy": lambda: copy(from_linux, target),
    }[operation]
    with target.open("rb"), pytest.raises(StoreFailed) as caught:
        write()
    assert "close the programs" in caught.value.hint
    assert [each.name for each in tmp_path.glob("*target*")] == ["target.db"]
    assert not list(tmp_path.glob(".embedq-copy*"))
    write()
    assert bodies(target) == BODIES


@windows_only
@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("NUL", "device"),
        ("new/com1.db", "device"),
        ("aux/q.db", "device"),
        ("//./pipe/q", "device"),
        ("new/a?b", r"'\?'"),
        ("q.db:stream", "':'"),
        ("q\ud800.db", "does not allow"),
        ("q.db.", "dot"),
        ("new /q.db", "space"),
    ],
)
def test_a_name_that_windows_cannot_store_is_refused(from_linux, monkeypatch, name, reason):
    monkeypatch.chdir(from_linux.parent)
    for use in (
        Broker,
        prepare,
        lambda target: salvage(from_linux, target),
        lambda target: copy(from_linux, target),
        ReadOnlyStore(from_linux).backup,
    ):
        with pytest.raises(InvalidOption, match=reason):
            use(name)
    assert {each.name.partition("-")[0] for each in Path().iterdir()} == {"linux.db"}


@windows_only
@pytest.mark.parametrize(
    "form", ["{}/q.db", "\\\\?\\{}\\q.db", "{.drive}console.db", "./new/../.null.db"]
)
def test_forms_of_a_local_path(tmp_path, monkeypatch, form):
    monkeypatch.chdir(tmp_path)
    with Broker(form.format(tmp_path), durability="normal") as broker:
        broker.queue("q").put(TEXT)
        assert broker.jobs.list() == []
    assert len(list(tmp_path.glob("*.db"))) == 1


@windows_only
@pytest.mark.parametrize(
    "form", [r"\\localhost\share", "//localhost/share", r"\\?\UNC\localhost\share", "{}"]
)
def test_a_network_drive_is_refused_before_anything_is_created(tmp_path, monkeypatch, form):
    if form == "{}":
        monkeypatch.setattr("embedq.platform.windows.api.GetDriveType", lambda _: 4)
    path = form.format(tmp_path) + r"\new\q.db"
    with pytest.raises(NetworkFilesystem, match="local disk"):
        prepare(path)
    with pytest.raises(NetworkFilesystem), Broker(path) as broker:
        broker.queue("q").put(1)
    assert list(tmp_path.iterdir()) == []


@windows_only
def test_salvage_reads_a_file_that_another_program_has_open(tmp_path, from_linux):
    with closing(sqlite3.connect(from_linux)) as other:
        other.execute("SELECT count(*) FROM msg").fetchall()
        salvage(from_linux, tmp_path / "salvaged.db")
    assert bodies(tmp_path / "salvaged.db") == BODIES


def count_messages(path):
    with closing(open_reader(str(path))) as connection:
        return connection.execute("SELECT count(*) FROM msg").fetchone()[0]


@windows_only
@pytest.mark.parametrize(("read", "expected"), [(bodies, BODIES), (count_messages, 4)])
def test_opening_waits_for_a_killed_process_to_unmap_the_wal_index(
    from_linux, monkeypatch, read, expected
):
    index = Path(f"{from_linux}-shm")
    index.write_bytes(bytes(32768))
    with index.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        monkeypatch.setattr(retry, "time", SimpleNamespace(sleep=lambda _: mapping.close()))
        assert read(from_linux) == expected


@windows_only
@pytest.mark.parametrize("is_temporary", [True, False])
def test_opening_waits_for_a_pending_deletion(from_linux, monkeypatch, is_temporary):
    wal, access_of = Path(f"{from_linux}-wal"), files.access_of

    def deny(path, found):
        if path.name == wal.name:
            raise PermissionError(13, "Access is denied")
        return access_of(path, found)

    wal.touch()
    monkeypatch.setattr(files, "access_of", deny)
    delete = SimpleNamespace(sleep=lambda _: is_temporary and wal.unlink())
    monkeypatch.setattr(retry, "time", delete)
    if is_temporary:
        assert not prepare(from_linux).created
    else:
        with pytest.raises(StoreFailed):
            prepare(from_linux)


@windows_only
def test_a_path_is_refused_if_the_files_beside_it_would_exceed_max_path(tmp_path, monkeypatch):
    longest = tmp_path.resolve() / "q".ljust(205 - len(str(tmp_path.resolve())), "x")
    monkeypatch.setattr("embedq.platform.windows.files._has_long_paths", lambda: False)
    with Broker(longest, durability="normal") as host:
        host.queue("q").put(1)
    before = set(tmp_path.iterdir())
    for path in (f"{longest}x", f"{longest}x/{'y' * 99}/q.db"):
        for use in (Broker, prepare):
            with pytest.raises(InvalidOption, match=r"206 characters.*LongPathsEnabled"):
                use(path)
    assert set(tmp_path.iterdir()) == before
