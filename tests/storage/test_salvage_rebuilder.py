"""The rebuilder keeps every suspect message without overwriting another."""

import sqlite3
import zlib
from contextlib import closing

import pytest

from embedq.envelope.ids import SEQ_MAX
from embedq.envelope.lifecycle import Reason
from embedq.policy import QueuePolicy
from embedq.storage import schema
from embedq.storage.salvage.rebuilder import Rebuilder
from embedq.storage.salvage.scanner import GROUP_NAMES, NUMBERS, QUEUE_NAMES, Row, shapes_of

NOW = 1_700_000_000_000
RESERVED = 500


@pytest.fixture
def new():
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        schema.migrate(connection, 0)
        yield connection


@pytest.fixture
def rebuild(new):
    rebuild = Rebuilder(new, shapes_of(new), NOW)
    rebuild.add(Row("meta", ("store_key", b"k" * 16)))
    rebuild.add(Row("meta", ("epoch", 4)))
    rebuild.add(Row("meta", ("seq_reserved", RESERVED)))
    rebuild.add(
        Row("queue", (1, "orders", QueuePolicy().encode().decode(), 0, 0, 0, 0, None, 0, None))
    )
    rebuild.add(Row("consumer_group", (2, 1, "default", 0, 0, None)))
    return rebuild


def message(seq, body=b"body", *, crc=None, queue=1, **how):
    crc = zlib.crc32(body) if crc is None else crc
    return Row("msg", (seq, queue, 5, 0, crc, 0, None, None, None, None, None, body), **how)


def letter(id_, seq, body=b"body", *, grp=2, crc=None, reason="rejected", **how):
    crc = zlib.crc32(body) if crc is None else crc
    values = (id_, seq, grp, 1, 7, reason, "why", "", None, 5, 0, crc, 0, None, None, None, body)
    return Row("dead", values, **how)


def bodies(new):
    return dict(new.execute("SELECT seq, body FROM msg"))


def letters(new):
    return new.execute("SELECT seq, grp, reason, detail, body FROM dead ORDER BY id").fetchall()


def test_damaged_message_becomes_a_dead_letter_of_the_first_group(new, rebuild):
    rebuild.add(message(9, crc=1))
    rebuild.finish()
    assert bodies(new) == {}
    ((seq, group, reason, detail, body),) = letters(new)
    assert (seq, group, reason, body) == (9, 2, Reason.CORRUPT, b"body")
    assert "checksum" in detail
    assert rebuild.damaged == 1


def test_dead_letter_uses_group_0_if_the_queue_has_no_groups(new, rebuild):
    new.execute("DELETE FROM consumer_group")
    rebuild.add(message(9, crc=1))
    rebuild.finish()
    assert letters(new)[0][1] == 0


def test_only_intact_messages_are_taken_from_possibly_free_pages(new, rebuild):
    rebuild.add(message(9, crc=1, used=False))
    rebuild.add(message(10, used=False))
    rebuild.add(letter(1, 11, crc=1, used=False))
    rebuild.finish()
    assert bodies(new) == {10: b"body"}
    assert letters(new) == []


def test_duplicate_message_is_stored_once(new, rebuild):
    rebuild.add(message(9))
    rebuild.add(message(9))
    rebuild.add(message(9, body=b"bodX", crc=zlib.crc32(b"body")))
    rebuild.add(message(9, rowid_problem="it is out of order on its page"))
    rebuild.finish()
    assert bodies(new) == {9: b"body"}
    assert letters(new) == []


def test_seq_collision_gives_the_second_message_a_new_seq(new, rebuild):
    rebuild.add(message(9, b"first"))
    rebuild.add(message(9, b"second"))
    rebuild.finish()
    assert bodies(new) == {9: b"first"}
    ((seq, _, _, detail, body),) = letters(new)
    assert seq == RESERVED + 1
    assert body == b"second"
    assert "seq: 9" in detail
    assert dict(new.execute("SELECT key, value FROM meta"))["seq_reserved"] == RESERVED + 1


@pytest.mark.parametrize("seq", [0, -5, RESERVED + 2**25, SEQ_MAX + 1])
def test_invalid_seq_is_replaced(new, rebuild, seq):
    rebuild.add(message(seq))
    rebuild.finish()
    assert bodies(new) == {}
    assert letters(new)[0][0] == RESERVED + 1


def test_seq_slightly_above_the_reservation_is_accepted(new, rebuild):
    rebuild.add(message(RESERVED + 10_000))
    rebuild.finish()
    assert bodies(new) == {RESERVED + 10_000: b"body"}
    assert dict(new.execute("SELECT key, value FROM meta"))["seq_reserved"] == RESERVED + 10_000


def test_seq_outside_the_parent_range_yields_to_a_valid_row(new, rebuild):
    rebuild.add(message(9, b"claims 9", outside=True))
    rebuild.add(message(10, b"claims 10", outside=True))
    rebuild.add(message(9, b"has 9"))
    rebuild.finish()
    assert bodies(new) == {9: b"has 9", 10: b"claims 10"}
    assert [row[4] for row in letters(new)] == [b"claims 9"]


def test_damaged_message_outside_the_parent_range_gets_a_new_seq(new, rebuild):
    rebuild.add(message(9, crc=1, outside=True))
    rebuild.finish()
    assert letters(new)[0][0] == RESERVED + 1


def test_damaged_queue_id_does_not_create_a_queue(new, rebuild):
    rebuild.add(message(9, crc=1, queue=77))
    rebuild.finish()
    assert new.execute("SELECT name FROM queue").fetchall() == [("orders",)]
    assert new.execute("SELECT queue FROM dead").fetchall() == [(1,)]


def test_intact_message_recreates_its_queue(new, rebuild):
    new.execute("INSERT INTO queue(name,policy,retained) VALUES ('recovered-77','{}',0)")
    rebuild.add(message(9, queue=77))
    rebuild.add(Row(QUEUE_NAMES, ("named", 78)))
    rebuild.finish()
    names = dict(new.execute("SELECT id, name FROM queue"))
    assert names[77] == "recovered-77-2"
    assert names[78] == "named"
    assert len(rebuild.notes) == 2


def test_groups_are_recreated_from_names_and_deliveries(new, rebuild):
    rebuild.add(message(9))
    rebuild.add(Row("delivery", (9, 5, 1, 4, 1, 0, None, 1, None, None, None, None, None)))
    rebuild.add(Row("delivery", (9, 6, 1, 4, 1, 0, None, 1, None, None, None, None, None)))
    rebuild.add(Row(GROUP_NAMES, (1, "audit", 6)))
    rebuild.finish()
    groups = new.execute("SELECT id, queue, name FROM consumer_group ORDER BY id").fetchall()
    assert groups == [(2, 1, "default"), (5, 1, "recovered-5"), (6, 1, "audit")]
    assert len(new.execute("SELECT * FROM delivery").fetchall()) == 2


def test_invalid_ids_do_not_advance_counters(new, rebuild):
    rebuild.add(Row("consumer_group", (2**60, 1, "far", 0, 0)))
    rebuild.add(Row(NUMBERS, ("consumer_group", 2**40)))
    rebuild.add(Row(NUMBERS, ("dead", 12)))
    rebuild.add(Row(NUMBERS, ("dead", -1)))
    rebuild.add(letter(2**60, 3, b"far", grp=40))
    rebuild.finish()
    assert rebuild.dropped == {"consumer_group": 1}
    numbers = dict(new.execute("SELECT name, seq FROM sqlite_sequence"))
    assert numbers == {"consumer_group": 40, "dead": 12}


def test_colliding_dead_letters_are_kept_and_duplicates_dropped(new, rebuild):
    rebuild.add(letter(1, 3, b"first"))
    rebuild.add(letter(1, 4, b"second"))
    rebuild.add(letter(1, 3, b"first"))
    rebuild.add(letter(5, -3, b"third"))
    rebuild.add(letter(6, 8, b"fourth", crc=1))
    rebuild.add(letter(7, 9, b"fifth", crc=1, reason="corrupt"))
    rebuild.finish()
    found = {row[4]: row for row in letters(new)}
    assert list(found) == [b"first", b"second", b"third", b"fourth", b"fifth"]
    assert found[b"third"][0] == RESERVED + 1
    assert found[b"fourth"][2] == Reason.CORRUPT
    assert "rejected: why" in found[b"fourth"][3]
    assert found[b"fifth"][3] == "why"
    assert rebuild.damaged == 1


def test_missing_reservation_falls_back_to_the_highest_seq(new):
    rebuild = Rebuilder(new, shapes_of(new), NOW)
    rebuild.add(message(70))
    rebuild.add(Row("meta", ("later", "release")))
    rebuild.finish()
    meta = dict(new.execute("SELECT key, value FROM meta"))
    assert meta["seq_reserved"] == 70
    assert meta["epoch"] == 1
    assert meta["later"] == "release"
    assert len(meta["store_key"]) == 16
