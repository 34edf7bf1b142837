"""Names of files: which file they lead to, and that syncing them fails only where it matters."""

import errno
import os
from pathlib import Path

import pytest

from embedq.storage import files


@pytest.fixture
def opened(tmp_path):
    path = tmp_path / "file"
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    yield path, fd
    os.close(fd)


def test_is_same_file_detects_replacement(opened):
    path, fd = opened
    assert files.is_same_file(path, fd)
    other = path.with_name("other")
    other.write_text("another file")
    other.replace(path)
    assert not files.is_same_file(path, fd)
    path.unlink()
    assert not files.is_same_file(path, fd)


def test_a_link_does_not_count_as_the_file(opened):
    path, fd = opened
    link = path.with_name("link")
    link.symlink_to(path)
    assert not files.is_same_file(link, fd)


@pytest.mark.parametrize(
    ("number", "passes"), [(errno.EINVAL, True), (errno.EIO, False), (errno.ENOSPC, False)]
)
def test_sync_folder_ignores_only_unsupported_sync(tmp_path, monkeypatch, number, passes):
    def fsync(fd):
        raise OSError(number, os.strerror(number))

    before = len(list(Path("/dev/fd").iterdir()))
    monkeypatch.setattr(os, "fsync", fsync)
    if passes:
        files.sync_folder(tmp_path)
    else:
        with pytest.raises(OSError, match=os.strerror(number)):
            files.sync_folder(tmp_path)
    assert len(list(Path("/dev/fd").iterdir())) == before


def test_sync_calls_fsync_on_file_and_folder(opened, monkeypatch):
    path, _ = opened
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    files.sync_file(path)
    files.sync_folder(path.parent)
    assert synced == [path.stat().st_ino, path.parent.stat().st_ino]


def test_sync_folder_rejects_a_file(opened):
    with pytest.raises(NotADirectoryError):
        files.sync_folder(opened[0])
