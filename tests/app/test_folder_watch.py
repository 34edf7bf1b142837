"""Queue.watch_folder puts each change of a file once."""

from __future__ import annotations

import hashlib
import itertools
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from embedq import Broker, InvalidOption, Queue, WatchedFile
from embedq.app import folder_watch as module
from embedq.message import Draft
from embedq.platform.files import open_descriptor
from tests.app.harness import wait_until
from tests.platforms import WINDOWS, needs, windows_only
from tests.processes import TIMEOUT_S, line_of


class Inbox:
    """A folder, and a broker that watches it on request."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.folder = home / "inbox"
        self.folder.mkdir()
        self.events: list[tuple[str, dict]] = []

    def write(self, name: str, text: str = "x") -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        # Write atomically: a pause longer than `settle` after open() would put the empty file.
        hidden = self.home / f".{path.name}.new"
        hidden.write_bytes(text.encode())
        return hidden.replace(path)

    @contextmanager
    def watched(
        self, pattern: str = "*", settle: str = "50ms", **options
    ) -> Iterator[Queue[WatchedFile]]:
        self.pattern = pattern
        broker = Broker(self.home / "q.db")
        files = broker.queue("files", WatchedFile)
        files.watch_folder(self.folder, pattern, settle=settle, **options)
        broker.on("*", lambda notice: self.events.append((notice.name, dict(notice.fields))))
        started = self.event_count("folder_watched")
        with broker:
            wait_until(
                lambda: (
                    self.event_count("folder_watched") > started
                    or self.event_count("folder_trouble")
                )
            )
            yield files

    def event_count(self, name: str) -> int:
        return [event for event, _ in self.events].count(name)

    def next_file(self, files: Queue[WatchedFile]) -> str:
        """Consume the next message and return its relative file path."""
        with files.get(TIMEOUT_S) as delivery:
            body = delivery.body
        return os.path.relpath(body.path, self.folder.resolve())

    def assert_no_more(self, files: Queue[WatchedFile]) -> None:
        """Assert that no earlier change produces a message, using a marker file as a barrier."""
        marker = self.pattern.replace("*", "marker")
        self.write(marker)
        assert self.next_file(files) == marker
        assert files.get_many(1) == []


@pytest.fixture
def inbox(tmp_path: Path, monkeypatch) -> Inbox:
    monkeypatch.setattr(module, "_RETRY_S", 0.05)
    return Inbox(tmp_path)


def test_message_describes_the_file(inbox):
    path = inbox.write("a.csv", "1;2\n")
    with inbox.watched() as files, files.get(TIMEOUT_S) as delivery:
        file = delivery.body
        assert file == WatchedFile(
            str(path.resolve()),
            4,
            path.stat().st_mtime_ns / 1e9,
            hashlib.sha256(b"1;2\n").hexdigest(),
        )


@pytest.mark.slow
def test_new_changed_and_renamed_files_are_put(inbox):
    with inbox.watched("*.csv") as files:
        inbox.write("a.csv", "one")
        assert inbox.next_file(files) == "a.csv"
        inbox.write("a.csv", "two")
        assert inbox.next_file(files) == "a.csv"
        inbox.write("b.part", "whole").rename(inbox.folder / "b.csv")
        assert inbox.next_file(files) == "b.csv"
        (inbox.folder / "a.csv").unlink()
        (inbox.folder / "b.csv").touch()
        inbox.assert_no_more(files)


def test_restart_puts_only_files_that_changed(inbox):
    inbox.write("a", "one")
    inbox.write("b", "one")
    with inbox.watched() as files:
        assert {inbox.next_file(files), inbox.next_file(files)} == {"a", "b"}
    inbox.write("b", "two")
    inbox.write("c", "one")
    (inbox.folder / "a").touch()
    with inbox.watched() as files:
        assert {inbox.next_file(files), inbox.next_file(files)} == {"b", "c"}
        inbox.assert_no_more(files)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_file_that_changes_back_is_put_once_by_a_host_and_a_client(inbox, location, restarts):
    brokers = [Broker(location, role=role) for role in ("host", "client")]
    for broker in brokers:
        files = broker.queue("files", WatchedFile)
        files.watch_folder(inbox.folder, settle="10ms")
        files.consumer(lambda file: handled.append(file.sha256))

    handled, prices = [], ["10", "8", "10", "8", "9", "10"]
    for run in [[price] for price in prices] if restarts else [prices]:
        inbox.write("price", run[0])
        with brokers[0], brokers[1]:
            for index, price in enumerate(run):
                if index:
                    inbox.write("price", price)
                for broker in brokers:
                    broker.join(TIMEOUT_S)
    assert handled == [hashlib.sha256(price.encode()).hexdigest() for price in prices]


@pytest.mark.parametrize("restarts", [False, True])
def test_removed_file_is_put_again_only_with_a_new_modification_time(inbox, restarts):
    broker = Broker(inbox.home / "q.db")
    files = broker.queue("files", WatchedFile)
    files.watch_folder(inbox.folder, settle=0)
    handled = []

    @files.consumer
    def handle(file: WatchedFile) -> None:
        handled.append(file.mtime)
        Path(file.path).unlink()

    def arrive(mtime: int) -> None:
        os.utime(new := inbox.write(".order"), (mtime, mtime))
        new.replace(inbox.folder / "order")

    times = [1_000_000, 2_000_000, 2_000_000]
    for run in [[each] for each in times] if restarts else [times]:
        with broker:
            for mtime in run:
                arrive(mtime)
                broker.join(TIMEOUT_S)
                if not restarts:
                    broker.join(TIMEOUT_S)  # Its scan finds the file missing.
    assert handled == times[:2]


def test_late_report_of_a_removal_does_not_affect_the_next_file():
    with Broker(":memory:") as broker:
        files, admin = broker.queue("files"), broker.holder.backend.admin
        removal = [("file:a:1", files.put(b"", dedup_key="file:a:1").seq, "file:a:1:0")]
        for is_late in (False, True):
            admin.rename_file_keys("files", removal)
            assert files.put(b"", dedup_key="file:a:1").duplicate == is_late


def test_content_that_another_process_has_superseded_is_not_put(inbox, monkeypatch):
    def read_and_be_overtaken(watch, path, state):
        monkeypatch.setattr(module.FolderWatch, "_read", read)
        outdated = read(watch, path, state)
        inbox.write("a", "new")
        queue = watch._holder.queue_on(watch._backend, "files")
        for file in (outdated, read(watch, path, module._state_of(path))):
            watch._backend.put_drafts(queue, [watch._draft(file)])
        return outdated

    read = module.FolderWatch._read
    monkeypatch.setattr(module.FolderWatch, "_read", read_and_be_overtaken)
    inbox.write("a", "old")
    with inbox.watched() as files:
        assert [inbox.next_file(files), inbox.next_file(files)] == ["a", "a"]
        inbox.assert_no_more(files)


def test_keys_that_earlier_releases_have_stored_are_recognized(inbox):
    path = inbox.write("a", "two").resolve()
    with Broker(inbox.home / "q.db") as broker:
        for content in (b"one", b"two"):
            text = f"{path}\0{hashlib.sha256(content).hexdigest()}"
            key = f"file:{hashlib.sha256(text.encode()).hexdigest()}"
            broker.queue("files").put(b"", dedup_key=key)
        broker.queue("files").purge()
    with inbox.watched() as files:
        inbox.assert_no_more(files)
        inbox.write("a", "one")
        assert inbox.next_file(files) == "a"


def test_dedup_key_outlives_the_queue_dedup_window(inbox):
    inbox.write("a", "one")
    with inbox.watched() as files:
        files.broker.queue("files", dedup_window="1s")
        inbox.next_file(files)
    with sqlite3.connect(inbox.home / "q.db") as file:
        rows = file.execute("SELECT expires FROM dedup").fetchall()
    file.close()
    assert [until_ms > (time.time() + 90 * 365 * 86_400) * 1000 for (until_ms,) in rows] == [True]


@pytest.mark.slow
def test_file_is_not_put_while_it_is_being_written(inbox):
    with (
        inbox.watched(existing=True, settle="200ms") as files,
        (inbox.folder / "slow").open("w") as file,
    ):
        moments = [time.monotonic()]
        for _ in range(15):
            file.write("part ")
            file.flush()
            moments.append(time.monotonic())
            time.sleep(0.02)  # simulate a slow writer
        found = [each.body.size for each in files.peek(20)]
        moments.append(time.monotonic())
        pause = max(later - earlier for earlier, later in itertools.pairwise(moments))
        assert not found or pause > 0.15  # unless the writer stalled for the settle time
        file.close()
        while 75 not in found:
            with files.get(TIMEOUT_S) as delivery:
                found.append(delivery.body.size)
        assert len(found) == 1 or pause > 0.15
        inbox.assert_no_more(files)


@needs("named pipes in folders")
def test_recursive_watch_skips_hidden_files_special_files_and_outside_links(inbox):
    secret = inbox.home / "secret.txt"
    secret.write_text("x")
    inbox.write("deep/er/a.txt")
    inbox.write(".hidden.txt")
    inbox.write(".git/b.txt")
    (inbox.folder / "out.txt").symlink_to(secret)
    (inbox.folder / "loop").symlink_to(inbox.folder)
    (inbox.folder / "in.txt").symlink_to(inbox.folder / "deep/er/a.txt")
    (inbox.folder / "gone.txt").symlink_to(inbox.folder / "nowhere")
    os.mkfifo(inbox.folder / "pipe.txt")
    with inbox.watched("*.txt", recursive=True) as files:
        assert {inbox.next_file(files), inbox.next_file(files)} == {"deep/er/a.txt", "in.txt"}
        inbox.write("new/c.txt")
        assert inbox.next_file(files) == "new/c.txt"
        inbox.assert_no_more(files)


def test_existing_files_can_be_skipped(inbox):
    inbox.write("old")
    with inbox.watched(existing=False) as files:
        inbox.assert_no_more(files)
        inbox.write("old", "changed")
        assert inbox.next_file(files) == "old"


def test_database_files_are_ignored(inbox):
    inbox.home = inbox.folder
    with inbox.watched() as files:
        inbox.write("a")
        assert inbox.next_file(files) == "a"
        inbox.assert_no_more(files)


@pytest.mark.slow
def test_missing_or_replaced_folder_is_picked_up(inbox, monkeypatch):
    monkeypatch.setattr(module, "_RESCAN_S", 0.1)  # renaming the folder produces no event
    inbox.folder.rmdir()
    with inbox.watched() as files:
        assert inbox.event_count("folder_trouble") == 1
        inbox.write("a")
        assert inbox.next_file(files) == "a"
        inbox.folder.rename(inbox.home / "former")
        wait_until(lambda: inbox.event_count("folder_trouble") == 2)
        inbox.write("b")
        assert inbox.next_file(files) == "b"


@pytest.mark.skipif(
    WINDOWS or os.getuid() == 0, reason="only on non-root accounts: root ignores permissions"
)
@needs("permission bits")
def test_unreadable_file_is_reported_and_put_once_readable(inbox):
    path = inbox.write("a")
    path.chmod(0)
    with inbox.watched() as files:
        wait_until(lambda: inbox.event_count("file_unreadable"))
        path.chmod(0o600)
        assert inbox.next_file(files) == "a"


@windows_only
def test_file_that_its_writer_does_not_share_is_put_once_it_is_closed(inbox, monkeypatch):
    import _winapi

    monkeypatch.setattr(module, "_RESCAN_S", 3600)
    path = str(inbox.write("a"))
    writer = _winapi.CreateFile(path, _winapi.GENERIC_WRITE, 0, 0, _winapi.OPEN_EXISTING, 0, 0)
    with inbox.watched() as files:
        try:
            inbox.assert_no_more(files)
        finally:
            _winapi.CloseHandle(writer)
        assert inbox.next_file(files) == "a"
    assert not inbox.event_count("file_unreadable")


def test_denied_file_is_reported_once_and_put_without_a_change(inbox, monkeypatch):
    def deny(path, flags):
        if Path(path).name == "a":
            attempts.append(path)
            if len(attempts) <= 3:
                raise PermissionError("denied")
        return open_descriptor(path, flags)

    attempts = []
    monkeypatch.setattr(module, "open_descriptor", deny)
    monkeypatch.setattr(module, "_RESCAN_S", 0.01)
    inbox.write("a")
    with inbox.watched() as files:
        assert inbox.next_file(files) == "a"
    assert inbox.event_count("file_unreadable") == 1


@pytest.mark.parametrize("action", ["delete", "rename"])
def test_file_can_be_deleted_or_renamed_while_it_is_read(inbox, monkeypatch, action):
    def open_and_remove(path, flags):
        fd = open_descriptor(path, flags)
        if Path(path) == file.resolve():
            file.unlink() if action == "delete" else file.rename(inbox.home / "moved")
        return fd

    file = inbox.write("a")
    monkeypatch.setattr(module, "open_descriptor", open_and_remove)
    with inbox.watched() as files:
        inbox.assert_no_more(files)
        assert not file.exists()
    assert not inbox.event_count("file_unreadable")


def test_full_queue_is_retried(inbox):
    for number in range(3):
        inbox.write(str(number))
    broker = Broker(inbox.home / "q.db")
    broker.queue("files", WatchedFile, max_length=1, when_full="reject").put(
        WatchedFile("first", 0, 0.0, "")
    )
    broker.stop()
    with inbox.watched() as files:
        wait_until(lambda: inbox.event_count("folder_trouble"))
        files.purge()
        files.broker.queue("files", max_length=10)
        assert {inbox.next_file(files) for _ in range(3)} == {"0", "1", "2"}


OTHER = """
import sys
from embedq import Broker, WatchedFile
broker = Broker(sys.argv[1])
files = broker.queue("files", WatchedFile)
files.watch_folder(sys.argv[2], settle="20ms")
broker.on("folder_watched", lambda _: print("ready", flush=True))
with broker:
    sys.stdin.read()
"""


@pytest.mark.slow
def test_two_watching_processes_put_each_file_once(inbox):
    with inbox.watched() as files:
        command = [sys.executable, "-c", OTHER, str(inbox.home / "q.db"), str(inbox.folder)]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as other:
            try:
                assert line_of(other) == "ready\n"
                for number in range(30):
                    inbox.write(str(number), "same")
                names = [inbox.next_file(files) for _ in range(30)]
                assert sorted(map(int, names)) == list(range(30))
                inbox.assert_no_more(files)
            finally:
                other.kill()


def test_planted_fault_without_dedup_key_duplicates_after_restart(inbox, monkeypatch):
    draft = module.FolderWatch._draft
    monkeypatch.setattr(
        module.FolderWatch,
        "_draft",
        lambda self, file: Draft(draft(self, file).body, draft(self, file).kind),
    )
    inbox.write("a", "one")
    for _ in range(2):
        with inbox.watched() as files:
            assert inbox.next_file(files) == "a"


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"path": ""}, "path"),
        ({"path": 3}, "path"),
        ({"pattern": "a/*.csv"}, "pattern"),
        ({"settle": "2h"}, "settle"),
        ({"recursive": 1}, "recursive"),
        ({"existing": None}, "existing"),
    ],
)
def test_invalid_option_is_named(tmp_path, options, argument):
    queue = Broker(tmp_path / "q.db").queue("files")
    with pytest.raises(InvalidOption) as caught:
        queue.watch_folder(**{"path": tmp_path, **options})
    assert caught.value.details["argument"] == argument


def test_a_queue_of_another_type_is_refused(tmp_path):
    with pytest.raises(InvalidOption, match="WatchedFile"):
        Broker(tmp_path / "q.db").queue("numbers", int).watch_folder(tmp_path)
