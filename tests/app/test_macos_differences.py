"""Behavior of macOS that its emulation does not cover."""

import errno
import runpy
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.platform.sockets import reset_at_close
from embedq.storage import salvage
from embedq.workers.watching import file_watcher
from tests.platforms import needs


def test_without_watchdog_the_file_watcher_tells_its_caller_to_poll(tmp_path, monkeypatch):
    for name in ("watchdog", "watchdog.observers", "watchdog.version"):
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.setattr("logging.Logger.addFilter", lambda *_: None)
    watcher = runpy.run_path(file_watcher.__file__)["FileWatcher"]([tmp_path], print)
    assert "watchdog" in watcher.open()
    watcher.close()


@needs("POSIX socket errors")
def test_only_the_error_for_a_reset_connection_is_ignored():
    def failing(number):
        def setsockopt(*_):
            raise OSError(number, "refused")

        return SimpleNamespace(setsockopt=setsockopt)

    reset_at_close(failing(errno.EINVAL), on=False)
    with pytest.raises(OSError, match="refused"):
        reset_at_close(failing(errno.EBADF), on=False)


def test_salvage_removes_the_wal_files_that_sqlite_keeps(tmp_path, monkeypatch):
    with Broker(tmp_path / "q.db") as broker:
        broker.queue("q").put("x")
    (folder := tmp_path / "new").mkdir()

    def keep_wal_files(part):
        for suffix in ("-wal", "-shm"):
            Path(f"{part}{suffix}").touch()

    monkeypatch.setattr(salvage, "sync_file", keep_wal_files)
    salvage.salvage(tmp_path / "q.db", folder / "q.db")
    assert [each.name for each in folder.iterdir()] == ["q.db"]
    with closing(sqlite3.connect(folder / "q.db")) as connection:
        assert connection.execute("SELECT count(*) FROM msg").fetchone() == (1,)
