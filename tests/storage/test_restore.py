"""A restored file issues no id twice, and is never combined with the WAL of another file."""

import os
import random
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.app.database_copy import copy_database
from embedq.broker.host import open_engine
from embedq.envelope.ids import SEQ_MAX, skip_lost_seqs
from embedq.errors import StoreCorrupt
from embedq.storage.connection import open_reader
from embedq.storage.inspect import check
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.salvage import salvage
from embedq.storage.store import SEQ_BLOCK
from tests import processes

YEAR_S = 365 * 86_400
NOW_S = 1_800_000_000

_KILLED_HOST = """
import os, sys
from embedq import Broker
broker = Broker(sys.argv[1], role="host")
queue = broker.queue("q")
exec(sys.argv[2])
os._exit(0)
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "live").mkdir(0o700)
    return tmp_path / "live" / "app.db"


def run_and_kill(path, statements):
    command = [sys.executable, "-c", _KILLED_HOST, path, statements]
    return processes.run(command, cwd=path.parent.parent, check=True, capture_output=True).stdout


def put(path, count=1):
    with Broker(path, durability="normal") as broker:
        return [each.seq for each in broker.queue("q").put_many([b""] * count)]


def length(path):
    with Broker(path) as broker:
        return broker.queue("q").stats().length


def files_of(folder):
    return [each for each in folder.iterdir() if each.is_file()]


def save_backup(path, folder):
    with Broker(path) as broker:
        broker.queue("q").put(b"")
        broker.backup(folder / path.name)
        # The same host goes beyond the seqs that the backup has reserved.
        store = broker.backend.store
        store.last_seq += SEQ_BLOCK
        return [broker.queue("q").put(b"").seq]


def save_files(path, folder):
    for each in files_of(path.parent):
        shutil.copy2(each, folder)
    return []


def save_salvaged(path, folder):
    salvage(path, folder / path.name)
    return []


def install_alone(folder, path):
    shutil.rmtree(path.parent)
    path.parent.mkdir(0o700)
    shutil.copy(folder / path.name, path)


def overwrite_file(folder, path):
    shutil.copyfile(folder / path.name, path)


def overwrite_all(folder, path):
    for each in files_of(folder):
        shutil.copy(each, path.parent)


def overwrite_all_with_times(folder, path):
    for each in files_of(folder):
        shutil.copy2(each, path.parent)


def install_by_copy(folder, path):
    for each in files_of(path.parent):
        each.unlink()
    copy_database(str(folder / path.name), str(path), lambda *_: None)


SAVES = [save_backup, save_files, save_salvaged]
INSTALLS = [
    install_alone,
    overwrite_file,
    overwrite_all,
    overwrite_all_with_times,
    install_by_copy,
]


@pytest.mark.parametrize("install", INSTALLS)
@pytest.mark.parametrize("save", SAVES)
def test_backup_that_is_restored_twice_repeats_no_seq(path, tmp_path, save, install):
    issued = put(path) + save(path, tmp_path) + put(path, 3)
    for _ in range(2):
        install(tmp_path, path)
        issued += put(path, 3)
    assert issued == sorted(set(issued))


@pytest.mark.parametrize("install", INSTALLS)
def test_backup_of_the_last_host_repeats_no_seq(path, tmp_path, install):
    (last,) = save_backup(path, tmp_path)
    install(tmp_path, path)
    assert put(path)[0] > last


@pytest.mark.parametrize("seed", range(3))
def test_backups_that_are_restored_in_any_order_repeat_no_seq(path, tmp_path, seed):
    choices, issued, folders = random.Random(seed), put(path), []
    for number in range(10):
        if number < 2 or choices.random() < 0.3:
            folders.append(tmp_path / str(number))
            folders[-1].mkdir(0o700)
            issued += choices.choice(SAVES)(path, folders[-1])
        else:
            choices.choice(INSTALLS)(choices.choice(folders), path)
        issued += put(path, 3)
    assert issued == sorted(set(issued))


def test_restarts_and_crashes_skip_at_most_the_reserved_seqs(path, tmp_path):
    assert put(path) + put(path) == [1, 2]
    ReadOnlyStore(path).backup(tmp_path / path.name)
    with closing(sqlite3.connect(path)) as db:
        db.execute("VACUUM")
    assert put(path) == [3]
    run_and_kill(path, "queue.put(b'')")
    assert put(path) == [3 + SEQ_BLOCK + 1]
    install_alone(tmp_path, path)
    (first,) = put(path)
    assert put(path) == [first + 1]


def test_backup_without_the_wal_of_a_killed_host_repeats_no_seq(path, tmp_path):
    statements = (
        f"broker.start(); broker.backup('app.db'); broker.backend.store.last_seq += {SEQ_BLOCK}; "
        "print(queue.put(b'').seq, flush=True)"
    )
    last = int(run_and_kill(path, statements))
    Path(f"{path}-wal").unlink()
    overwrite_file(tmp_path, path)
    assert put(path)[0] > last


@pytest.fixture
def clock(monkeypatch):
    """The time of the limit of seqs, which only `sleep` advances."""

    def sleep(seconds):
        clock.now_s += seconds

    clock = SimpleNamespace(now_s=NOW_S, time=lambda: clock.now_s, sleep=sleep)
    monkeypatch.setattr("embedq.envelope.ids.time", clock)
    monkeypatch.setattr("embedq.envelope.ids.SystemClock", clock)
    return clock


@pytest.mark.usefixtures("clock")
def test_host_that_has_just_skipped_seqs_stays_below_the_next_skip(path, tmp_path):
    save_backup(path, tmp_path)
    install_alone(tmp_path, path)
    with Broker(path, durability="normal") as broker:
        last = [broker.queue("q").put_many([b""] * 1000)[-1].seq for _ in range(12)][-1]
    install_alone(tmp_path, path)
    assert last < put(path)[0] < last + 2 * SEQ_BLOCK


@pytest.mark.parametrize("now_s", [0, NOW_S - YEAR_S, NOW_S + 500 * YEAR_S])
def test_wrong_clock_separates_restores_and_leaves_seqs_for_messages(clock, now_s):
    reserved, clock.now_s = skip_lost_seqs(0), now_s
    skips = {skip_lost_seqs(reserved) for _ in range(3)}
    assert len(skips) == 3
    assert all(reserved + 10**8 <= each < SEQ_MAX // 2 for each in skips)


def start_client(path):
    with Broker(path) as broker:
        broker.queue("q").put(b"")


OPENERS = [
    open_engine,
    start_client,
    ReadOnlyStore,
    check,
    lambda path: open_reader(str(path)),  # Spark's readers use it
    lambda path: copy_database(str(path), f"{path}.copy", lambda *_: None),
    lambda path: salvage(path, f"{path}.saved"),
]
#: After this, the WAL has only a few pages, and not the header of the database.
ONE_PUT = "broker.backend.store.checkpoint(); queue.put(b'')"


@pytest.mark.parametrize(
    ("save", "statements", "keeps_lock"),
    [
        (save_backup, "queue.purge()", True),
        (save_backup, "queue.purge()", False),
        (save_files, ONE_PUT, True),
        (save_salvaged, "broker.start()", True),
    ],
)
def test_every_opener_refuses_a_backup_beside_an_old_wal(
    path, tmp_path, save, statements, keeps_lock
):
    put(path, 500)
    save(path, tmp_path)
    expected = ReadOnlyStore(tmp_path / path.name).read(count_messages)
    run_and_kill(path, statements)
    overwrite_file(tmp_path, path)
    if not keeps_lock:
        Path(f"{path}.lock").unlink()
    wal = Path(f"{path}-wal")
    before = path.read_bytes(), wal.read_bytes()
    for opener in [*OPENERS, open_engine]:
        with pytest.raises(StoreCorrupt, match="log of another database file"):
            opener(path)
    assert (path.read_bytes(), wal.read_bytes()) == before
    wal.unlink()
    assert length(path) == expected


def test_backup_is_refused_if_a_reader_has_blocked_all_checkpoints(path, tmp_path):
    save_backup(path, tmp_path)
    with closing(open_reader(str(path))) as reader:  # as Litestream does
        reader.execute("BEGIN")
        count_messages(reader)
        run_and_kill(path, "queue.purge()")
    overwrite_file(tmp_path, path)
    with pytest.raises(StoreCorrupt, match="log of another database file"):
        open_engine(path)


def test_openers_do_not_parse_the_wal_while_a_reader_blocks_all_checkpoints(path, monkeypatch):
    put(path)
    monkeypatch.setattr(
        "embedq.storage.fileformat.read_wal", lambda _: pytest.fail("the whole WAL was parsed")
    )
    with closing(open_reader(str(path))) as blocker:
        blocker.execute("BEGIN")
        count_messages(blocker)
        run_and_kill(path, ONE_PUT)
        with closing(open_reader(str(path))) as reader:
            assert count_messages(reader) == 2
        assert length(path) == 2


def test_backup_is_refused_after_a_host_has_failed_to_open_the_damaged_file(path, tmp_path):
    save_backup(path, tmp_path)
    run_and_kill(path, f"queue.purge(); {ONE_PUT}")
    os.truncate(path, 8192)
    with pytest.raises(StoreCorrupt, match="malformed"):
        open_engine(path)
    assert Path(f"{path}-wal").stat().st_size
    overwrite_file(tmp_path, path)
    with pytest.raises(StoreCorrupt, match="log of another database file"):
        open_engine(path)


def count_messages(db):
    return db.execute("SELECT count(*) FROM msg").fetchone()[0]


@pytest.mark.parametrize("lock", ["own", "missing", "later"])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_own_wal_of_a_restored_backup_is_applied(path, tmp_path, lock, is_blocked):
    save_backup(path, tmp_path)
    install_alone(tmp_path, path)
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as reader:
        if is_blocked:  # the stamp then stays in the WAL
            reader.execute("BEGIN")
            count_messages(reader)
        run_and_kill(path, "queue.put_many([b'x' * 900] * 20)")
    crashed = tmp_path / "crashed"
    crashed.mkdir()
    save_files(path, crashed)
    if lock != "own":
        (crashed / "app.db.lock").unlink()
        run_and_kill(path, "queue.put(b'')")
        overwrite_all(crashed, path)
    if lock == "missing":
        Path(f"{path}.lock").unlink()
    assert ReadOnlyStore(path).read(count_messages) == 21
    assert length(path) == 21


@pytest.mark.parametrize("statements", ["broker.start()", "queue.put(b'x' * 9000)", ONE_PUT])
def test_own_wal_is_applied_beside_an_outdated_lock_file(path, statements):
    run_and_kill(path, "broker.start()")
    lock = Path(f"{path}.lock")
    earlier = lock.read_bytes()
    run_and_kill(path, statements)
    lock.write_bytes(earlier)
    assert length(path) == statements.count("put")


def test_file_that_was_used_elsewhere_is_refused_beside_its_old_wal(path, tmp_path):
    run_and_kill(path, f"queue.put(b''); {ONE_PUT}")
    save_files(path, tmp_path)
    put(tmp_path / path.name, 500)
    overwrite_file(tmp_path, path)
    with pytest.raises(StoreCorrupt, match="log of another database file"):
        open_engine(path)


@pytest.mark.parametrize("cookie", [500_000, 0, 0x7000_0000, 0xFFFF_FFFF])
def test_own_wal_is_salvaged_if_the_stamp_is_damaged(path, tmp_path, cookie):
    run_and_kill(path, "queue.put(b'x' * 9000)")
    data = bytearray(path.read_bytes())
    data[40:44] = cookie.to_bytes(4)
    path.write_bytes(data)
    assert salvage(path, tmp_path / path.name).counts["msg"] == 1


def test_wal_of_another_program_on_a_restored_backup_is_applied(path, tmp_path):
    save_backup(path, tmp_path)
    overwrite_file(tmp_path, path)
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("CREATE TABLE _litestream_seq (id INTEGER PRIMARY KEY)")
        assert length(path) == 1


@pytest.mark.skipif(os.name != "posix", reason="only on POSIX, which has these locks")
def test_check_of_the_wal_keeps_the_locks_of_this_process(path):
    run_and_kill(path, "queue.put(b'')")
    probe = "import sys; from fcntl import *; lockf(open(sys.argv[1], 'r+'), LOCK_EX | LOCK_NB)"
    with closing(open_reader(str(path))) as first:
        count_messages(first)
        open_reader(str(path)).close()
        done = processes.run([sys.executable, "-c", probe, path], stderr=subprocess.PIPE)
    assert b"BlockingIOError" in done.stderr
