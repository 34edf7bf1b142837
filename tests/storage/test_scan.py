"""Range scans return each row once and in order, for any content and part size."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from itertools import pairwise

import msgspec
import pytest

from embedq.broker.host import open_engine
from embedq.envelope.lifecycle import Outcome
from embedq.message import ErrorInfo, draft
from embedq.policy import QueuePolicy
from embedq.storage.connection import open_reader
from embedq.storage.read import scan
from embedq.storage.read.scan import ScanRequest
from tests import processes
from tests.storage.scans import everything

KEPT = QueuePolicy(retain_ms=86_400_000, max_attempts=2)
BODIES = [b"", b"\0", b"a\0b", b"line\n1,2", "Grüße".encode(), b"\xff\xfe", b"x" * 5000]


@pytest.fixture
def path(tmp_path):
    """Two interleaved queues. The first has one message with each kind of body."""
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        first, second = engine.queue("first", KEPT), engine.queue("second", KEPT)
        for n, body in enumerate(BODIES):
            headers = {"n": str(n), "ü": "\n,"} if n % 2 else None
            key = f"key,{n}" if n % 3 == 0 else None
            engine.put_drafts(first, [draft(body, 1, headers, priority=n % 10, ordering_key=key)])
            engine.put(second, b"other")
    return path


@pytest.fixture
def connection(path):
    with closing(open_reader(str(path))) as connection:
        yield connection


ALL = tuple(scan.NUMBERS["messages"]) + tuple(scan.TEXTS["messages"])


@pytest.mark.parametrize("rows", [1, 2, 3, 100])
def test_scan_returns_each_message_once_for_any_part_size(connection, rows):
    head = scan.extent(connection, "messages").head
    got = everything(connection, ScanRequest("messages", (1,), 0, head, ALL, rows))
    assert [row["body"] for row in got] == BODIES
    assert [row["priority"] for row in got] == [n % 10 for n in range(len(BODIES))]
    assert [row["key"] for row in got] == [
        b"key,%d" % n if n % 3 == 0 else None for n in range(len(BODIES))
    ]
    headers = [msgspec.msgpack.decode(row["headers"]) if row["headers"] else None for row in got]
    assert headers == [{"n": str(n), "ü": "\n,"} if n % 2 else None for n in range(len(BODIES))]
    assert (
        [row["position"] for row in got]
        == [row["seq"] for row in got]
        == sorted(row["seq"] for row in got)
    )
    assert all(row["due_at"] is None and row["put_at"] > 0 for row in got)


@pytest.mark.parametrize("rows", [1, 2, 3, 100])
def test_constant_columns_are_returned_as_one_value(connection, rows):
    head = scan.extent(connection, "messages").head
    wanted = ScanRequest("messages", (1,), 0, head, ALL, rows)
    listed = everything(connection, wanted)
    usable_frames = msgspec.structs.replace(wanted, varying=())
    assert everything(connection, usable_frames) == listed
    part = scan.read(connection, usable_frames)
    assert {"queue", "due_at", "seq"}.isdisjoint(part.numbers)
    assert (part.same["queue"], part.same["due_at"]) == (1, None)


def test_column_is_listed_once_it_varies(connection):
    wanted = ScanRequest("messages", (1,), 0, 99, ("priority",), 1, varying=())
    first = scan.read(connection, wanted)
    assert (first.same, first.written) == ({"priority": 0}, ())
    both = scan.read(connection, msgspec.structs.replace(wanted, rows=2))
    assert (both.numbers["priority"], both.same) == (b"0\n1", {})
    assert both.written == ("priority",) == wanted.remaining_after(both).varying


def test_unknown_column_is_omitted(connection):
    wanted = ScanRequest("messages", (1,), 0, 99, ("seq", "colour"), 2, varying=())
    part = scan.read(connection, wanted)
    assert (part.rows, set(part.numbers), part.same) == (2, {"position"}, {})


def test_a_column_where_only_some_rows_have_a_value_is_listed(connection):
    wanted = ScanRequest("messages", (1,), 0, 99, ("key",), 2, varying=())
    part = scan.read(connection, wanted)
    assert (part.numbers["key"], part.texts["key"], part.same) == (b"5\n", b"key,0", {})


def test_adjacent_ranges_cover_several_queues(connection):
    head = scan.extent(connection, "messages").head
    cuts = [0, 3, 4, 9, head]
    got = []
    for after, through in pairwise(cuts):
        got += everything(connection, ScanRequest("messages", (1, 2), after, through, ("seq",)))
    assert [row["seq"] for row in got] == list(range(1, head + 1))


@pytest.mark.slow
def test_hex_fallback_gives_the_same_result(connection, monkeypatch):
    monkeypatch.setattr(scan, "_joins_blobs_cache", [False])
    got = everything(connection, ScanRequest("messages", (1,), 0, 99, ("body",), 2))
    assert [row["body"] for row in got] == BODIES


def test_nul_byte_support_is_probed(connection, monkeypatch):
    monkeypatch.setattr(scan, "_joins_blobs_cache", [])
    version = sqlite3.sqlite_version_info
    assert scan.joins_blobs(connection) or version < (3, 40)


def test_large_bodies_are_read_in_smaller_parts(connection, monkeypatch):
    monkeypatch.setattr(scan, "PART_BYTES", 5010)
    wanted = ScanRequest("messages", (1,), 0, 99, ("body",), 64)
    part = scan.read(connection, wanted)
    assert part.rows < len(BODIES)
    assert [row["body"] for row in everything(connection, wanted)] == BODIES
    assert connection.getlimit(sqlite3.SQLITE_LIMIT_LENGTH) > 5010  # the limit was restored


def test_oversized_row_is_returned_alone(connection, monkeypatch):
    monkeypatch.setattr(scan, "PART_BYTES", 1000)
    got = everything(connection, ScanRequest("messages", (1,), 0, 99, ("body",), 64))
    assert [row["body"] for row in got] == BODIES


def test_empty_queue_is_scanned_in_steps(connection, monkeypatch):
    monkeypatch.setattr(scan, "_SPAN", 5)
    part = scan.read(connection, ScanRequest("messages", (3,), 0, 12, ("body",)))
    assert part == scan.ScanResult(5, 0, {"position": b"", "body": b""}, {"body": b""})
    assert everything(connection, ScanRequest("messages", (3,), 0, 12, ("body",))) == []


def test_damaged_value_affects_only_its_row(path):
    with closing(sqlite3.connect(path)) as writer, writer:
        writer.execute("UPDATE msg SET put_at='1,2\n3', okey=x'ff' WHERE seq=3")
    with closing(open_reader(str(path))) as connection:
        got = everything(
            connection, ScanRequest("messages", (1,), 0, 99, ("put_at", "key", "body"))
        )
    assert [row["body"] for row in got] == BODIES
    assert (got[1]["put_at"], got[1]["key"]) == (1, b"\xff")


@pytest.fixture
def worked(tmp_path):
    """A retained queue: one acked at the second attempt, two dead, one open."""
    path = tmp_path / "worked.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q", KEPT)
        group = engine.group(queue)
        engine.put_many(queue, [b"acked", b"failed", b"rejected", b"open"])
        error = ErrorInfo("ValueError", "no", "line 1")
        acked, failed, rejected, _ = engine.claim(group, 4)
        engine.fail(acked, error, delay_s=0)
        engine.fail(failed, error, delay_s=0)
        engine.reject(rejected, "bad")
        for lease in engine.claim(group, 2):
            engine.ack(lease) if lease.seq == acked.seq else engine.fail(lease, error, delay_s=0)
    return path


HISTORY = tuple(scan.NUMBERS["history"]) + tuple(scan.TEXTS["history"])
DEAD = tuple(scan.NUMBERS["dead"]) + tuple(scan.TEXTS["dead"])


@pytest.mark.parametrize("rows", [1, 2, 100])
def test_history_is_in_closing_order(worked, rows):
    with closing(open_reader(str(worked))) as connection:
        reach = scan.extent(connection, "history")
        got = everything(connection, ScanRequest("history", (1,), 0, reach.head, HISTORY, rows))
    assert reach.head < reach.ceiling
    assert [row["closed"] for row in got] == sorted(row["closed"] for row in got)
    assert sorted((row["seq"], row["attempt"], row["outcome"]) for row in got) == [
        (1, 1, Outcome.FAILED),
        (1, 2, Outcome.ACKED),
        (2, 1, Outcome.FAILED),
        (2, 2, Outcome.DEAD),
        (3, 1, Outcome.DEAD),
    ]
    failed = next(row for row in got if row["outcome"] == Outcome.FAILED)
    assert ErrorInfo.decode(failed["error"]) == ErrorInfo("ValueError", "no", "line 1")


def test_deliveries_of_one_commit_are_not_split(tmp_path):
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q", KEPT)
        group = engine.group(queue)
        engine.put_many(queue, [b"x"] * 20)
        for _ in range(2):
            engine.ack(*engine.claim(group, 10))
        with closing(open_reader(str(path))) as connection:
            head = scan.extent(connection, "history").head
            wanted = ScanRequest("history", (1,), 0, head, ("seq",), 3)
            part = scan.read(connection, wanted)
            got = everything(connection, wanted)
    assert part.rows == 10
    assert [row["seq"] for row in got] == list(range(1, 21))


def test_states_filter_history_and_dead_letters(worked):
    with closing(open_reader(str(worked))) as connection:
        head = scan.extent(connection, "history").head
        wanted = ScanRequest("history", (1,), 0, head, ("seq",), 1, (int(Outcome.ACKED),))
        assert [row["seq"] for row in everything(connection, wanted)] == [1]
        wanted = ScanRequest("dead", (1,), 0, 99, ("seq",), 1, ("rejected",))
        assert [row["seq"] for row in everything(connection, wanted)] == [3]


def test_dead_letters_are_scanned_oldest_first(worked):
    with closing(open_reader(str(worked))) as connection:
        reach = scan.extent(connection, "dead")
        got = everything(connection, ScanRequest("dead", (1,), 0, reach.head, DEAD, 1))
    assert (reach.head, reach.ceiling) == (2, 2)
    assert [(row["body"], row["reason"]) for row in got] == [
        (b"rejected", b"rejected"),
        (b"failed", b"max_attempts"),
    ]
    assert len(msgspec.msgpack.decode(got[1]["attempts"])) == 2


def test_empty_source_has_zero_extent_and_a_ceiling(tmp_path):
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        group = engine.group(engine.queue("q"))
        engine.put_many(engine.queue("q"), [b"x"] * 3)
        engine.ack(*engine.claim(group, 3))
    with closing(open_reader(str(path))) as connection:
        reach = scan.extent(connection, "messages")
        assert reach.head == 0
        assert reach.ceiling >= 3
        assert len(scan.store_key(connection)) == 16


def test_times_and_row_counts_map_to_positions(worked):
    with closing(open_reader(str(worked))) as connection:
        assert scan.first_since(connection, "messages", (1,), 0) == 1
        assert scan.first_since(connection, "messages", (1,), 1 << 52) is None
        assert scan.first_since(connection, "dead", (1,), 0) == 1
        first = scan.first_since(connection, "history", (1,), 0)
        assert first == scan.nth_after(connection, "history", (1,), 0, 1)
        assert (
            scan.nth_after(connection, "history", (1,), 0, 5)
            == scan.extent(connection, "history").head
        )
        assert scan.nth_after(connection, "history", (1,), 0, 6) is None


WRITER = """
import sys
from embedq.broker.host import open_engine
with open_engine(sys.argv[1]) as desk:
    queue = desk.queue("q")
    while True:
        desk.put_many(queue, [b"%d" % n for n in range(50)])
        print(flush=True)
"""


@pytest.mark.slow
def test_ranges_are_repeatable_during_concurrent_puts(tmp_path):
    path = tmp_path / "q.db"
    with (
        subprocess.Popen(
            [sys.executable, "-c", WRITER, str(path)], stdout=subprocess.PIPE, text=True
        ) as writer,
        processes.kill_after(writer),
    ):
        try:
            processes.line_of(writer)
            with closing(open_reader(str(path), busy_timeout_s=30)) as connection:
                heads = [0]
                got: list[dict] = []
                while len(got) < 1500:
                    heads.append(scan.extent(connection, "messages").head)
                    wanted = ScanRequest(
                        "messages", (1,), heads[-2], heads[-1], ("seq", "body"), 700
                    )
                    got += everything(connection, wanted)
                again = everything(
                    connection, ScanRequest("messages", (1,), 0, heads[-1], ("seq", "body"), 64)
                )
        finally:
            writer.kill()
    assert got == again
    assert [row["seq"] for row in got] == list(range(1, heads[-1] + 1))
    assert [row["body"] for row in got] == [b"%d" % (n % 50) for n in range(len(got))]
