"""Salvage after random damage loses only rows on damaged pages, and reports them."""

import os
import random
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import Phase, given, settings, strategies as st

from embedq.storage import schema
from embedq.storage.fileformat import FRAME_BYTES, HEADER_BYTES, Pages, WalFile, read_wal
from embedq.storage.salvage import SalvageReport, salvage
from embedq.storage.salvage.rebuilder import Rebuilder
from tests.storage.salvage_checks import TABLES, Salvage, flip, may_come_back, page_of, same_tables
from tests.storage.sample_store import HOW, damage, sample

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))

# Skip shrinking: examples are already small and each run is slow.
PHASES = (Phase.explicit, Phase.reuse, Phase.generate)


PAGES = {size: sample(size).pages.count for size in (512, 4096)}


def scanners(size):
    page = st.integers(1, PAGES[size])
    return st.lists(st.tuples(page, st.sampled_from(HOW)), min_size=1, max_size=12)


def salvage_damaged(size, damages, seed, tool=salvage):
    base = sample(size)
    rng = random.Random(seed)
    data = base.data
    for page, how in damages:
        data = damage(data, size, page, how, rng)
    hit = {page for page, _ in damages}
    with tempfile.TemporaryDirectory() as folder:
        salvaged = Salvage(Path(folder), base, data, tool=tool)
        salvaged.examine(hit, back=may_come_back(base, hit))


@pytest.mark.slow
@settings(phases=PHASES, max_examples=30 if LONG else 10)
@given(scanners(4096), st.integers(0, 2**32))
def test_only_rows_on_damaged_pages_are_lost(damages, seed):
    salvage_damaged(4096, damages, seed)


@pytest.mark.slow
@settings(phases=PHASES, max_examples=15 if LONG else 5)
@given(scanners(512), st.integers(0, 2**32))
def test_only_damaged_pages_are_lost_in_deep_trees_of_small_pages(damages, seed):
    salvage_damaged(512, damages, seed)


def by_sql_alone(source, target):
    """Injected fault: stop at the first damaged page, as SQLite does."""
    with closing(sqlite3.connect(target, isolation_level=None)) as new:
        new.execute("PRAGMA synchronous=OFF")
        schema.migrate(new, 0)
        with closing(sqlite3.connect(f"file:{source}?immutable=1", uri=True)) as old:
            for table in TABLES:
                rows = old.execute(f"SELECT * FROM {table}")
                marks = ",".join("?" * len(rows.description))
                try:
                    for row in rows:
                        new.execute(f"INSERT INTO {table} VALUES ({marks})", row)
                except sqlite3.DatabaseError:
                    continue
    return SalvageReport(target, whole=False)


def test_harness_detects_stopping_at_the_first_damaged_page():
    middle = sample().pages.walk(page_of(sample(), "msg")).leaves[20].page
    with pytest.raises(AssertionError, match="lost, though"):
        salvage_damaged(4096, [(middle, "zeros")], 1, tool=by_sql_alone)


def test_harness_detects_skipped_checksums(monkeypatch):
    monkeypatch.setattr(Rebuilder, "_is_intact", lambda self, row: True)
    leaves = sample().pages.walk(page_of(sample(), "msg")).leaves
    with pytest.raises(AssertionError, match="different content"):
        salvage_damaged(4096, [(leaf.page, "bits") for leaf in leaves[:10]], 1)


def test_harness_detects_resurrected_messages(monkeypatch):
    monkeypatch.setattr(Pages, "free", lambda self: (set(), True))
    monkeypatch.setattr(Pages, "mapped_free", lambda self: (set(), set()))
    with pytest.raises(AssertionError, match="had been acked"):
        salvage_damaged(4096, [(page_of(sample(), "session"), "zeros")], 1)


@pytest.mark.slow
def test_wal_contents_are_salvaged(tmp_path):
    salvaged = Salvage(tmp_path, sample(log=True))
    salvaged.examine(set())
    same_tables(salvaged, TABLES)
    assert salvaged.result.whole


def frames_of(base):
    log = read_wal(base.wal)
    assert log is not None
    return log.frames


def frame_start(number):
    return HEADER_BYTES + number * (FRAME_BYTES + 4096)


def break_frame(wal, number, how, rng):
    at, size = frame_start(number), FRAME_BYTES + 4096
    content = {
        "zeros": bytes(size),
        "noise": rng.randbytes(size),
        "head": rng.randbytes(FRAME_BYTES) + wal[at + FRAME_BYTES : at + size],
        "bit": flip(wal[at : at + size], rng.randrange(size), 1 << rng.randrange(8)),
    }[how]
    return wal[:at] + content + wal[at + size :]


@pytest.mark.slow
@settings(phases=PHASES, max_examples=20 if LONG else 6)
@given(
    st.lists(
        st.tuples(st.integers(0, 2**16), st.sampled_from(["zeros", "noise", "head", "bit"])),
        min_size=1,
        max_size=8,
    ),
    st.none() | st.integers(0, HEADER_BYTES - 1),
    st.integers(0, 2**32),
)
def test_only_damaged_wal_frames_are_lost(places, header, seed):
    base = sample(log=True)
    frames = frames_of(base)
    rng = random.Random(seed)
    wal = base.wal
    hit = set()
    for place, how in places:
        number = place % len(frames)
        wal = break_frame(wal, number, how, rng)
        hit.add(frames[number].page)
    if header is not None:
        wal = flip(wal, header, rng.randrange(1, 256))
    with tempfile.TemporaryDirectory() as folder:
        Salvage(Path(folder), base, wal=wal).examine(hit, back=True)


@pytest.mark.slow
def test_harness_detects_dropping_frames_after_a_damaged_one(tmp_path, monkeypatch):
    monkeypatch.setattr(WalFile, "committed", WalFile.usable_frames)
    monkeypatch.setattr(WalFile, "strays", property(lambda self: []))
    base = sample(log=True)
    wal = flip(base.wal, frame_start(3) + 2000)
    with pytest.raises(AssertionError, match="lost, though"):
        Salvage(tmp_path, base, wal=wal).examine({frames_of(base)[3].page}, back=True)


@pytest.mark.slow
def test_page_size_is_taken_from_the_wal_if_the_database_is_unreadable(tmp_path):
    base = sample(log=True)
    salvaged = Salvage(tmp_path, base, damage(base.data, 4096, 1, "zeros", random.Random(1)))
    salvaged.examine({1})
    same_tables(salvaged, TABLES)
