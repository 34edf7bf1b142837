"""The store stays safe when the application copies, moves or deletes the data directory."""

import errno
import importlib
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from embedq import Broker, QueuePolicy
from embedq.broker.host import open_engine
from embedq.errors import StoreFailed, StoreInUse, UnsupportedPlatform
from embedq.platform.files import sync_folder
from embedq.storage.disk import files
from embedq.storage.inspect import check
from embedq.storage.salvage import salvage
from embedq.storage.sqlite import open_store
from tests.platforms import WINDOWS, needs
from tests.released import VERSIONS
from tests.storage.lock_contenders import OWNER, program, read_json, try_lock_in_subprocess

fcntl = None if WINDOWS else importlib.import_module("fcntl")

SELECT = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
connection.execute("SELECT * FROM sqlite_master").fetchall()
connection.close()
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "app/data").mkdir(parents=True)
    return tmp_path / "app/data/q.db"


@pytest.fixture
def engine(path):
    with open_engine(path, maintenance=False) as opened:
        yield opened


def read_every_file(path):
    for file in path.parent.iterdir():
        file.open("rb").close()  # Windows refuses to read the bytes that SQLite has locked


def python(code, path, env=None):
    command = [sys.executable, "-c", code, path]
    return subprocess.check_output(command, cwd=path.parent, env=env, text=True, timeout=120)


def receive_all(path):
    with Broker(path) as broker:
        return sorted(each.body for each in broker.queue("q", bytes).get_many(1000, timeout=5))


@needs("POSIX record locks")
def test_external_reader_keeps_the_wal_after_the_host_read_its_files(engine, path, tmp_path):
    queue = engine.queue("q")
    engine.put(queue, b"1")
    shm = path.with_name("q.db-shm")
    os.truncate(shm, 65536)  # a reader that finds no other connection resets the size
    read_every_file(path)
    python(SELECT, path)
    assert shm.stat().st_size == 65536
    engine.put(queue, b"2")
    crash_image = shutil.copytree(path.parent, tmp_path / "image")
    assert receive_all(crash_image / "q.db") == [b"1", b"2"]


@needs("fcntl")
def test_wal_is_protected_if_python_lacks_the_lock_constants(path, tmp_path, monkeypatch, caplog):
    for command in ("F_OFD_SETLK", "F_OFD_GETLK"):
        monkeypatch.delattr(fcntl, command, raising=False)
    with open_engine(path, maintenance=False) as engine:
        test_external_reader_keeps_the_wal_after_the_host_read_its_files(engine, path, tmp_path)
    assert "open file description" not in caplog.text


@pytest.mark.parametrize("number", [9999, fcntl and fcntl.F_GETFD], ids=["refused", "no effect"])
@needs("fcntl")
def test_host_warns_if_ofd_locks_do_not_work(path, monkeypatch, caplog, number):
    monkeypatch.setattr(fcntl, "F_OFD_SETLK", number, raising=False)
    open_store(path).close(clean=True)
    assert caplog.text.count("open file description") == 1


def test_clean_close_removes_the_wal(engine, path):
    engine.close()
    assert list(path.parent.glob("q.db-*")) == []
    assert check(path).findings == []


def test_close_keeps_the_locks_of_an_application_connection(engine, path):
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("SELECT * FROM meta").fetchall()
        engine.close()
        python(SELECT, path)
        assert path.with_name("q.db-wal").exists()
    open_store(path).close(clean=True)  # closes the deferred descriptors


@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize(
    "delete_lock_file", [False, pytest.param(True, marks=needs("deletion of open files"))]
)
def test_second_host_is_refused_after_the_host_read_its_files(path, delete_lock_file):
    read_every_file(path)
    if delete_lock_file:
        path.with_name("q.db.lock").unlink()
    result = try_lock_in_subprocess(path)
    assert (result["code"], result["pid"]) == ("store_in_use", os.getpid())


OPEN_STORE = """
import sys
from embedq.errors import StoreInUse
from embedq.storage.sqlite import open_store
try:
    store = open_store(sys.argv[1])
except StoreInUse as error:
    print("refused", error.pid)
else:
    print("host", flush=True)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("engine")
def test_wrong_version_cannot_become_a_second_host(path, release_envs):
    released_env = release_envs[VERSIONS[0]]
    assert python(OPEN_STORE, path, released_env).split() == ["refused", str(os.getpid())]
    read_every_file(path)
    assert python(OPEN_STORE, path, released_env).startswith("refused")


@pytest.mark.slow
def test_file_is_not_opened_while_a_wrong_version_hosts_it(path, release_envs):
    released_env = release_envs[VERSIONS[0]]
    command = [sys.executable, "-c", OPEN_STORE + "sys.stdin.read()", path]
    with subprocess.Popen(
        command, cwd=path.parent, env=released_env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as host:
        assert host.stdout.readline() == b"host\n"
        with pytest.raises(StoreInUse) as caught:
            open_store(path)
        assert caught.value.pid == host.pid


FORKING_HOST = """
import ctypes
from embedq.storage.sqlite import open_store
store = open_store(sys.argv[1])
if eval(sys.argv[2])() == 0:
    line(child=os.getpid())
sys.stdin.read()
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
@needs("fork")
def test_takeover_succeeds_while_a_forked_child_outlives_the_host(path, fork):
    with program(OWNER + FORKING_HOST, path, fork) as host:
        child = read_json(host)["child"]
        with pytest.raises(StoreInUse):
            open_store(path)
        host.kill()
        host.wait()
        with open_engine(path, maintenance=False) as engine:
            engine.put(engine.queue("q"), b"1")
            os.kill(child, 0)
            assert try_lock_in_subprocess(path)["pid"] == os.getpid()
    assert receive_all(path) == [b"1"]


@pytest.mark.parametrize("action", ["delete", "move"])
@needs("deletion of open files")
def test_store_stops_when_its_directory_disappears(engine, path, tmp_path, action):
    queue = engine.queue("q")
    engine.put(queue, b"1")
    if action == "delete":
        shutil.rmtree(path.parent)
    else:
        (tmp_path / "app").rename(tmp_path / "moved")
    engine.store.check_health()
    with pytest.raises(StoreFailed) as caught:
        engine.put(queue, b"2")
    assert str(path) in str(caught.value)
    engine.close()
    if action == "move":
        assert receive_all(tmp_path / "moved/data/q.db") == [b"1"]


# In release 0.1.0, reading the lock file allowed a second process to become host.
TWO_HOSTS = """
import os, subprocess, sys
from embedq.broker.host import open_engine
first = open_engine(sys.argv[1], upkeep=False)
queue = first.queue("q")
first.group(queue, "default")
open(sys.argv[1] + ".lock").close()
second = subprocess.Popen([sys.executable, "-c", '''
import sys
from embedq.broker.host import open_engine
with open_engine(sys.argv[1], upkeep=False) as engine:
    queue = engine.queue("q")
    engine.claim(engine.group(queue, "default"))
    engine.upkeep.count()
    engine.put(queue, b"9")
    print(flush=True)
    sys.stdin.read()
''', sys.argv[1]], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
second.stdout.readline()
first.put_many(queue, [b"1", b"2"])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        "first.close(); second.communicate()",
        "second.communicate(); first.close()",
        "second.kill(); second.wait(); first.close()",
    ],
)
def test_check_finds_stranded_messages_and_salvage_recovers_them(path, released_env, ending):
    python(TWO_HOSTS + ending, path, released_env)
    report = check(path)
    assert not report.sound
    assert any("stranded" in finding.what for finding in report.findings)
    recovered = salvage(path, path.with_name("recovered.db")).path
    assert check(recovered).findings == []
    assert receive_all(recovered) == [b"1", b"2", b"9"]


def test_check_finds_stranded_messages_while_a_host_is_running(engine, path):
    queue = engine.queue("q")
    engine.group(queue, "default")
    engine.put_many(queue, [b"1", b"2"])
    assert check(path).sound
    engine.store.connection.execute("UPDATE consumer_group SET floor=2")
    assert not check(path).sound


@pytest.mark.parametrize("retain_ms", [None, 60_000])
def test_messages_skipped_on_request_are_not_damage(engine, path, retain_ms):
    queue = engine.queue("q", QueuePolicy(retain_ms=retain_ms))
    engine.put(queue, b"1")
    engine.group(queue, "default", start="end")
    engine.put(queue, b"2")
    assert check(path).sound
    engine.close()
    assert check(path).findings == []
    copy = salvage(path, path.with_name("copy.db")).path
    assert check(copy).findings == []
    assert receive_all(copy) == [b"2"]


@needs("fcntl")
def test_missing_fcntl_raises_unsupported_platform(path, monkeypatch):
    monkeypatch.setitem(sys.modules, "fcntl", None)
    with pytest.raises(UnsupportedPlatform):
        open_store(path)
    assert not path.exists()


def test_virtiofs_is_accepted_with_a_warning(path, monkeypatch, caplog):
    monkeypatch.setattr(files, "read_mounts", lambda _: [files.Mount(path.anchor, "virtiofs")])
    open_store(path).close(clean=True)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "WAL corruption" in record.getMessage()


@pytest.mark.parametrize("supported", [True, False])
@needs("fcntl")
def test_backup_and_directory_syncs_use_fullfsync(engine, tmp_path, monkeypatch, supported):
    full, plain = [], []

    def full_sync(fd, command):
        assert command == 51
        full.append(os.fstat(fd).st_ino)
        if not supported:
            raise OSError(errno.ENOTSUP, "not supported")

    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
        patch.setattr(fcntl, "fcntl", full_sync)
        patch.setattr(os, "fsync", lambda fd: plain.append(os.fstat(fd).st_ino))
        engine.backup(tmp_path / "backup.db")
        sync_folder(tmp_path / "app")
    assert full == [(tmp_path / name).stat().st_ino for name in ("backup.db", "", "app")]
    assert plain == ([] if supported else full)
