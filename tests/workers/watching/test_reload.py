"""Source change detection."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue

import pytest

from embedq.workers.watching import reload as module
from embedq.workers.watching.file_watcher import FileWatcher
from embedq.workers.watching.reload import SourceTree, SourceWatcher
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


class Project:
    def __init__(self, folder: Path, *patterns: str) -> None:
        self.folder = folder
        self.write("shop.py", "x = 1\n")
        self.reported: SimpleQueue[list[str]] = SimpleQueue()
        self.sources = SourceTree([folder], patterns or ("*.py",))
        self.watcher = SourceWatcher(self.sources, self.reported.put)
        assert self.watcher.open() is None

    def write(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def next(self) -> list[str]:
        paths = self.reported.get(timeout=TIMEOUT_S)
        return [os.path.relpath(path, self.folder).replace(os.sep, "/") for path in paths]

    def assert_no_change(self) -> None:
        self.write("marker.py", "x = 1")
        assert self.next() == ["marker.py"]


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    instance = Project(tmp_path)
    yield instance
    instance.watcher.close()


def test_change_reports_the_file(project):
    project.write("shop.py", "x = 2\n")
    assert project.next() == ["shop.py"]
    project.write("new/deep.py", "y = 1\n")
    assert project.next() == ["new/deep.py"]
    (project.folder / "new/deep.py").unlink()
    assert project.next() == ["new/deep.py"]


def test_a_file_that_is_moved_into_place_counts(project):
    project.write("shop.py.tmp", "x = 3\n").replace(project.folder / "shop.py")
    assert project.next() == ["shop.py"]


def test_a_burst_of_writes_is_one_change(project):
    for number in range(20):
        project.write("shop.py", f"x = {number + 10}\n")
        project.write("other.py", f"x = {number}\n")
    assert project.next() == ["other.py", "shop.py"]
    project.assert_no_change()


def test_touching_reading_and_writing_the_same_is_no_change(project):
    path = project.folder / "shop.py"
    path.touch()
    path.read_text()
    path.write_text("x = 1\n")
    project.assert_no_change()


def test_non_source_files_are_ignored(project):
    for name in ("data.txt", "q.db", "q.db-wal", ".git/x.py", ".venv/x.py", "__pycache__/x.py"):
        project.write(name, "anything")
    (project.folder / "env").mkdir()
    project.write("env/pyvenv.cfg", "")
    project.write("env/lib/x.py", "")
    project.assert_no_change()


def test_database_files_are_ignored_even_if_they_match(tmp_path):
    project = Project(tmp_path, "*.py", "*.yaml", "q.*")
    try:
        project.sources.database = str(tmp_path.resolve() / "q.db")
        project.write("q.db", "x")
        project.write("q.db-wal", "x")
        project.write("q.db.lock", "x")
        project.assert_no_change()
        project.write("conf.yaml", "x")
        assert project.next() == ["conf.yaml"]
    finally:
        project.watcher.close()


def test_polls_when_notifications_are_unavailable(tmp_path, monkeypatch):
    def fail(self: object) -> str:
        return "no space left on device"

    monkeypatch.setattr(FileWatcher, "open", fail)
    monkeypatch.setattr(module, "_FALLBACK_POLL_S", 0.05)
    (tmp_path / "shop.py").write_text("x = 1\n")
    reported = threading.Event()
    watcher = SourceWatcher(SourceTree([tmp_path]), lambda _: reported.set())
    try:
        assert watcher.open() == "no space left on device"
        (tmp_path / "shop.py").write_text("x = 2\n")
        assert reported.wait(TIMEOUT_S)
    finally:
        watcher.close()
