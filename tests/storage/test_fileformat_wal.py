"""The WAL parser agrees with SQLite and continues past damaged frames."""

import random
import sqlite3
import struct
from contextlib import closing

import pytest

from embedq.storage import schema
from embedq.storage.connection import open_writer
from embedq.storage.fileformat import FRAME_BYTES, HEADER_BYTES, checksum, read_wal
from tests.storage.sample_store import contents_of, sample

FRAME = FRAME_BYTES + 4096


def log_of(data, size=0):
    log = read_wal(data, size)
    assert log is not None
    return log


def short(frames=60):
    """Return a prefix of the sample WAL that ends with a commit."""
    log = log_of(sample(log=True).wal[: start(frames)])
    return sample(log=True).wal[: start(log.committed)]


def flip(data, at, bits=1):
    return data[:at] + bytes([data[at] ^ bits]) + data[at + 1 :]


def start(frame):
    return HEADER_BYTES + frame * FRAME


def seen_by_sqlite(tmp_path, wal):
    path = sample(log=True).write(tmp_path / "shop.db", wal=wal)
    with closing(sqlite3.connect(path)) as connection:
        return contents_of(connection)


@pytest.mark.slow
def test_intact_wal_matches_sqlite(tmp_path):
    base = sample(log=True)
    log = log_of(base.wal)
    assert log.valid_header
    assert log.page_size == 4096
    assert log.committed == log.usable_frames == len(log.frames) > 100
    assert log.damaged == 0
    assert log.strays == []
    assert seen_by_sqlite(tmp_path, base.wal) == base.rows


@pytest.mark.parametrize("frame", [0, 7, 40])
@pytest.mark.parametrize("offset", [0, 5, 9, 17, 24, 2000, 4119])
def test_parser_continues_after_a_damaged_frame(tmp_path, frame, offset):
    whole = short()
    wal = flip(whole, start(frame) + offset)
    sound, log = log_of(whole), log_of(wal)
    assert log.committed == sound.committed
    assert log.damaged == 1
    assert [n for n, one in enumerate(log.frames) if not one.good] == [frame]
    assert log.usable_frames == max(
        (n for n in range(frame + 1) if n and sound.frames[n - 1].commit), default=0
    )
    # `usable_frames` matches what SQLite recovers.
    cut = seen_by_sqlite(tmp_path, whole[: start(log.usable_frames)] if log.usable_frames else b"")
    assert seen_by_sqlite(tmp_path, wal) == cut


@pytest.mark.slow
def test_all_frames_are_found_with_a_damaged_wal_header():
    wal = short(20)
    count = len(log_of(wal).frames)
    for at in range(HEADER_BYTES):
        log = log_of(flip(wal, at, 0x80), 4096)
        assert not log.valid_header
        assert log.usable_frames == 0
        assert log.committed == count
        assert log.damaged <= (at >= 24)
    assert read_wal(flip(wal, 0)) is None


def test_frame_after_a_damaged_frame_header_is_accepted_by_its_salts():
    wal = short()
    destroyed = wal[: start(4)] + b"\xaa" * FRAME_BYTES + wal[start(4) + FRAME_BYTES :]
    log = log_of(destroyed)
    assert [n for n, frame in enumerate(log.frames) if not frame.good] == [4]


def test_zeroed_frames_do_not_determine_the_salts():
    wal = short()
    count = len(log_of(wal).frames)
    for lost in (1, 2):
        holes = bytes(lost * FRAME)
        damaged = flip(wal[: start(0)] + holes + wal[start(lost) :], 17, 0xFF)
        log = log_of(damaged, 4096)
        assert log.committed == count
        assert log.damaged == lost


def test_frames_before_a_wal_reset_are_ignored(tmp_path):
    path = tmp_path / "shop.db"
    connection = open_writer(str(path), durability="normal", page_size=4096, busy_timeout_s=1)
    with closing(connection):
        schema.migrate(connection, 0)
        for n in range(30):
            connection.execute("INSERT INTO meta VALUES (?,?)", (str(n), "x" * 1000))
        connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        connection.execute("INSERT INTO meta VALUES ('new','y')")
        wal = path.with_name("shop.db-wal").read_bytes()
    whole = (len(wal) - HEADER_BYTES) // FRAME
    log = log_of(wal)
    assert 0 < len(log.frames) < whole
    assert log.committed == len(log.frames)
    damaged = log_of(flip(wal, start(len(log.frames) - 1) + 900))
    assert damaged.committed == len(log.frames) - 1 or len(log.frames) == 1
    assert damaged.strays == [start(len(log.frames) - 1) + FRAME_BYTES]


def test_uncommitted_frames_are_ignored():
    base = sample(log=True)
    frames = log_of(base.wal).frames
    last = max(n for n, frame in enumerate(frames[:-1]) if frame.commit)
    cut = log_of(base.wal[: start(last) + FRAME + FRAME - 1])
    assert cut.committed == last + 1
    assert cut.strays == []


def test_superseded_damaged_frame_is_not_a_stray():
    base = sample(log=True)
    frames = log_of(base.wal).frames
    last = {frame.page: n for n, frame in enumerate(frames)}
    replaced = next(n for n, frame in enumerate(frames) if last[frame.page] > n)
    kept = next(n for n, frame in enumerate(frames) if last[frame.page] == n)
    assert log_of(flip(base.wal, start(replaced) + 3000)).strays == []
    assert log_of(flip(base.wal, start(kept) + 3000)).strays == [start(kept) + FRAME_BYTES]


def test_both_checksum_byte_orders_are_supported(tmp_path):
    base = sample(log=True)
    wal = bytearray(base.wal)
    magic = struct.unpack_from(">I", wal)[0] ^ 1
    struct.pack_into(">I", wal, 0, magic)
    order = "big" if magic & 1 else "little"
    seed = checksum(bytes(wal[:24]), (0, 0), order)
    struct.pack_into(">II", wal, 24, *seed)
    for at in range(HEADER_BYTES, len(wal), FRAME):
        seed = checksum(bytes(wal[at : at + 8]), seed, order)
        seed = checksum(bytes(wal[at + FRAME_BYTES : at + FRAME]), seed, order)
        struct.pack_into(">II", wal, at + 16, *seed)
    assert log_of(bytes(wal)).usable_frames == len(log_of(base.wal).frames)
    assert seen_by_sqlite(tmp_path, bytes(wal)) == base.rows
    headless = log_of(flip(bytes(wal), 30), 4096)
    assert headless.committed == len(headless.frames)


@pytest.mark.parametrize("seed", range(20))
def test_arbitrary_bytes_do_not_raise(seed):
    rng = random.Random(seed)
    base = sample(log=True).wal[: start(30)]
    content = bytearray(base[: rng.randrange(len(base))])
    for _ in range(rng.randrange(50)):
        if content:
            content[rng.randrange(len(content))] = rng.randrange(256)
    log = read_wal(bytes(content), rng.choice([0, 4096]))
    if log is not None:
        assert log.committed <= len(log.frames)
    assert read_wal(rng.randbytes(rng.randrange(56)), 512) is None


def test_wal_without_frames_returns_none():
    assert read_wal(b"") is None
    assert read_wal(sample(log=True).wal[: HEADER_BYTES + 10]) is None
