"""Renames and deletions wait a bounded time for a file that another program has open."""

import errno
import os
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.errors import StoreFailed
from embedq.platform import retry
from embedq.platform.files import NO_FOLLOW, open_descriptor
from tests.platforms import windows_only

OPERATIONS = {
    "remove_file": retry.remove_file,
    "remove_tree": lambda file: retry.remove_tree(file.parent),
    "rename_file": lambda file: retry.rename_file(file, file.with_name("new")),
    "replace_file": lambda file: retry.replace_file(file, file.with_name("new")),
}


@pytest.fixture
def file(tmp_path):
    (tmp_path / "folder").mkdir()
    (path := tmp_path / "folder" / "file").write_text("content")
    return path


def on_wait(monkeypatch, action):
    """Call `action` instead of each wait, of which there are at most 5."""
    monkeypatch.setattr(retry, "RELEASE_S", 0.05)
    monkeypatch.setattr(retry, "time", SimpleNamespace(sleep=lambda _: action()))


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize(
    ("number", "release_after", "expected_waits"),
    [(errno.EACCES, 2, 2), (errno.EACCES, None, 5), (errno.EIO, None, 0)],
)
def test_only_an_open_file_is_retried_and_only_for_a_bounded_time(
    file, monkeypatch, name, number, release_after, expected_waits
):
    def fail(*_, **__):
        raise OSError(number, "refused")

    waits = []
    with monkeypatch.context() as held:

        def wait():
            waits.append(None)
            if len(waits) == release_after:
                held.undo()

        on_wait(monkeypatch, wait)
        for function in ("unlink", "rename", "replace"):
            held.setattr(os, function, fail)
        if release_after is None:
            with pytest.raises(OSError, match="refused"):
                OPERATIONS[name](file)
        else:
            OPERATIONS[name](file)
    assert (len(waits), file.exists()) == (expected_waits, release_after is None)


@windows_only
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_succeeds_once_a_scanner_closes_the_file(file, monkeypatch, name):
    with file.open("rb") as scanner:
        on_wait(monkeypatch, scanner.close)
        OPERATIONS[name](file)
        assert scanner.closed
    assert not file.exists()


@windows_only
@pytest.mark.parametrize("is_released", [True, False])
def test_a_backup_waits_for_a_scanner_of_its_target(tmp_path, file, monkeypatch, is_released):
    with Broker(tmp_path / "q.db") as broker, file.open("rb") as scanner:
        on_wait(monkeypatch, lambda: is_released and scanner.close())
        if is_released:
            broker.backup(file, overwrite=True)
        else:
            with pytest.raises(StoreFailed, match="close the programs"):
                broker.backup(file, overwrite=True)
    assert file.read_bytes().startswith(b"SQLite") == is_released


@windows_only
def test_a_host_and_a_client_stop_while_their_runtime_files_stay_open(tmp_path, monkeypatch):
    path, scanners = tmp_path / "q.db", []
    on_wait(monkeypatch, lambda: None)
    try:
        with Broker(path) as host:
            host.wait_until_served()
            with Broker(path, role="client") as client:
                queue = client.queue("q")
                queue.put("x")
                queue.consumer(lambda _body: None)
                scanners += [each.open("rb") for each in (tmp_path / "q.db.ipc").iterdir()]
        assert len(scanners) >= 3
    finally:
        for each in scanners:
            each.close()
    with Broker(path) as again:
        again.wait_until_served()
        assert len(list((tmp_path / "q.db.ipc").glob("*.sock"))) == 1


def test_opening_with_truncation_empties_a_file_that_is_not_a_link(file):
    os.close(open_descriptor(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | NO_FOLLOW, 0o600))
    assert file.read_bytes() == b""
