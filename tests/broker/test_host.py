"""`open_engine` selects the store and verifies the file only after a possible power loss."""

from __future__ import annotations

import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import SystemClock, VirtualClock
from embedq.errors import EmbedqError, NotAnEmbedqFile, SchemaTooNew, StoreFailed, StoreInUse
from embedq.storage.memory import MemoryStore
from embedq.storage.sqlite import SqliteStore
from tests.broker.support import die


def opened(path: Path | str, **more) -> Engine:
    return open_engine(path, durability="normal", maintenance=False, **more)


def lock_file(path: Path) -> Path:
    return path.with_name(path.name + ".lock")


def restart_machine(path: Path, boot: str | None) -> None:
    """Write another boot id to the lock file. None simulates a system without boot ids."""
    record = json.loads(lock_file(path).read_text())
    record["boot_id"] = boot
    lock_file(path).write_text(json.dumps(record) + "\n")


def test_the_path_memory_is_a_store_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with opened(":memory:") as first, opened(":memory:") as second:
        assert isinstance(first.store, MemoryStore)
        first.put(first.queue("orders"), b"body")
        assert second.queues == {}
        assert first.maintenance.verifier is None
    assert list(tmp_path.iterdir()) == []


def test_any_other_path_is_a_file(path: Path) -> None:
    with opened(str(path)) as engine:
        assert isinstance(engine.store, SqliteStore)
        assert engine.store.path == str(path)
    assert path.exists()


def test_a_file_has_one_host(path: Path) -> None:
    with opened(path) as engine:
        with pytest.raises(StoreInUse):
            opened(path)
        engine.put(engine.queue("orders"), b"body")


@pytest.mark.parametrize(("durability", "level"), [("full", 2), ("normal", 1)])
def test_the_durability_is_that_of_the_store(path: Path, durability, level: int) -> None:
    with open_engine(path, durability=durability, maintenance=False) as engine:
        assert isinstance(engine.store, SqliteStore)
        assert engine.store.connection.execute("PRAGMA synchronous").fetchone() == (level,)


def test_all_components_share_the_clock(path: Path) -> None:
    clock = VirtualClock(start=5.0)
    for where in (":memory:", path):
        with opened(where, clock=clock) as engine:
            assert engine.clock is clock
            assert engine.now_ms() == 5000
    with opened(":memory:") as engine:
        assert isinstance(engine.clock, SystemClock)


def test_maintenance_thread_is_optional(path: Path) -> None:
    with open_engine(path, durability="normal") as engine:
        assert engine.maintenance._thread is not None
        assert engine.maintenance._thread.is_alive()
    assert not engine.maintenance._thread.is_alive()
    with opened(path) as engine:
        assert engine.maintenance._thread is None


def verifies(path: Path) -> bool:
    engine = opened(path)
    wanted = engine.maintenance.verifier is not None
    while engine.maintenance.verifier is not None:
        engine.maintenance.verify()
    engine.close()
    return wanted


def test_a_new_file_is_not_verified(path: Path) -> None:
    assert not verifies(path)


def test_clean_shutdown_skips_verification_even_after_a_reboot(
    path: Path,
) -> None:
    opened(path).close()
    restart_machine(path, "another")
    assert not verifies(path)


def test_crash_without_a_reboot_skips_verification(path: Path) -> None:
    die(opened(path))
    if json.loads(lock_file(path).read_text())["boot_id"] is None:
        pytest.skip("only on systems that tell one boot from another")
    assert not verifies(path)


@pytest.mark.parametrize("boot", ["another", None])
def test_crash_followed_by_a_reboot_triggers_verification(path: Path, boot: str | None) -> None:
    die(opened(path))
    restart_machine(path, boot)
    assert verifies(path)
    assert not verifies(path)


@pytest.mark.parametrize("end", ["close", "die", "Engine", "early death"])
def test_verification_is_repeated_until_it_has_finished(path: Path, monkeypatch, end) -> None:
    def broken(*_: object, **__: object) -> Engine:
        raise StoreFailed("the disk is gone")

    def boot(name: str) -> None:
        for module in ("embedq.storage.disk.lockfile", "embedq.storage.sqlite"):
            monkeypatch.setattr(f"{module}.boot_id", lambda: name)

    boot("first")
    die(opened(path))
    boot("second")
    for _ in range(2):
        if end == "Engine":
            with monkeypatch.context() as patched:
                patched.setattr("embedq.broker.host.Engine", broken)
                with pytest.raises(StoreFailed):
                    opened(path)
        elif end == "early death":  # after taking the lock, and before the first commit
            restart_machine(path, "second")
        else:
            die(opened(path)) if end == "die" else opened(path).close()
    assert verifies(path)
    die(opened(path))
    assert not verifies(path)


def test_missing_or_unreadable_lock_file_triggers_verification(path: Path) -> None:
    opened(path).close()
    lock_file(path).unlink()
    assert verifies(path)
    lock_file(path).write_text("what is this?\n")
    assert verifies(path)


def foreign(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE theirs(a)")
    path.chmod(0o600)


def newer(path: Path) -> None:
    opened(path).close()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA user_version=99")


def text_file(path: Path) -> None:
    path.write_bytes(b"Dear diary, " * 1000)
    path.chmod(0o600)


@pytest.mark.parametrize(
    ("make", "expected"),
    [(foreign, NotAnEmbedqFile), (newer, SchemaTooNew), (text_file, NotAnEmbedqFile)],
)
def test_unusable_file_is_refused_and_unchanged(
    path: Path, make, expected: type[EmbedqError]
) -> None:
    make(path)
    before = path.read_bytes()
    for _ in range(2):  # the first attempt must not leave a lock behind
        with pytest.raises(expected, match=r"q\.db") as caught:
            opened(path)
        assert caught.value.hint
    assert path.read_bytes() == before


def test_failed_start_releases_the_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object, **__: object) -> Engine:
        raise StoreFailed("the disk is gone")

    with monkeypatch.context() as patched:
        patched.setattr("embedq.broker.host.Engine", broken)
        with pytest.raises(StoreFailed, match="the disk is gone"):
            opened(path)
    with opened(path) as engine:
        assert engine.store.epoch == 2


def test_failed_import_of_the_verifier_releases_the_file(path: Path, monkeypatch) -> None:
    die(opened(path))
    restart_machine(path, None)
    with monkeypatch.context() as patched:
        # In practice, the import fails because no descriptor is free.
        patched.setitem(sys.modules, "embedq.storage.verify", None)
        with pytest.raises(ImportError):
            opened(path)
    with opened(path) as engine:
        assert engine.store.epoch == 3


@pytest.mark.parametrize("enabled", [False, True])
def test_maintenance_option(monkeypatch, enabled):
    started = []
    monkeypatch.setattr(
        "embedq.broker.maintenance.maintenance.Maintenance.start", lambda _: started.append(1)
    )
    open_engine(":memory:", maintenance=enabled).close()
    assert bool(started) is enabled
