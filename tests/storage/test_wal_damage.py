"""A host refuses a WAL with damaged commits, but accepts whatever a power loss can leave."""

import shutil

import pytest

from embedq import Broker
from embedq.errors import StoreCorrupt
from embedq.storage.fileformat import FRAME_BYTES, HEADER_BYTES, read_wal
from embedq.storage.salvage import salvage
from embedq.storage.sqlite import open_store

FRAME = FRAME_BYTES + 4096


def crash(folder, durability="full"):
    """Return the files of a running host, and the indexes of the commit frames in its WAL."""
    source, path = folder / "running.db", folder / "q.db"
    with Broker(source, durability=durability) as broker:
        queue = broker.queue("q")
        for number in range(6):
            queue.put(number)
        queue.put("x" * 20_000)
        for suffix in ("", "-wal", ".lock"):
            shutil.copy(f"{source}{suffix}", f"{path}{suffix}")
    frames = read_wal(wal_of(path).read_bytes()).frames
    return path, [index for index, frame in enumerate(frames) if frame.good and frame.commit]


def wal_of(path):
    return path.with_name(f"{path.name}-wal")


def damage(path, frame, offset=100):
    data = bytearray(wal_of(path).read_bytes())
    data[HEADER_BYTES + frame * FRAME + offset] ^= 0xFF
    wal_of(path).write_bytes(data)


def count_messages(path):
    with Broker(path) as broker:
        return len(broker.queue("q").peek(100))


@pytest.mark.parametrize("offset", [0, 8, 16, 100], ids=["number", "salt", "checksum", "content"])
def test_damaged_commit_is_refused_and_kept_for_salvage(tmp_path, offset):
    path, commits = crash(tmp_path)
    damage(path, commits[-5], offset)
    before = path.read_bytes(), wal_of(path).read_bytes()
    for _ in range(2):
        with pytest.raises(StoreCorrupt, match=f"damaged in frame {commits[-5] + 1}:"):
            open_store(path)
    assert (path.read_bytes(), wal_of(path).read_bytes()) == before
    if offset == 100:
        assert salvage(path, tmp_path / "saved.db").counts["msg"] == 7


def test_intact_wal_is_applied(tmp_path):
    path, _ = crash(tmp_path)
    assert count_messages(path) == 7


def test_gap_in_the_last_transaction_is_a_power_loss(tmp_path):
    path, commits = crash(tmp_path)
    damage(path, commits[-2] + 1)
    assert count_messages(path) == 6


def test_gap_in_unsynced_commits_is_a_power_loss(tmp_path):
    path, commits = crash(tmp_path, "normal")
    damage(path, commits[-5])
    assert count_messages(path) == 2


def test_unsynced_commits_before_the_first_reset_are_ignored(tmp_path):
    path, commits = crash(tmp_path, "normal")
    damage(path, commits[-7])
    second = tmp_path / "second.db"
    store = open_store(path)  # overwrites only the first of the discarded frames
    try:
        for suffix in ("", "-wal", ".lock"):
            shutil.copy(f"{path}{suffix}", f"{second}{suffix}")
    finally:
        store.close(clean=True)
    assert count_messages(second) == 0
