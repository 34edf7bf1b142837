"""The progress table and its lock."""

from __future__ import annotations

import os
import subprocess
import sys
from mmap import mmap
from pathlib import Path

import pytest

from embedq.ipc.progress.table import (
    SLOTS,
    Progress,
    ProgressTable,
    decode_words,
    encode_word,
    is_alive,
    owner_pid,
    read_slots,
    read_words,
)
from embedq.ipc.runtime_dir import remove_stale_files
from embedq.platform.files import open_descriptor
from embedq.platform.permissions import access_of
from tests.platforms import needs
from tests.processes import line_of

SESSION = bytes(range(16))

CHILD = """
import sys
from pathlib import Path
from embedq.ipc.progress.table import ProgressTable
marks = ProgressTable.create(Path(sys.argv[1]), bytes(range(16)), 4)
marks.start(1, 4711)
print("ready", flush=True)
sys.stdin.read()
"""


def test_writes_are_visible_in_the_file_immediately(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION, 4)
    assert table.path == tmp_path / f"{SESSION.hex()}.marks"
    assert access_of(table.path, table.path.stat()).mode == 0o600
    assert list(read_slots(table.path)) == [0, 0, 0, 0]
    table.start(2, 1 << 40)
    assert list(read_slots(table.path)) == [0, 0, 1 << 40, 0]
    assert table.path.read_bytes()[24:32] == (1 << 40).to_bytes(8, "little")
    table.close()
    assert not table.path.exists()


def test_status_bits_are_stored_with_the_counter(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION, 6)
    for slot, progress in enumerate(Progress):
        table.start(slot, 10 + slot)
        table.end(slot, 10 + slot, progress)
        assert table.belongs_to(slot, 10 + slot)
    table.start(4, 14, for_listener=True)
    table.start(5, 20)
    table.clear(5)
    found = decode_words(read_slots(table.path))
    assert found == {
        **dict(zip(range(10, 14), Progress, strict=True)),
        14: Progress.LISTENER,
    }
    table.rewrite(2, [(0, encode_word(7, Progress.DONE))])
    assert decode_words(read_slots(table.path)) == {7: Progress.DONE}
    table.close()


def test_out_of_range_slot_is_ignored(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION, 2)
    table.start(-1, 5)
    table.start(2, 5)
    assert list(read_slots(table.path)) == [0, 0]
    table.close()


def test_rewrite_replaces_the_epoch_and_slots(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION, 4)
    for slot in range(4):
        table.start(slot, 10 + slot)
    table.rewrite(7, [(1, 3), (3, 4)])
    assert list(read_words(table.path)) == [7, 0, 3, 0, 4]
    table.close()


@needs("st_blocks")
def test_the_file_is_fully_allocated(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION)
    assert table.path.stat().st_size == 8 * (SLOTS + 1)
    assert table.path.stat().st_blocks * 512 >= table.path.stat().st_size
    table.close()


def test_lock_shows_whether_the_client_is_running(tmp_path: Path) -> None:
    child = subprocess.Popen(
        [sys.executable, "-c", CHILD, str(tmp_path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert line_of(child).strip() == b"ready"
        path = tmp_path / f"{SESSION.hex()}.marks"
        assert is_alive(path)
        assert owner_pid(path) == child.pid
        with pytest.raises(FileExistsError):
            ProgressTable.create(tmp_path, SESSION)
        child.kill()
        child.wait()
        assert not is_alive(path)
        assert list(read_slots(path)) == [0, 4711, 0, 0]
    finally:
        child.kill()
        child.communicate()


def test_reading_the_file_in_its_owner_keeps_the_lock(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION, 4)
    assert is_alive(table.path)
    assert owner_pid(table.path) == os.getpid()
    read_slots(table.path)
    if sys.platform == "linux":
        table.path.read_bytes()  # as a backup of the data folder would
    code = f"from embedq.ipc.progress.table import is_alive; print(is_alive({str(table.path)!r}))"
    seen = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True, text=True)
    assert seen.stdout == "True\n"
    table.close()
    table.close()


def test_missing_table_is_empty_and_unlocked(tmp_path: Path) -> None:
    assert list(read_slots(tmp_path / "none.marks")) == []
    assert not is_alive(tmp_path / "none.marks")


def test_table_is_removed_while_the_host_has_it_open(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, bytes(16))
    with os.fdopen(open_descriptor(table.path, os.O_RDONLY), "rb"):
        table.close()
        assert not list(tmp_path.glob("*.marks"))
        assert not is_alive(table.path)
        assert not read_slots(table.path)
    assert not list(tmp_path.iterdir())


def test_table_that_an_exiting_client_still_maps_is_removed(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, bytes(16))
    table.close(remove=False)
    with os.fdopen(open_descriptor(table.path, os.O_RDWR), "r+b") as file, mmap(file.fileno(), 0):
        assert remove_stale_files(tmp_path, 1) == [table.path]
        assert not table.path.exists()
    remove_stale_files(tmp_path, 2)
    assert not list(tmp_path.iterdir())


@needs("fork")
def test_close_in_a_forked_child_keeps_the_parent_table(tmp_path: Path) -> None:
    table = ProgressTable.create(tmp_path, SESSION, 4)
    pid = os.fork()
    if not pid:
        table.close()
        os._exit(0 if table.path.exists() else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    code = f"from embedq.ipc.progress.table import is_alive; print(is_alive({str(table.path)!r}))"
    seen = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True, text=True)
    assert seen.stdout == "True\n"
    table.close()


FORK_DURING_A_READ = """
import os, signal, sys, threading
from pathlib import Path
from embedq.ipc.progress import table

def blocking_open(*_):
    reading.set()
    forked.wait()
    raise FileNotFoundError

reading, forked, real_open = threading.Event(), threading.Event(), os.open
os.open = blocking_open
threading.Thread(target=getattr(table, sys.argv[1]), args=("other.marks",)).start()
reading.wait()
os.open = real_open
if (pid := os.fork()) == 0:
    signal.alarm(int(sys.argv[2]))
    table.ProgressTable.create(Path(), b"child").close()
    os._exit(0)
forked.set()
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


@pytest.mark.parametrize("function", ["read_words", "owner_pid"])
@needs("fork")
def test_child_forked_while_the_host_reads_a_table_can_create_its_own(tmp_path, function):
    command = [sys.executable, "-c", FORK_DURING_A_READ, function, "20"]
    assert subprocess.run(command, cwd=tmp_path, check=False, timeout=60).returncode == 0
