"""Other programs read, write, lock, delete or replace the files of a running host."""

from __future__ import annotations

import dataclasses
import sqlite3
from contextlib import closing, contextmanager
from typing import Any

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import (
    NetworkFilesystem,
    SchemaTooNew,
    StoreBusy,
    StoreFailed,
    StoreInUse,
)
from embedq.limits import LIMITS
from embedq.platform.types import Mount
from embedq.storage.disk import files
from embedq.storage.schema import VERSION
from tests.platforms import needs
from tests.storage.lock_contenders import program, read_json, run
from tests.storage.writer_fakes import queue_together

pytestmark = pytest.mark.reliability

QUICK = dataclasses.replace(LIMITS, busy_timeout_s=0.2, checkpoint_pages=20)


class Host:
    """One engine on one path."""

    engine: Engine

    def __init__(self, path: Any) -> None:
        self.path = path
        self.wal = path.with_name(path.name + "-wal")
        self.open()

    def open(self) -> None:
        self.engine = open_engine(self.path, clock=VirtualClock(), limits=QUICK, maintenance=False)
        self.queue = self.engine.queue("orders")
        self.group = self.engine.group(self.queue)

    def put(self, count: int = 1) -> None:
        for _ in range(count):
            self.engine.put(self.queue, b"x" * 1000)

    def settle_everything(self) -> int:
        settled = 0
        while leases := self.engine.claim(self.group, 10):
            self.engine.ack(*leases)
            settled += len(leases)
        return settled

    def contents(self) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in self.path.parent.iterdir()}


@pytest.fixture
def host(tmp_path):
    one = Host(tmp_path / "q.db")
    yield one
    one.engine.close()


def test_long_running_reader_is_reported_and_harmless(host):
    host.put(50)
    with closing(sqlite3.connect(f"file:{host.path}?mode=ro", uri=True)) as reader:
        reader.execute("BEGIN")
        seen = reader.execute("SELECT count(*) FROM msg").fetchone()
        for _ in range(100):
            host.put(3)
            host.engine.ack(*host.engine.claim(host.group, 2))
        host.engine.maintenance.run_once()
        assert host.engine.maintenance.last_error is None
        assert host.engine.store.wal.blocked > 0
        assert reader.execute("SELECT count(*) FROM msg").fetchone() == seen
    for _ in range(2):
        host.engine.maintenance.run_once()
    assert host.engine.store.wal.blocked == 0
    pinned = host.wal.stat().st_size
    for _ in range(100):
        host.put(3)
        host.engine.ack(*host.engine.claim(host.group, 2))
    assert host.wal.stat().st_size == pinned, "the log begins anew instead of growing"
    assert host.settle_everything() == 50 + 600 - 400


_WRITER = """
import json, sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.execute("BEGIN IMMEDIATE")
print(json.dumps("locked"), flush=True)
sys.stdin.readline()
database.execute("ROLLBACK")
print(json.dumps("free"), flush=True)
"""


@contextmanager
def locked_by_another_program(path):
    """Hold SQLite's write lock from another process."""
    with program(_WRITER, path) as writer:
        assert read_json(writer) == "locked"
        yield
        print(file=writer.stdin, flush=True)
        assert read_json(writer) == "free"


def test_external_writer_causes_store_busy_without_data_loss(host):
    engine, queue, group = host.engine, host.queue, host.group
    host.put(20)
    held = engine.claim(group, 4)
    with locked_by_another_program(host.path):
        for call in (
            lambda: engine.put(queue, b"x"),
            lambda: engine.put_many(queue, [b"x"] * 5),
            lambda: engine.claim(group),
            lambda: engine.ack(*held),
            lambda: engine.fail(held[0]),
            lambda: engine.reject(held[0]),
            lambda: engine.release(held),
            lambda: engine.cancel(queue, 10),
        ):
            with pytest.raises(StoreBusy, match="another program") as busy:
                call()
            assert busy.value.retryable
        engine.maintenance.run_once()
    assert engine.store.stopped is None
    assert all(lease.is_held for lease in held)
    engine.release(held)
    assert queue.stored == 20
    assert host.settle_everything() == 20


def test_concurrent_callers_share_one_busy_timeout(host):
    statements = []
    host.engine.store.connection.set_trace_callback(statements.append)
    with locked_by_another_program(host.path):
        puts = [lambda: host.engine.put(host.queue, b"x")] * 16
        errors = [caller.wait() for caller in queue_together(host.engine.writer, *puts)]
    assert [type(error) for error in errors] == [StoreBusy] * 16
    assert statements.count("BEGIN IMMEDIATE") == 1
    host.put()
    assert host.settle_everything() == 1


def test_readers_are_served_while_a_foreign_writer_holds_the_lock(host):
    host.put(3)
    with locked_by_another_program(host.path):
        assert len(host.engine.peek(host.queue)) == 3
        assert host.group.waiting == 3


_CONTENDER = """
import json, sys
from embedq.broker.host import open_engine
from embedq.errors import EmbedqError
try:
    open_engine(sys.argv[1])
except EmbedqError as error:
    print(json.dumps({"code": error.code, "text": str(error)}))
"""


def test_a_second_owner_is_refused_in_this_process_and_in_another(host, tmp_path):
    host.put()
    link = tmp_path / "link.db"
    link.symlink_to(host.path)
    for path in (host.path, link):
        with pytest.raises(StoreInUse):
            open_engine(path)
        reported, _ = run(_CONTENDER, path)
        assert reported["code"] == "store_in_use"
    assert host.settle_everything() == 1


def test_a_newer_schema_is_refused_and_left_alone(host):
    host.put()
    host.engine.close()
    with closing(sqlite3.connect(host.path)) as database:
        database.execute("PRAGMA user_version=99")
    before = host.path.read_bytes()
    with pytest.raises(SchemaTooNew, match="99"):
        host.open()
    assert host.path.read_bytes() == before
    with closing(sqlite3.connect(host.path)) as database:
        database.execute(f"PRAGMA user_version={VERSION}")
    host.open()
    assert host.settle_everything() == 1


def test_a_network_file_system_is_refused_before_anything_is_created(tmp_path, monkeypatch):
    mounts = [Mount("/", "ext4"), Mount(str(tmp_path.resolve()), "nfs4")]
    monkeypatch.setattr(files, "read_mounts", lambda _: mounts)
    with pytest.raises(NetworkFilesystem, match="nfs4"):
        open_engine(tmp_path / "q.db")
    assert list(tmp_path.iterdir()) == []


def assert_store_stops(host: Host) -> None:
    """Assert that one maintenance run stops the store permanently."""
    host.engine.maintenance.run_once()
    assert isinstance(host.engine.maintenance.last_error, StoreFailed)
    for call in (
        lambda: host.engine.put(host.queue, b"x"),
        lambda: host.engine.put_many(host.queue, [b"x"] * 5),
        lambda: host.engine.claim(host.group),
        lambda: host.engine.peek(host.queue),
    ):
        with pytest.raises(StoreFailed) as failed:
            call()
        assert host.path.name in failed.value.message
        assert failed.value.hint
    host.engine.close()


@needs("deletion of open files")
def test_deleted_database_stops_the_store(host):
    host.put()
    host.path.unlink()
    assert_store_stops(host)


@needs("deletion of open files")
def test_moved_database_stops_the_store_and_stays_intact(host, tmp_path):
    host.put(5)
    moved = tmp_path / "elsewhere"
    moved.mkdir()
    for file in (host.path, host.wal):
        file.rename(moved / file.name)
    assert_store_stops(host)
    host.path = moved / "q.db"
    host.open()
    assert host.settle_everything() == 5


@needs("deletion of open files")
def test_replaced_database_stops_the_store(host, tmp_path):
    host.put()
    other = tmp_path / "other.db"
    open_engine(other, maintenance=False).close()
    other.rename(host.path)
    assert_store_stops(host)


@needs("deletion of open files")
def test_deleted_lock_file_stops_the_store(host):
    host.put()
    host.path.with_name("q.db.lock").unlink()
    assert_store_stops(host)
    host.open()
    assert host.settle_everything() == 1


@pytest.mark.parametrize("suffix", ["-wal", "-shm"])
@needs("deletion of open files")
def test_deleted_wal_stops_the_store(host, suffix):
    host.put()
    host.path.with_name(f"q.db{suffix}").unlink()
    assert_store_stops(host)  # closing checkpoints the unlinked WAL
    host.open()
    assert host.settle_everything() == 1
