"""File system change notifications. This is the only module that imports watchdog."""

from __future__ import annotations

import functools
import logging
import threading
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from embedq.platform.standard_descriptors import reserve_standard_descriptors

if TYPE_CHECKING:
    from watchdog.events import FileSystemEvent
    from watchdog.observers.api import BaseObserver

try:
    from watchdog.observers import Observer
    from watchdog.version import VERSION_MAJOR
except ModuleNotFoundError:  # It is not a dependency where it has no wheels.
    _HAS_WATCHDOG = False
else:
    _HAS_WATCHDOG = True

_log = logging.getLogger("embedq")

#: Read events are excluded: reading a changed file would otherwise trigger another notification.
_CHANGE_EVENTS: Final = frozenset({"created", "modified", "moved", "deleted", "closed"})
_STOP_TIMEOUT_S: Final = 2.0
_WATCHDOG_6: Final = 6

#: Emitter threads that `FileWatcher.close` has stopped.
_stopping: WeakSet[threading.Thread] = WeakSet()


def _keep_record(record: logging.LogRecord) -> bool:
    """Filter out a harmless error that watchdog 7.1.0 logs while an emitter is stopping."""
    stopping = threading.current_thread() in _stopping
    return not (stopping and "called when the thread is inactive" in record.getMessage())


logging.getLogger("watchdog.observers.inotify").addFilter(_keep_record)


class FileWatcher:
    """Calls `on_change(path)` on a background thread for each change under `folders`."""

    def __init__(
        self,
        folders: Iterable[Path],
        on_change: Callable[[str], object],
        *,
        recursive: bool = True,
    ) -> None:
        self._folders = list(folders)
        self._on_change = on_change
        self._recursive = recursive
        self._observer: BaseObserver | None = None
        self._is_deleted = False

    @property
    def is_alive(self) -> bool:
        """Whether changes are still reported. Deleting a watched folder ends that."""
        if (observer := self._observer) is None or self._is_deleted:
            return False
        return all(thread.is_alive() for thread in (observer, *observer.emitters))

    def open(self) -> str | None:
        """Start watching. On failure, return the reason so that the caller can poll instead."""
        if not _HAS_WATCHDOG:
            return "the watchdog package is not installed"
        reserve_standard_descriptors()
        try:
            for folder in self._folders:
                folder.stat()
            self._observer = observer = Observer()
            for folder in self._folders:
                observer.schedule(self, str(folder), recursive=self._recursive)  # type: ignore[arg-type]
            for emitter in observer.emitters:
                _close_handle_once(emitter)
            observer.start()
        except OSError as error:  # The folder is missing, or the inotify limit is reached.
            self.close()
            _close_partial_inotify(error)
            return error.strerror or str(error)
        return None

    def close(self) -> None:
        """Stop watching. Safe to call repeatedly and after a failed `open`."""
        observer, self._observer = self._observer, None
        if observer is None:
            return
        _stopping.update(observer.emitters)
        closers = [_close_once(inotify) for inotify in _open_inotify_instances(observer)]
        observer.stop()  # An observer that failed to start also has threads and descriptors.
        if observer.is_alive():
            observer.join(_STOP_TIMEOUT_S)
        for close in closers:
            close()

    def dispatch(self, event: FileSystemEvent) -> None:
        """Forward the paths of an event. This is the only method that an observer calls."""
        if event.event_type not in _CHANGE_EVENTS:
            return
        if event.is_directory and event.event_type == "modified":
            return  # The changed entry has its own event.
        if event.event_type == "deleted" and Path(str(event.src_path)) in self._folders:
            self._is_deleted = True  # The emitter's thread ends only after this event.
        for path in (event.src_path, event.dest_path):
            if path:
                try:
                    self._on_change(str(path) if not isinstance(path, bytes) else path.decode())
                except Exception:  # noqa: BLE001 - it would kill the observer thread
                    _log.exception("file change callback failed for %r", path)


def _close_handle_once(emitter: Any) -> None:  # noqa: ANN401
    """Keep a Windows emitter from closing its handle twice, which could close an unrelated one.

    In watchdog 6, each `stop` closes it, and an emitter whose read fails also stops itself.
    """
    if hasattr(emitter, "_whandle"):
        remaining = iter([emitter.on_thread_stop])

        def stop() -> None:
            for close in remaining:
                close()

        emitter.on_thread_stop = stop


# watchdog 6.0 to 7.1.1 leaves closing an inotify instance (3 descriptors) to its reader thread,
# which skips that step if it is stopped before its first read. There is no public API for the
# cleanup, so these functions use private attributes and do nothing if those are absent.


def _open_inotify_instances(observer: BaseObserver) -> list[Any]:
    candidates = [getattr(observer, "_inotify_fd", None)]  # watchdog 7
    for emitter in observer.emitters:  # watchdog 6
        buffer = getattr(emitter, "_inotify", None)
        candidates.append(getattr(buffer, "_inotify", None))
    return [
        each
        for each in candidates
        if hasattr(each, "_close_resources") and not getattr(each, "_closed", True)
    ]


def _close_once(inotify: Any) -> Callable[[], object]:  # noqa: ANN401
    """Make the instance's cleanup idempotent, so no descriptor is closed twice, and return it."""
    close = inotify._close_resources = functools.cache(inotify._close_resources)  # noqa: SLF001
    return close


def _close_partial_inotify(error: OSError) -> None:
    """Close a watchdog 6 instance whose constructor failed, for example at the watch limit."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if VERSION_MAJOR == _WATCHDOG_6 and frame.f_code.co_qualname == "Inotify.__init__":
            inotify = frame.f_locals["self"]
            if hasattr(inotify, "_kill_w"):
                inotify._close_resources()  # noqa: SLF001
