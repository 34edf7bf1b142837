"""The store keeps crash reports of earlier hosts."""

import json
import os
from pathlib import Path
from threading import Lock

import pytest

from embedq.clock import VirtualClock
from embedq.errors import StoreFailed
from embedq.storage.disk.crashlog import RECORDING, USED_BY_APPLICATION
from embedq.storage.disk.files import prepare
from embedq.storage.disk.lockfile import OwnerLock
from embedq.storage.rows import CrashReport
from embedq.storage.sqlite import CRASH_REPORTS_KEPT
from tests.platforms import LINUX
from tests.storage.crash_files import CRASH, FRAMES, simulate_kill
from tests.storage.faults import opened
from tests.storage.lock_contenders import run

HERE = CrashReport(pid=os.getpid(), same_boot=True if LINUX else None, record=RECORDING)


def die(path: Path, **left: str) -> None:
    """Open the store and simulate a crash."""
    opened(path).close(clean=False)
    simulate_kill(path, **left)


def test_clean_shutdown_leaves_no_report_or_crash_log(path: Path) -> None:
    opened(path).close(clean=True)
    store = opened(path)
    assert store.deaths == {}
    store.close(clean=True)
    assert sorted(file.name for file in path.parent.iterdir()) == ["q.db", "q.db.lock"]


def test_reports_are_stored_by_epoch(path: Path) -> None:
    die(path, crash=CRASH)
    die(path)
    die(path, words=USED_BY_APPLICATION)
    opened(path).close(clean=True)
    die(path, boot="of another day")
    for _ in range(2):  # reports survive a clean shutdown
        store = opened(path)
        assert store.deaths == {
            1: HERE._replace(fatal="Segmentation fault", frames=FRAMES),
            2: HERE,
            3: HERE._replace(record=USED_BY_APPLICATION),
            5: HERE._replace(same_boot=False if LINUX else None),
        }
        assert not store.files.crash_log_path.exists()
        store.close(clean=True)


def test_oldest_reports_are_deleted(path: Path) -> None:
    store = opened(path)
    values = [(f"death:{n}", b"\x97\x07\xc3\xa0\xa0\xa0\xa0\xc0") for n in range(-150, 0)]
    store.connection.executemany("INSERT INTO meta VALUES (?,?)", values)
    store.close(clean=False)
    store = opened(path)
    assert sorted(store.deaths) == [*range(1 - CRASH_REPORTS_KEPT, 0), 1]
    stored = store.connection.execute("SELECT count(*) FROM meta WHERE key LIKE 'death:%'")
    assert stored.fetchone()[0] == CRASH_REPORTS_KEPT
    store.close(clean=True)


def test_damaged_reports_are_ignored(path: Path) -> None:
    die(path)
    store = opened(path)
    damaged = [("death:x", b"\x90"), ("death:7", b"\xc1"), ("death:8", None), ("death:9", 5)]
    store.connection.executemany("INSERT INTO meta VALUES (?,?)", damaged)
    store.close(clean=True)
    store = opened(path)
    assert store.deaths == {1: HERE}
    store.close(clean=True)


def test_stopped_store_reports_its_error_code(path: Path) -> None:
    store = opened(path)
    store.stop(StoreFailed("the disk is gone"))
    store.close(clean=True)
    store = opened(path)
    assert store.deaths == {1: HERE._replace(record="", stopped="store_failed")}
    store.close(clean=True)


def test_failed_open_preserves_the_previous_crash(path: Path) -> None:
    die(path, crash=CRASH)
    lock = OwnerLock(prepare(path), VirtualClock())
    lock.acquire()
    lock.release(clean=False)
    store = opened(path)
    assert store.deaths == {1: HERE._replace(fatal="Segmentation fault", frames=FRAMES)}
    store.close(clean=True)


def test_crash_log_is_not_attributed_to_the_next_host(path: Path) -> None:
    die(path)
    store = opened(path)
    assert json.loads(path.with_name("q.db.lock").read_text())["words"] == ""
    store.close(clean=False)
    simulate_kill(path, words="")
    store = opened(path)
    assert store.deaths[2] == HERE._replace(record="")
    store.close(clean=True)


def test_unrelated_file_at_the_crash_log_path_is_preserved(path: Path) -> None:
    file = path.with_name("q.db.fatal")
    file.write_text("my notes")
    for clean in (False, True, True):
        opened(path).close(clean=clean)
    assert file.read_text() == "my notes"


@pytest.mark.reliability
def test_lock_file_tracks_the_faulthandler_status(path: Path) -> None:
    output, _ = run(
        """
import faulthandler, json, sys
from embedq.storage.sqlite import open_store

store = open_store(sys.argv[1])
crash_log = lambda: store._owner.crash_log
said = [crash_log()]
store.record_crashes()
said.append(crash_log())
store.check_health()
said.append(crash_log())
faulthandler.enable()
store.check_health()
said.append(crash_log())
store.close(clean=True)
said.append(faulthandler.is_enabled())
print(json.dumps(said))
""",
        path,
    )
    assert output == ["", "kept", "kept", "elsewhere", True]
    assert not path.with_name("q.db.fatal").exists()


def test_backup_has_saved_reports_but_not_the_live_crash_log(
    path: Path,
) -> None:
    die(path, crash=CRASH)
    store = opened(path)
    store.files.crash_log_path.write_text("embedq last words, epoch 2, process 1\n")
    copy = path.with_name("copy.db")
    store.backup(Lock(), copy, settle=lambda: None)
    store.close(clean=True)
    assert [file.name for file in path.parent.glob("copy.db*")] == ["copy.db"]
    restored = opened(copy)
    # The copy has no lock file, so nothing is known about its last host.
    assert restored.deaths[2] == CrashReport()
    assert restored.deaths[1].fatal == "Segmentation fault"
    restored.close(clean=True)
