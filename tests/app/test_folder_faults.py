"""A join waits for the files of a watched folder, and a fault affects only its own path."""

import asyncio
import errno
import itertools
import os
import random
import shutil
import threading
from pathlib import Path

import pytest

from embedq import Broker, InvalidOption, WatchedFile
from embedq.app import folder_watch
from embedq.platform.files import open_descriptor
from tests.platforms import LINUX
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

NAMES = ["a.csv", "a b.csv", "Übersicht.csv", "注文.csv", "[1] 100%.csv", "{x}.csv"]


class Application:
    """A broker that watches a folder and records the handled files."""

    def __init__(self, home, *, settle="20ms", consumes=True, **policy):
        self.home, self.folder = home.resolve(), home.resolve() / "inbox"
        self.folder.mkdir(exist_ok=True)
        self.handled = []
        self.broker = Broker(home / "q.db")
        self.files = self.broker.queue("files", WatchedFile, **policy)
        self.files.watch_folder(self.folder, "*.csv", recursive=True, settle=settle)
        if consumes:
            self.files.consumer(self.handle)

    def handle(self, file: WatchedFile):
        self.handled.append((file.path, file.size))

    def write(self, name, size=1):
        path, temporary = self.folder / name, self.home / "new"
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary.write_bytes(b"x" * size)
        return str(temporary.replace(path)), size


@pytest.fixture(autouse=True)
def no_rescans(monkeypatch):
    monkeypatch.setattr(folder_watch, "_RESCAN_S", 3600)
    monkeypatch.setattr(folder_watch, "_RETRY_S", 0.02)


@pytest.fixture
def denied(monkeypatch):
    """The paths that cannot be read. Permission bits do not apply to root or on Windows."""
    paths = set()

    def guard(function):
        def call(path, *arguments):
            if path in paths:
                raise PermissionError(errno.EACCES, "Permission denied")
            return function(path, *arguments)

        return call

    monkeypatch.setattr(os, "scandir", guard(os.scandir))
    monkeypatch.setattr(folder_watch, "open_descriptor", guard(open_descriptor))
    return paths


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_join_handles_each_readable_file_once_after_random_faults(tmp_path, denied, seed):
    rng, sizes = random.Random(seed), itertools.count(1)
    policy = {"max_length": rng.choice([1, 3, 500]), "when_full": rng.choice(["block", "reject"])}
    app = Application(tmp_path, **policy)
    present, expected = {}, set()

    def write():
        for name in rng.sample(NAMES, rng.randint(1, len(NAMES))):
            path, size = app.write(Path(rng.choice(["", "sub", "sub/deep"]), name), next(sizes))
            present[path] = size

    def deny():
        denied.add(rng.choice([*present, str(app.folder / "sub"), str(app.folder / "sub/deep")]))

    def remove():
        present.clear()
        if app.folder.exists():
            shutil.rmtree(app.folder.rename(tmp_path / "old") if denied else app.folder)

    def recreate():
        remove()
        app.folder.mkdir(exist_ok=True)

    def restart():
        app.broker.stop()
        write()
        app.broker.start()

    with app.broker:
        for _ in range(15):
            step = rng.choice([write, write, deny, denied.clear, remove, recreate, restart])
            step()
            if rng.random() < 0.5:
                app.broker.join(TIMEOUT_S)
            else:
                asyncio.run(app.files.ajoin(TIMEOUT_S))
            expected |= {
                (path, size)
                for path, size in present.items()
                if denied.isdisjoint(map(str, [path, *Path(path).parents]))
            }
            assert sorted(app.handled) == sorted(expected), step.__name__
        denied.clear()
        app.folder.mkdir(exist_ok=True)
        app.broker.join(TIMEOUT_S)
        last = app.write("last.csv")
        wait_until(lambda: last in app.handled)  # only the watcher can report it


@pytest.mark.skipif(not LINUX, reason="only on Linux, where a new folder can reuse the inode")
def test_watcher_is_replaced_for_a_new_folder_with_the_same_inode(tmp_path, monkeypatch):
    app = Application(tmp_path)
    status, stat = app.folder.stat(), os.stat
    root = str(app.folder)
    monkeypatch.setattr(os, "stat", lambda p, **k: status if p == root else stat(p, **k))
    with app.broker:
        app.broker.join(TIMEOUT_S)
        app.folder.rmdir()
        app.folder.mkdir()
        for name in NAMES[:3]:
            file = app.write(name)
            wait_until(lambda file=file: file in app.handled)


def test_burst_handles_more_existing_files_than_max_length(tmp_path):
    app = Application(tmp_path, max_length=2)
    written = [app.write(name) for name in NAMES]
    app.broker.run(burst=True)
    assert sorted(app.handled) == sorted(written)


@pytest.mark.parametrize(("max_length", "stored"), [(100, len(NAMES)), (2, 2)])
def test_burst_without_consumers_puts_the_files_that_fit(tmp_path, max_length, stored):
    app = Application(tmp_path, consumes=False, max_length=max_length, when_full="reject")
    for name in NAMES:
        app.write(name)
    app.broker.run(burst=True)
    assert app.files.stats().length == stored


def test_queue_that_rejects_files_is_reported_once(tmp_path, caplog):
    app = Application(tmp_path, max_length=1, when_full="reject", consumes=False)
    for name in NAMES[:3]:
        app.write(name)
    with app.broker:
        for _ in range(3):
            wait_until(lambda: "is full" in caplog.text)
            app.files.get(TIMEOUT_S).ack()
    assert caplog.text.count("is full") == 1


def test_join_ends_although_a_file_keeps_changing(tmp_path):
    app, done = Application(tmp_path, settle="200ms"), threading.Event()
    stable = app.write("stable.csv")

    def append():
        with (app.folder / "log.csv").open("wb", buffering=0) as file:
            while not done.wait(0.005):
                file.write(b"x")

    writer = threading.Thread(target=append)
    writer.start()
    try:
        with app.broker:
            app.files.join(TIMEOUT_S)
            assert stable in app.handled
    finally:
        done.set()
        writer.join()


def test_unsettled_file_times_out_only_the_join_of_its_queue(tmp_path):
    app = Application(tmp_path, settle="1h")
    app.write("a.csv")
    with app.broker:
        app.broker.queue("other").join(TIMEOUT_S)
        with pytest.raises(TimeoutError, match="files of its watched folder"):
            app.files.join(0.1)


def test_unreadable_subfolder_is_reported_once_by_name(tmp_path, denied):
    app, paths = Application(tmp_path), []
    app.write("sub/a.csv")
    denied.add(str(app.folder / "sub"))
    app.broker.on("file_unreadable", lambda notice: paths.append(notice.fields["path"]))
    with app.broker:
        for _ in range(3):
            app.broker.join(TIMEOUT_S)
    assert paths == [str(app.folder / "sub")]


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False])
def test_file_that_returns_unchanged_is_logged_once(tmp_path, caplog, is_running):
    app = Application(tmp_path)
    app.write("remains.csv")
    path, _ = app.write("order.csv")
    with app.broker, Application(tmp_path, consumes=False).broker as second_watcher:
        second_watcher.join(TIMEOUT_S)
        app.broker.join(TIMEOUT_S)
        Path(path).rename(tmp_path / "done.csv")
        if is_running:
            (tmp_path / "done.csv").rename(path)
            app.broker.join(TIMEOUT_S)
            assert "were put before" in caplog.text
    if not is_running:
        (tmp_path / "done.csv").rename(path)
    for _ in range(2):
        app.broker.run(burst=True)
    (warning,) = [text for text in caplog.messages if "were put before" in text]
    assert "order.csv" in warning
    assert len(app.handled) == 2


def test_pattern_with_a_folder_names_the_recursive_option(tmp_path):
    with pytest.raises(InvalidOption, match="recursive=True"):
        Broker(tmp_path / "q.db").queue("files").watch_folder(tmp_path, "**/*.csv")
