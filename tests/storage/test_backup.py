"""Online backups are consistent, do not block writes, and leave no partial file."""

import os
import sqlite3
import subprocess
import threading
import zlib
from contextlib import closing
from pathlib import Path

import pytest

from embedq.errors import (
    InvalidOption,
    StoreBusy,
    StoreClosed,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
)
from embedq.platform.locks import lock_descriptor
from embedq.storage import schema
from embedq.storage.backup import backup
from embedq.storage.connection import open_writer
from tests.platforms import WINDOWS, needs
from tests.storage.file_modes import mode

TABLES = ("meta", "queue", "consumer_group", "msg", "delivery", "dead", "dedup", "session")


class Source:
    """A database with its write connection and writer lock."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lock = threading.Lock()
        self.connection = open_writer(
            str(path), durability="normal", page_size=4096, busy_timeout_s=1
        )
        schema.migrate(self.connection, 0)
        self.connection.execute("INSERT INTO queue(name,policy,retained) VALUES ('q','{}',0)")
        self.last = 0

    def put(self, count: int = 1, size: int = 300) -> None:
        """Store messages in one transaction, without taking the lock."""
        rows = []
        for seq in range(self.last + 1, self.last + 1 + count):
            body = f"{seq}:".encode() + os.urandom(size)
            rows.append((seq, 1, 0, 0, zlib.crc32(body), seq % 3, body))
        self.connection.execute("BEGIN IMMEDIATE")
        self.connection.executemany(
            "INSERT INTO msg(seq,queue,put_at,kind,crc,priority,body) VALUES (?,?,?,?,?,?,?)", rows
        )
        self.connection.execute("COMMIT")
        self.last += count

    def run(self, sql: str) -> None:
        self.connection.executescript(sql)


@pytest.fixture
def source(tmp_path):
    source = Source(tmp_path / "shop.db")
    source.put(4000)
    yield source
    source.connection.close()


def contents(path):
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return {name: connection.execute(f"SELECT * FROM {name}").fetchall() for name in TABLES}


def seqs(path):
    return {row[0] for row in contents(path)["msg"]}


def auxiliary_files(path):
    return {other.name for other in path.parent.iterdir() if other.name.startswith(path.name)}


def test_backup_is_one_complete_private_file(source, tmp_path):
    target = tmp_path / "copy.db"
    report = backup(source.connection, source.lock, target)
    assert contents(target) == contents(source.path)
    assert mode(target) == 0o600
    assert auxiliary_files(target) >= {"copy.db"}
    assert not (tmp_path / "copy.db.part").exists()
    assert report.path == target
    assert report.messages == 4000
    assert report.pages == target.stat().st_size // 4096
    assert report.seconds > 0 or WINDOWS  # whose clock advances every 16 ms
    with closing(sqlite3.connect(target)) as connection:
        assert connection.execute("PRAGMA application_id").fetchone()[0] == schema.APPLICATION_ID
        assert connection.execute("PRAGMA user_version").fetchone()[0] == schema.VERSION
        assert connection.execute("PRAGMA journal_mode").fetchone()[0] == "wal"


def disturb(source, step):
    """Modify pages both before and after the backup's current position."""
    source.put(30)
    source.run(f"DELETE FROM msg WHERE seq BETWEEN {step * 40} AND {step * 40 + 25}")
    source.run("INSERT OR REPLACE INTO meta VALUES ('epoch', 7)")
    if step % 3 == 1:
        source.run("PRAGMA wal_checkpoint(PASSIVE)")
    if step % 4 == 2:
        source.run("PRAGMA incremental_vacuum(8)")


def test_backup_includes_commits_between_steps(source, tmp_path):
    steps = []

    def between(done, total):
        steps.append((done, total))
        if done == total:
            return  # the last step is over: the copy is complete
        with source.lock:
            disturb(source, len(steps))

    target = tmp_path / "copy.db"
    backup(source.connection, source.lock, target, pages=20, progress=between)
    assert len(steps) > 10
    assert contents(target) == contents(source.path)


def test_harness_detects_missing_concurrent_writes(source, tmp_path):
    # Injected fault: copy pages sequentially and ignore changes.
    target = tmp_path / "copy.db"
    source.run("PRAGMA wal_checkpoint(TRUNCATE)")
    with source.path.open("rb") as file, target.open("wb") as copy:
        step = 0
        while block := file.read(20 * 4096):
            copy.write(block)
            step += 1
            disturb(source, step)
    with pytest.raises((AssertionError, sqlite3.DatabaseError)):
        assert contents(target) == contents(source.path)


class Producer:
    """A thread that puts messages one at a time and records them in `confirmed`."""

    def __init__(self, source):
        self.source = source
        self.confirmed = source.last
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self._run)

    def _run(self):
        while not self.stop.is_set():
            with self.source.lock:
                self.source.put()
                self.confirmed = self.source.last

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *error):
        self.stop.set()
        self.thread.join()


def puts_during(source, target, lock):
    with Producer(source) as producer:
        with source.lock:
            before = producer.confirmed
        backup(source.connection, lock, target, pages=20)
        with source.lock:
            return before, producer.confirmed


@pytest.mark.slow
def test_puts_continue_during_backup_and_earlier_ones_are_included(source, tmp_path):
    target = tmp_path / "copy.db"
    before, after = puts_during(source, target, source.lock)
    assert after - before > 10, "too few puts ran between backup steps"
    found = seqs(target)
    assert found >= set(range(1, before + 1))
    assert found == set(range(1, max(found) + 1)), "the backup is not a consistent snapshot"


def test_harness_detects_a_backup_that_never_releases_the_lock(source, tmp_path):
    class Kept:
        """Injected fault: releases the lock only at the end."""

        def __init__(self):
            self.depth = 0

        def acquire(self):
            if self.depth == 0:
                source.lock.acquire()
            self.depth = 2
            return True

        def release(self):
            self.depth -= 1
            if not copying.is_set():
                self.depth = 0
                source.lock.release()

    copying = threading.Event()
    kept = Kept()
    source.lock.acquire()
    copying.set()
    kept.depth = 2
    with Producer(source) as producer:
        backup(source.connection, kept, tmp_path / "copy.db", pages=20)
        during = producer.confirmed
        source.lock.release()
    assert during == 4000


def test_open_transaction_is_rolled_back_before_copying(source, tmp_path):
    def interrupted():
        source.connection.execute("BEGIN IMMEDIATE")
        source.connection.execute("DELETE FROM msg")

    settled = []

    def settle():
        settled.append(True)
        source.connection.execute("ROLLBACK")

    def between(done, total):
        if len(settled) < 2:
            interrupted()

    interrupted()
    target = tmp_path / "copy.db"
    backup(source.connection, source.lock, target, pages=50, progress=between, settle=settle)
    assert len(settled) == 2
    assert seqs(target) == set(range(1, 4001))


def test_backup_fails_if_a_transaction_stays_open(source, tmp_path):
    source.connection.execute("BEGIN IMMEDIATE")
    source.connection.execute("DELETE FROM msg")
    with pytest.raises(StoreBusy, match="transaction"):
        backup(source.connection, source.lock, tmp_path / "copy.db")
    assert auxiliary_files(tmp_path / "copy.db") == set()
    assert source.lock.acquire(blocking=False)


@pytest.mark.parametrize(
    "what",
    [
        "exists",
        "folder",
        pytest.param("link", marks=needs("unprivileged symbolic links")),
        "itself",
        "in use",
        "no folder",
    ],
)
def test_unusable_target_is_rejected_and_unchanged(source, tmp_path, what):
    target = tmp_path / "copy.db"
    overwrite = what != "exists"
    if what == "exists":
        target.write_bytes(b"precious")
    elif what == "folder":
        target.mkdir()
    elif what == "link":
        target.symlink_to(source.path)
    elif what == "itself":
        target = source.path
    elif what == "in use":
        target.write_bytes(b"precious")
        (tmp_path / "copy.db-wal").write_bytes(b"log")
    else:
        target = tmp_path / "missing" / "copy.db"
    before = {path: path.stat().st_mtime_ns for path in tmp_path.iterdir()}
    with pytest.raises(InvalidOption) as caught:
        backup(source.connection, source.lock, target, overwrite=overwrite)
    assert str(target) in str(caught.value)
    assert caught.value.hint
    assert {path: path.stat().st_mtime_ns for path in tmp_path.iterdir()} == before


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True])
def test_an_empty_wal_prevents_overwriting_only_while_the_target_is_open(
    source, tmp_path, is_open
):
    target, wal = tmp_path / "copy.db", tmp_path / "copy.db-wal"
    backup(source.connection, source.lock, target)
    with closing(sqlite3.connect(target)) as reader:
        reader.execute("SELECT count(*) FROM msg").fetchall()
        if is_open:
            assert wal.stat().st_size == 0
            with pytest.raises(InvalidOption, match="may be in use"):
                backup(source.connection, source.lock, target, overwrite=True)
            return
    wal.touch()  # as Apple's SQLite leaves it
    assert backup(source.connection, source.lock, target, overwrite=True).path == target


def test_overwrite_replaces_an_older_backup(source, tmp_path):
    target = tmp_path / "copy.db"
    backup(source.connection, source.lock, target)
    target.chmod(0o644)
    source.put(10)
    report = backup(source.connection, source.lock, target, overwrite=True)
    assert report.messages == 4010
    assert len(seqs(target)) == 4010
    assert mode(target) == 0o600


def test_partial_file_of_a_killed_backup_is_replaced(source, tmp_path):
    part = tmp_path / "copy.db.part"
    part.write_bytes(b"half of a backup" * 100_000)
    part.chmod(0o666)
    backup(source.connection, source.lock, tmp_path / "copy.db")
    assert not part.exists()
    assert mode(tmp_path / "copy.db") == 0o600
    assert contents(tmp_path / "copy.db") == contents(source.path)


def test_the_part_file_of_a_running_backup_is_left_alone(source, tmp_path):
    part = tmp_path / "copy.db.part"
    with part.open("wb") as other:
        other.write(b"the other backup")
        other.flush()
        assert lock_descriptor(other.fileno(), wait=False)
        with pytest.raises(StoreBusy, match="another backup"):
            backup(source.connection, source.lock, tmp_path / "copy.db")
    assert part.read_bytes() == b"the other backup"
    assert not (tmp_path / "copy.db").exists()


@needs("the mount command")
def test_full_target_disk_leaves_no_file_and_store_continues(source, tmp_path):
    if os.geteuid() != 0:
        pytest.skip("only on a machine where we are root: it mounts a small tmpfs")
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512k", "none", disk], check=True)
    try:
        with pytest.raises(StoreFull) as caught:
            backup(source.connection, source.lock, disk / "copy.db", pages=20)
        assert "free space in" in str(caught.value)
        assert caught.value.retryable
        assert list(disk.iterdir()) == []
    finally:
        subprocess.run(["umount", disk], check=True)
    with source.lock:
        source.put()
    backup(source.connection, source.lock, tmp_path / "copy.db")
    assert max(seqs(tmp_path / "copy.db")) == 4001


def test_a_failing_sync_fails_the_backup_and_keeps_the_older_one(source, tmp_path, monkeypatch):
    target = tmp_path / "copy.db"
    target.write_bytes(b"older")

    def fsync(fd):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("embedq.storage.backup.sync_descriptor", fsync)
    with pytest.raises(StoreFailed, match="Input/output error"):
        backup(source.connection, source.lock, target, overwrite=True)
    assert target.read_bytes() == b"older"
    assert auxiliary_files(target) == {"copy.db"}


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
def test_progress_exception_aborts_the_backup_cleanly(source, tmp_path, error):
    def between(done, total):
        raise error

    with pytest.raises(error):
        backup(source.connection, source.lock, tmp_path / "copy.db", pages=20, progress=between)
    assert auxiliary_files(tmp_path / "copy.db") == set()
    assert source.lock.acquire(blocking=False), "the lock was not released"
    source.put()


def test_interrupt_does_not_release_the_lock_of_another_thread(source, tmp_path):
    class Interrupted:
        """A lock whose third acquisition is interrupted."""

        def __init__(self):
            self.takes = 0
            self.held = False

        def acquire(self):
            self.takes += 1
            if self.takes == 3:
                raise KeyboardInterrupt
            self.held = True
            return True

        def release(self):
            assert self.held
            self.held = False

    lock = Interrupted()
    with pytest.raises(KeyboardInterrupt):
        backup(source.connection, lock, tmp_path / "copy.db", pages=20)
    assert lock.takes == 4
    assert not lock.held


def test_damaged_database_is_not_backed_up(source, tmp_path):
    source.run("PRAGMA wal_checkpoint(TRUNCATE)")
    root = source.connection.execute("SELECT rootpage FROM sqlite_schema WHERE name='msg'")
    offset = (root.fetchone()[0] - 1) * 4096
    source.connection.close()
    with source.path.open("r+b") as file:
        file.seek(offset)
        file.write(b"\xff" * 200)
    damaged = open_writer(str(source.path), durability="normal", page_size=4096, busy_timeout_s=1)
    target = tmp_path / "copy.db"
    target.write_bytes(b"older")
    with closing(damaged), pytest.raises(StoreCorrupt, match=r"shop\.db"):
        backup(damaged, source.lock, target, overwrite=True)
    assert target.read_bytes() == b"older"
    assert auxiliary_files(target) == {"copy.db"}


def test_closing_the_store_aborts_the_backup(source, tmp_path):
    def between(done, total):
        source.connection.close()

    with pytest.raises(StoreClosed):
        backup(source.connection, source.lock, tmp_path / "copy.db", pages=20, progress=between)
    assert auxiliary_files(tmp_path / "copy.db") == set()
    assert source.lock.acquire(blocking=False)
    with pytest.raises(StoreClosed):
        backup(source.connection, threading.Lock(), tmp_path / "copy.db")


def test_zero_pages_per_step_is_rejected(source, tmp_path):
    with pytest.raises(InvalidOption, match="got 0"):
        backup(source.connection, source.lock, tmp_path / "copy.db", pages=0)
