"""The file watcher closes without log noise or leaked resources."""

from __future__ import annotations

import ctypes
import errno
import logging
import sys
import threading
from pathlib import Path

import pytest

from embedq.workers.watching import file_watcher as module
from embedq.workers.watching.file_watcher import FileWatcher
from tests.processes import TIMEOUT_S

pytest.importorskip("watchdog", reason="only on systems for which watchdog has wheels")

from watchdog.observers import Observer
from watchdog.observers.api import BaseObserver, EventEmitter

INOTIFY = "watchdog.observers.inotify"
INACTIVE = "InotifyEmitter.queue_events() called when the thread is inactive"

only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: inotify")


class PausedEmitter:
    """Pauses an emitter between its stop check and its read until it is stopped."""

    def __init__(self, emitter: EventEmitter) -> None:
        self.emitter = emitter
        self.paused = threading.Event()
        self._is_ended = threading.Event()
        self._original_check, self._ended = emitter.should_keep_running, emitter.on_thread_stop
        vars(emitter).update(
            should_keep_running=self._should_keep_running, on_thread_stop=self._on_thread_stop
        )

    def _should_keep_running(self) -> bool:
        running = self._original_check()
        if running:
            self.paused.set()
            assert self._is_ended.wait(TIMEOUT_S)
        return running

    def _on_thread_stop(self) -> None:
        self._ended()
        self._is_ended.set()


def emitter_of(observer: BaseObserver) -> EventEmitter:
    (emitter,) = observer.emitters
    return emitter


@pytest.fixture
def observers(monkeypatch) -> list[BaseObserver]:
    """Collect the observers that FileWatcher creates."""
    created: list[BaseObserver] = []

    def make() -> BaseObserver:
        created.append(Observer())
        return created[-1]

    monkeypatch.setattr(module, "Observer", make)
    return created


def hold(observer: BaseObserver, folder: Path) -> PausedEmitter:
    """Trigger an event and wait until the emitter is paused."""
    held = PausedEmitter(emitter_of(observer))
    (folder / "a").write_text("a")
    assert held.paused.wait(TIMEOUT_S)
    return held


@only_linux
def test_closing_during_an_event_logs_no_error(tmp_path, observers, caplog):
    watcher = FileWatcher([tmp_path], lambda _: None)
    assert watcher.open() is None
    held = hold(observers[0], tmp_path)
    watcher.close()
    held.emitter.join(TIMEOUT_S)
    assert not held.emitter.is_alive()
    assert not caplog.records


def test_log_filter_drops_only_the_shutdown_error_of_stopped_emitters(monkeypatch, caplog):
    log = logging.getLogger(INOTIFY)
    log.error(INACTIVE)
    monkeypatch.setattr(module, "_stopping", {threading.current_thread()})
    log.error(INACTIVE)
    log.error("another error")
    assert caplog.messages == [INACTIVE, "another error"]


@only_linux
@pytest.mark.parametrize("at_watch_limit", [False, True])
def test_closing_before_the_first_read_leaks_no_descriptors(tmp_path, monkeypatch, at_watch_limit):
    from watchdog.observers import inotify_c
    from watchdog.utils import BaseThread

    def fail_to_add_watch(*_):
        ctypes.set_errno(errno.ENOSPC)
        return -1

    monkeypatch.setattr(
        BaseThread, "should_keep_running", lambda self: not self.stopped_event.wait()
    )
    if at_watch_limit:
        monkeypatch.setattr(inotify_c, "inotify_add_watch", fail_to_add_watch)
    before = len(list(Path("/proc/self/fd").iterdir()))
    watcher = FileWatcher([tmp_path], lambda _: None)
    assert (watcher.open() is not None) == at_watch_limit
    watcher.close()
    assert len(list(Path("/proc/self/fd").iterdir())) <= before


@pytest.mark.parametrize("folders", [["nowhere"], ["", "nowhere"]])
def test_missing_folder_leaks_no_threads_or_descriptors(tmp_path, folders):
    def held() -> tuple[set[threading.Thread], int]:
        fds = len(list(Path("/proc/self/fd").iterdir())) if sys.platform == "linux" else 0
        return set(threading.enumerate()), fds

    threads, fds = held()
    for _ in range(3):
        watcher = FileWatcher([tmp_path / name for name in folders], lambda _: None)
        assert watcher.open() is not None
        watcher.close()
        watcher.close()
    now, fds_now = held()
    assert now <= threads  # Threads of other tests may have exited.
    assert fds_now <= fds


def test_inotify_instance_limit_is_reported(tmp_path, monkeypatch):
    def fail() -> BaseObserver:
        raise OSError(24, "inotify instance limit reached")

    monkeypatch.setattr(module, "Observer", fail)
    watcher = FileWatcher([tmp_path], lambda _: None)
    assert watcher.open() == "inotify instance limit reached"
    watcher.close()
