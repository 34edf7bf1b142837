"""`embedq export`."""

import csv
import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from embedq.broker.host import open_engine
from embedq.message import ErrorInfo
from embedq.policy import QueuePolicy
from embedq.storage.read import browse
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.read.readonly import ReadOnlyStore
from tests.cli.harness import mode_of

FORMATS = ["jsonl", "csv", "sqlite"]


def exported(embedq, file_format, *args):
    path = Path(f"out.{file_format}")
    embedq.ok("export", *args, "-o", str(path), "--overwrite")
    assert mode_of(path) == 0o600
    if file_format == "sqlite":
        with closing(sqlite3.connect(path)) as db:
            ((table,),) = db.execute("SELECT name FROM sqlite_schema")
            db.row_factory = sqlite3.Row
            return [dict(row) for row in db.execute(f"SELECT * FROM {table}")]
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file) if file_format == "csv" else map(json.loads, file))


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(browse, "PAGE_ROWS", 1)


@pytest.mark.parametrize("file_format", FORMATS)
def test_messages_are_exported_unchanged_and_not_consumed(embedq, file_format):
    text = 'é,"x"\r\n2'
    first = embedq.json("put", "q", text, "--header", "a=b")
    embedq.ok("put", "other", "007")
    embedq.ok("put", "q", "-", stdin=b"\xff\0")
    rows = exported(embedq, file_format)
    binary = b"\xff\0" if file_format == "sqlite" else "/wA="
    assert [row["body"] for row in rows] == [text, binary, "007"]
    headers = rows[0]["headers"] if file_format == "jsonl" else json.loads(rows[0]["headers"])
    assert (rows[0]["id"], headers) == (first["id"], {"a": "b"})
    assert len(embedq.lines("export", "q")) == 2
    assert exported(embedq, file_format, "--since", "2999-01-01") == []


@pytest.mark.parametrize("file_format", FORMATS)
def test_dead_letters_and_history_are_redacted(embedq, file_format, monkeypatch):
    monkeypatch.setenv("EMBEDQ_REDACT", "secret")
    with open_engine(embedq.db, maintenance=False) as engine:
        queue = engine.queue("q", QueuePolicy(retain_ms=3_600_000))
        group = engine.group(queue)
        engine.put_many(queue, [b"body"])
        error = ErrorInfo("KeyError", "a secret", "secret frame")
        engine.fail(engine.claim(group, 1)[0], error)
        engine.reject(engine.claim(group, 1)[0], "secret reason", error)
        (letter,) = exported(embedq, file_format, "--dead")
        history = exported(embedq, file_format, "--history")
    assert (letter["body"], letter["group"], int(letter["attempts"])) == ("body", "default", 2)
    assert [row["outcome"] for row in history] == ["failed", "dead"]
    assert letter["error_message"] == history[0]["error_message"] == "a [hidden]"
    assert "secret" not in str([letter, history])


def test_history_without_retention_has_a_note(embedq):
    embedq.ok("put", "q", "x")
    assert "retain" in embedq("export", "--history").stderr


def test_csv_escapes_formulas_in_every_column(embedq):
    bodies = ["=1+1", "+1", "-1", "@SUM(A1)", "\tx", " =1", "'x"]
    embedq.ok("put", "=q", "-", "--lines", stdin="\n".join(bodies))
    rows = exported(embedq, "csv")
    assert [(row["queue"], row["body"]) for row in rows] == [("'=q", f"'{b}") for b in bodies]


def test_listing_ends_while_a_producer_keeps_putting(embedq):
    with open_engine(embedq.db, maintenance=False) as engine:
        queue = engine.queue("q")
        engine.put_many(queue, [b"a", b"b"])
        messages = ReadOnlyStore(embedq.db).iter_messages(queue.id)
        next(messages)
        engine.put_many(queue, [b"later"])
        assert [message.body for message in messages] == [b"b"]


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("-o q.db --overwrite", 2),
        ("-o q.db-wal --format csv --overwrite", 2),
        ("-o other.db --overwrite", 2),
        ("-o old.csv", 2),
        ("-o out.xlsx", 2),
        ("--format sqlite", 2),
        ("--dead --history", 2),
        ("-o missing/out.csv", 7),
        ("typo -o out.csv", 1),
    ],
)
def test_a_refused_export_changes_no_file(embedq, options, code):
    def files():
        return {path: path.stat().st_mtime_ns for path in Path().iterdir()}

    embedq.ok("put", "q", "x")
    Path("other.db").write_bytes(embedq.db.read_bytes())
    Path("old.csv").write_text("old")
    before = files()
    assert embedq("export", *options.split()).exit_code == code
    assert files() == before


@pytest.mark.parametrize("file_format", FORMATS)
def test_ctrl_c_keeps_the_previous_file(embedq, file_format, monkeypatch):
    def interrupted(view, queue):
        yield from view.range(queue, 0, 1)
        raise KeyboardInterrupt

    embedq.ok("put", "q", "x")
    Path("out").write_text("old")
    monkeypatch.setattr(DatabaseReader, "iter_messages", interrupted)
    assert embedq("export", "-o", "out", "--format", file_format, "--overwrite").exit_code == 130
    assert [path.read_text() for path in Path().glob("out*")] == ["old"]
