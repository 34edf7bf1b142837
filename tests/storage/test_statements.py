"""Every statement compiles and has the intended query plan."""

from __future__ import annotations

import inspect
import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from embedq.envelope.lifecycle import FINAL, Outcome
from embedq.storage import ops, schema, statements as sql, workflow_tracker
from embedq.storage.dialect import for_sqlite
from embedq.storage.rows import DeadRow, DeliveryRow, Row, Stored
from tests.storage.statements import BUILDERS, MODULES, NAMED, STATEMENTS

SOURCE = "".join(map(inspect.getsource, MODULES))


#: The "Uses <index>" comments in the source.
USES = re.findall(r"^#: Uses (\w+)\.\n(\w+) = ", SOURCE, re.MULTILINE)

#: Intended scans of small tables, or in rare operations.
SCANS = {
    "QUEUES": "SCAN queue",
    "QUEUE_NAMES": "SCAN queue",
    "DEDUP_FIND_IN_JOB_QUEUES": "SCAN queue",
    "QUEUES_WITH_UNIQUE_KEY": "SCAN queue",
    "GROUPS": "SCAN consumer_group",
    "DEAD_COUNTS": "SCAN dead USING COVERING INDEX dead_queue",
    "OPEN_DELIVERIES": "SCAN delivery",
    "STAGED_ALL": "SCAN stage USING COVERING INDEX stage_sink",
    "SESSIONS_CLOSED": "SCAN session",
    "SESSIONS_NAMED": "SCAN delivery",
}

#: Statements that may sort a small result.
SORTS = {
    *("TOUCHED_BETWEEN", "UNSETTLED_GROUPS", "TALLY_QUEUES", "TALLY_SETTLED"),
    "SESSIONS_NAMED",
}


@pytest.fixture(scope="module")
def database() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        schema.migrate(connection, 0)
        yield connection


def plan(database: sqlite3.Connection, text: str) -> list[str]:
    """Return the query plan of a statement."""
    text = for_sqlite(text)
    values = dict.fromkeys(re.findall(r"\B:(\w+)", text)) or [None] * text.count("?")
    steps = database.execute(f"EXPLAIN QUERY PLAN {text}", values)
    return [row[3].replace(" TABLE ", " ") for row in steps]  # older SQLite wording


def test_statements_are_discovered() -> None:
    assert len(NAMED) > 50
    assert len(BUILDERS) > 10
    assert len(USES) >= 7


@pytest.mark.parametrize("name", STATEMENTS)
def test_a_statement_can_be_prepared_and_scans_nothing_large(
    database: sqlite3.Connection, name: str
) -> None:
    steps = plan(database, STATEMENTS[name])
    subqueries = {f"SCAN {step.split()[1]}" for step in steps if step.startswith("CO-ROUTINE")}
    scans = [step for step in steps if re.match(r"SCAN [a-z]", step) and step not in subqueries]
    assert scans == ([SCANS[name]] if name in SCANS else [])
    sorts = [step for step in steps if "TEMP B-TREE" in step]
    assert bool(sorts) == (name in SORTS)
    assert "AUTOMATIC" not in str(steps)  # an index that is built for each call


@pytest.mark.parametrize(("index", "name"), USES)
def test_a_statement_uses_the_index_that_its_comment_names(
    database: sqlite3.Connection, index: str, name: str
) -> None:
    (step,) = [step for step in plan(database, STATEMENTS[name]) if index in step]
    assert step.startswith("SEARCH")
    assert f"INDEX {index} (" in step


def test_every_index_is_used(database: sqlite3.Connection) -> None:
    searches = [f"SELECT 1 FROM {each.source}" for each in ops.bulk.EXPIRED_ROWS]
    steps = " ".join(str(plan(database, text)) for text in (*STATEMENTS.values(), *searches))
    indexes = [
        name
        for (name,) in database.execute(
            "SELECT name FROM sqlite_schema WHERE sql LIKE 'CREATE INDEX%' "
            f"AND tbl_name NOT IN {(*schema.JOB_TABLES, 'outbox_key')}"
        )
    ]
    assert [name for name in indexes if name not in steps] == []


@pytest.mark.parametrize("name", ["LOAD_PLAIN", "RANGE", "TALLY_QUEUES", "TALLY_FLOOR"])
def test_message_scans_start_at_a_seq(database: sqlite3.Connection, name: str) -> None:
    assert "NOT INDEXED" in STATEMENTS[name]
    first = next(step for step in plan(database, STATEMENTS[name]) if " msg" in step)
    assert first.startswith("SEARCH msg USING INTEGER PRIMARY KEY (rowid>?")


@pytest.mark.parametrize(
    "name",
    [
        "CLEAR_DUE",
        "CLOSE_EARLIER",
        "DELIVERIES_OF",
        "FAIL",
        "RELEASE",
        "CLOSE_DEAD",
        "touched_in(4)",
    ],
)
def test_deliveries_of_one_message_are_found_by_its_seq(
    database: sqlite3.Connection, name: str
) -> None:
    (step,) = plan(database, STATEMENTS[name])
    assert step.startswith("SEARCH delivery USING PRIMARY KEY (seq=? AND grp=?")


def test_harness_detects_a_table_scan(database: sqlite3.Connection) -> None:
    assert plan(database, "SELECT * FROM msg WHERE put_at=?") == ["SCAN msg"]
    assert plan(database, NAMED["LOAD_DELAYED"].replace("queue=?", "+queue=?"))[0].startswith(
        "SCAN"
    )


def test_columns_are_in_the_order_of_the_records() -> None:
    as_stored = {"okey": "key", "grp": "group"}
    for columns, record in (
        (sql._COLUMNS, Stored),
        (sql.DELIVERY_COLUMNS, DeliveryRow),
        (sql.DEAD_COLUMNS, DeadRow),
    ):
        assert tuple(as_stored.get(name, name) for name in columns.split(",")) == record._fields


def test_row_fields_match_stored_fields() -> None:
    assert Row._fields[:9] == Stored._fields[3:]
    assert Stored._fields[:3] == ("seq", "queue", "put_at")


def test_outcome_literals_match_the_enum() -> None:
    text = " ".join([SOURCE, *STATEMENTS.values()])
    assert {int(number) for number in re.findall(r"outcome>=(\d+)", text)} == {FINAL}
    assert f"outcome={Outcome.ACKED}," in STATEMENTS["close_acked(1)"]
    assert f"outcome={Outcome.DEAD}," in NAMED["CLOSE_DEAD"]
    assert f":outcome={Outcome.CRASHED}" in NAMED["CLOSE_EARLIER"]
    assert f"?={Outcome.CRASHED}" in NAMED["FAIL"]


@given(count=st.integers(0, 1000))
def test_split_rows_covers_any_count(count: int) -> None:
    cuts = sql.split_rows(count)
    assert [start for start, _ in cuts] == [sum(s for _, s in cuts[:n]) for n in range(len(cuts))]
    assert sum(size for _, size in cuts) == count
    assert {size for _, size in cuts} <= set(sql.ROW_COUNTS)
    assert len(cuts) <= count // 100 + len(sql.ROW_COUNTS)


@given(values=st.lists(st.integers(1, 9999), max_size=250))
def test_in_chunks_keeps_all_values(values: list[int]) -> None:
    chunks = sql.in_chunks(values)
    assert {value for _, part in chunks for value in part} == set(values)
    assert all(len(part) == size and size in sql.IN_SIZES for size, part in chunks)
    assert len(chunks) == -(-len(values) // 100)


@pytest.mark.parametrize(
    ("seqs", "is_run"),
    [([], False), ([5], False), ([5, 6], True), ([5, 7], False), ([6, 5], False), ([5, 5], False)],
)
def test_a_run_has_no_gap(seqs: list[int], *, is_run: bool) -> None:
    assert sql.is_run(seqs) is is_run


def test_no_statement_uses_numbered_placeholders():
    # Python 3.12.0 to 3.12.3 mistake them for named placeholders and emit a DeprecationWarning.
    sources = [file.read_text() for file in Path(sql.__file__).parent.rglob("*.py")]
    assert re.findall(r"\?\d.*", "\n".join([*sources, *STATEMENTS.values()])) == []


def test_result_of_a_shared_child_is_copied_by_an_exact_search(database):
    """A search by seq alone would read the rows of all parents once for each parent."""
    assert "(wait=? AND position=?)" in str(plan(database, workflow_tracker._COPY_RESULTS))
