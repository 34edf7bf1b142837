"""Detect source code changes for `embedq dev`."""

from __future__ import annotations

import hashlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from embedq.workers.supervision import supervised_thread
from embedq.workers.watching.file_watcher import FileWatcher

#: Seconds without file events before a scan. Editors save files in several steps.
DEBOUNCE_S: Final = 0.3
#: The longest time that continuous events can postpone a scan.
_MAX_DEBOUNCE_S: Final = 3.0
_DEBOUNCE_STEPS: Final = 3
#: Seconds between periodic scans, with and without file notifications.
_POLL_S: Final = 10.0
_FALLBACK_POLL_S: Final = 1.0
_IGNORED_NAMES: Final = frozenset({"__pycache__", "node_modules", "site-packages"})
_State = tuple[int, int, int]


class SourceTree:
    """The source files under some folders, compared by content hash."""

    def __init__(self, folders: Iterable[Path], patterns: Sequence[str] = ("*.py",)) -> None:
        self.folders = list(dict.fromkeys(folder.resolve() for folder in folders))
        self._patterns = tuple(patterns)
        #: Files whose path starts with this are ignored even if they match a pattern.
        self.database: str | None = None
        self._known: dict[str, tuple[_State, bytes]] = {}

    def is_relevant(self, path: str) -> bool:
        """Whether `path` may be a source file or a folder that contains one."""
        inside = next((f for f in self.folders if Path(path).is_relative_to(f)), None)
        if inside is None:
            return False
        parts = Path(path).relative_to(inside).parts
        if any(_is_ignored_name(part) for part in parts[:-1]):
            return False
        return self._is_source(path) or (
            bool(parts) and not _is_ignored_name(parts[-1]) and "." not in parts[-1]
        )

    def _is_source(self, path: str) -> bool:
        if self.database is not None and os.path.realpath(path).startswith(self.database):
            return False
        return any(fnmatch(os.path.basename(path), each) for each in self._patterns)  # noqa: PTH119

    def changes(self) -> list[str]:
        """Return the files that were added, removed or modified since the last call."""
        before = self._known
        self._known = dict(self._scan(before))
        paths = before.keys() | self._known.keys()
        return sorted(p for p in paths if _hash(before, p) != _hash(self._known, p))

    def _scan(
        self, before: dict[str, tuple[_State, bytes]]
    ) -> Iterator[tuple[str, tuple[_State, bytes]]]:
        for path in self._files():
            try:
                stat = os.stat(path)  # noqa: PTH116 - pathlib is slow for thousands of files
                state = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
                known = before.get(path)
                if known is not None and known[0] == state:
                    yield path, known
                else:
                    with open(path, "rb") as file:  # noqa: PTH123 - as above
                        yield path, (state, hashlib.file_digest(file, "sha256").digest())
            except OSError:
                continue  # An unreadable file counts as removed.

    def _files(self) -> Iterator[str]:
        for folder in self.folders:
            for root, folders, files in os.walk(folder):
                folders[:] = [name for name in folders if not _is_ignored_directory(root, name)]
                for name in files:
                    path = os.path.join(root, name)  # noqa: PTH118 - as above
                    if self._is_source(path):
                        yield path


def _hash(files: dict[str, tuple[_State, bytes]], path: str) -> bytes | None:
    found = files.get(path)
    return None if found is None else found[1]


def _is_ignored_name(name: str) -> bool:
    return name.startswith(".") or name in _IGNORED_NAMES


def _is_ignored_directory(root: str, name: str) -> bool:
    """Whether a directory is hidden, a cache or a virtual environment."""
    return _is_ignored_name(name) or os.path.exists(os.path.join(root, name, "pyvenv.cfg"))  # noqa: PTH110, PTH118


class SourceWatcher:
    """Calls `on_change(paths)` on a background thread after each burst of source changes."""

    def __init__(self, sources: SourceTree, on_change: Callable[[list[str]], object]) -> None:
        self._sources = sources
        self._on_change = on_change
        self._dirty = threading.Event()
        self._closed = threading.Event()
        self._file_watcher = FileWatcher(sources.folders, self._on_file_event)
        self._thread = supervised_thread(self._watch, "embedq-changes")
        self._poll_s = _POLL_S

    def open(self) -> str | None:
        """Start watching. If notifications are unavailable, poll and return the reason."""
        error = self._file_watcher.open()
        if error is not None:
            self._poll_s = _FALLBACK_POLL_S
        self._sources.changes()
        self._thread.start()
        return error

    def close(self) -> None:
        """Stop watching."""
        self._file_watcher.close()
        self._closed.set()
        self._dirty.set()

    def _on_file_event(self, path: str) -> None:
        if self._sources.is_relevant(path):
            self._dirty.set()

    def _watch(self) -> None:
        while not self._closed.is_set():
            if self._dirty.wait(self._poll_s):
                self._debounce()
            if self._closed.is_set():
                return
            changed = self._sources.changes()
            if changed:
                self._on_change(changed)

    def _debounce(self) -> None:
        """Wait until file events have stopped for `DEBOUNCE_S`."""
        quiet = 0
        for _ in range(round(_MAX_DEBOUNCE_S / DEBOUNCE_S) * _DEBOUNCE_STEPS):
            self._dirty.clear()
            if self._closed.wait(DEBOUNCE_S / _DEBOUNCE_STEPS):
                return
            quiet = 0 if self._dirty.is_set() else quiet + 1
            if quiet >= _DEBOUNCE_STEPS:
                return
        self._dirty.clear()
