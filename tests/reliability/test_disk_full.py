"""On a full file system, puts are refused and all other operations succeed."""

from __future__ import annotations

import dataclasses
import os
import sqlite3
import threading
import time
from contextlib import contextmanager, suppress
from typing import Any

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import StoreClosed, StoreFull
from embedq.limits import KIB, LIMITS, MIB
from embedq.message import draft
from tests.storage.mounts import tmpfs

pytestmark = pytest.mark.reliability

SMALL = dataclasses.replace(
    LIMITS, disk_watermark_bytes=256 * KIB, ballast_bytes=1 * MIB, checkpoint_pages=100
)
UNWATCHED = dataclasses.replace(SMALL, disk_watermark_bytes=0)
BODY = os.urandom(300)


class Disk:
    """A 12 MiB file system with a database and a filler file."""

    engine: Engine

    def __init__(self, folder: Any) -> None:
        self.path = folder / "q.db"
        self.other = folder / "other"
        self.clock = VirtualClock()

    def open(self, limits: Any = SMALL) -> None:
        self.engine = open_engine(self.path, clock=self.clock, limits=limits, maintenance=False)
        self.queue = self.engine.queue("orders")
        self.group = self.engine.group(self.queue)
        self.engine.maintenance.run_once()

    def fill(self, left: int = 0) -> None:
        """Fill the disk until `left` bytes are free."""
        with self.other.open("ab", buffering=0) as file:
            try:
                while True:
                    file.write(bytes(4096))
            except OSError:
                if left:
                    file.truncate(file.tell() - left)

    def put_until_full(self, body: bytes = BODY) -> int:
        """Put, with periodic maintenance, until refused. Return the number confirmed."""
        for confirmed in range(100_000):
            try:
                self.engine.put(self.queue, body)
            except StoreFull:
                return confirmed
            if confirmed % 50 == 49:
                self.engine.maintenance.run_once()
        raise AssertionError("the disk never was full")

    @property
    def stored(self) -> int:
        return len(self.engine.peek(self.queue, 100_000))

    def settle_everything(self) -> int:
        """Claim and ack one by one; return how many there were."""
        settled = 0
        while leases := self.engine.claim(self.group, 1):
            self.engine.ack(*leases)
            settled += 1
        return settled

    def free(self) -> None:
        self.other.unlink()
        self.engine.maintenance.run_once()
        assert self.engine.maintenance.last_error is None

    def close(self) -> None:
        """Close the engine and check the file's integrity."""
        self.engine.close()
        with sqlite3.connect(self.path) as database:
            assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        database.close()


@contextmanager
def small_disk(tmp_path, limits=SMALL):
    with tmpfs(tmp_path / "disk", "12m") as folder:
        disk = Disk(folder)
        disk.open(limits)
        yield disk
        with suppress(StoreFull):  # the engine still closes
            disk.engine.close()


@pytest.fixture
def disk(tmp_path):
    with small_disk(tmp_path) as one:
        yield one


def acks_pass(disk: Disk) -> None:
    """A disk that fills up suddenly while the WAL is large."""
    confirmed = 1500
    for _ in range(confirmed):
        disk.engine.put(disk.queue, BODY)
    disk.fill()
    confirmed += disk.put_until_full()
    assert disk.stored == confirmed
    assert disk.settle_everything() == confirmed
    assert disk.queue.stored == 0


def test_acks_succeed_on_a_full_disk_and_puts_resume_automatically(disk):
    acks_pass(disk)
    with pytest.raises(StoreFull) as refused:
        disk.engine.put(disk.queue, BODY)
    assert refused.value.retryable
    assert str(disk.path) in refused.value.message
    disk.free()
    assert disk.engine.put(disk.queue, BODY)
    disk.close()


def test_harness_detects_a_missing_ballast(tmp_path):
    none = dataclasses.replace(SMALL, ballast_bytes=0)
    with small_disk(tmp_path, none) as disk, pytest.raises(StoreFull):
        acks_pass(disk)


@pytest.mark.parametrize("size", [10, 3_000, 30_000])
def test_bodies_of_any_size_fill_a_disk(disk, size):
    body = os.urandom(size)
    disk.fill(left=1 * MIB if size > 10 else 320 * KIB)
    disk.engine.maintenance.run_once()
    confirmed = disk.put_until_full(body)
    disk.fill()
    assert disk.settle_everything() == confirmed
    disk.free()
    assert disk.engine.put(disk.queue, body)
    disk.close()


def test_all_operations_except_put_succeed_on_a_full_disk(disk):
    engine, queue, group = disk.engine, disk.queue, disk.group
    engine.put_many(queue, [BODY] * 100)
    leases = engine.claim(group, 20)
    disk.fill()
    disk.put_until_full()
    before = disk.stored
    engine.fail(leases[0], None, 1.0)
    engine.reject(leases[1], "no")
    engine.release(leases[2:5])
    engine.extend(leases[5], 60)
    engine.ack(*leases[6:10])
    assert len(engine.cancel(queue, 50, 51)) == 2
    engine.pause(queue)
    engine.pause(queue, paused=False)
    disk.clock.advance(35)
    assert engine.expire_leases() == 10
    assert disk.stored == before - 7
    assert disk.settle_everything() == before - 8  # one lease was extended
    disk.free()
    disk.close()


def test_put_that_does_not_fit_is_rolled_back(tmp_path):
    with small_disk(tmp_path, UNWATCHED) as disk:
        disk.engine.put(disk.queue, b"before")
        disk.fill(left=600 * KIB)
        large = [os.urandom(300_000)] * 4
        with pytest.raises(StoreFull):
            disk.engine.put_many(disk.queue, large)
        with pytest.raises(StoreFull):
            disk.engine.put_drafts(disk.queue, [draft(body, priority=3) for body in large])
        assert (disk.stored, disk.queue.stored) == (1, 1)
        disk.free()
        disk.engine.put_many(disk.queue, large)
        assert disk.settle_everything() == 5
        disk.close()


def test_puts_are_refused_below_the_watermark(disk):
    disk.engine.put(disk.queue, BODY)
    disk.fill(left=200 * KIB)
    disk.engine.maintenance.run_once()
    assert isinstance(disk.engine.maintenance.last_error, StoreFull)
    with pytest.raises(StoreFull) as refused:
        disk.engine.put(disk.queue, BODY)
    assert "has 0." in refused.value.message
    assert disk.settle_everything() == 1
    assert disk.path.with_name("q.db.ballast").exists()
    disk.free()
    assert disk.engine.put(disk.queue, BODY)
    disk.close()


def test_host_starts_on_a_full_disk(disk):
    disk.engine.put_many(disk.queue, [BODY] * 300)
    disk.engine.close()
    disk.fill()
    disk.open()
    assert not disk.path.with_name("q.db.ballast").exists()
    assert disk.settle_everything() == 300
    disk.free()
    assert disk.engine.put(disk.queue, BODY)
    disk.close()


def test_open_without_any_space_fails_and_changes_nothing(disk):
    disk.engine.put_many(disk.queue, [BODY] * 1500)  # more than the WAL has room for
    disk.fill()
    disk.engine.close()  # uses the space of the ballast
    assert not disk.path.with_name("q.db.ballast").exists()
    disk.fill()
    with pytest.raises(StoreFull):
        disk.open()
    disk.other.unlink()
    disk.open()
    assert disk.settle_everything() == 1500
    disk.close()


def test_close_on_a_full_disk_releases_all_resources(tmp_path):
    none = dataclasses.replace(UNWATCHED, ballast_bytes=0)
    with small_disk(tmp_path, none) as disk:
        engine = disk.engine
        emitted: list[str] = []
        engine.events.on("stopped", lambda notice: emitted.append(notice.name))
        ended: list[str] = []
        empty = engine.group(engine.queue("empty"))

        def wait() -> None:
            try:
                engine.wait_claim(empty)
            except StoreClosed as error:
                ended.append(error.code)

        waiting = threading.Thread(target=wait)
        waiting.start()
        until = time.monotonic() + 20
        while len(empty.waiters) < 1:
            assert time.monotonic() < until
            time.sleep(0.005)
        for _ in range(3):
            engine.put_many(disk.queue, [BODY] * 3000)
        assert len(engine.claim(disk.group, 9000)) == 9000
        disk.fill()
        disk.put_until_full()
        disk.fill()
        with pytest.raises(StoreFull):
            engine.close()
        waiting.join(20)
        assert (emitted, ended) == (["stopped"], ["store_closed"])
        assert not waiting.is_alive()
        events = engine.events._thread
        assert events is not None
        assert not events.is_alive()
        engine.close()  # no effect
        disk.other.unlink()
        disk.open(none)  # the lock is free
        assert not disk.engine.store.clean
        disk.engine.maintenance.recount()
        assert disk.queue.stored >= 9000
        disk.close()
