"""`embedq put`."""

import io
import json
import os
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from embedq.broker.host import open_engine
from embedq.cli.line_input import BATCH_LINES, Input, batched
from embedq.errors import LimitExceeded
from embedq.limits import LIMITS
from embedq.policy import QueuePolicy
from tests.platforms import WINDOWS, needs, raised_descriptor_limit

#: The size of a sparse file that is too large to read. On Windows, `truncate` writes the zeros.
HUGE = LIMITS.body_bytes * (2 if WINDOWS else 1000)


def line_batches(stream):
    return batched(Input(stream, "input").lines())


def test_a_body_is_the_argument_the_file_or_standard_input(embedq, tmp_path):
    (tmp_path / "body").write_bytes(b"from\0file")
    embedq.ok("put", "q", "from argument")
    embedq.ok("put", "q", "--file", str(tmp_path / "body"))
    embedq.ok("put", "q", "-", stdin=b"from\xffstdin")
    taken = embedq.lines("get", "q", "--count", "9")
    assert [message["body"] for message in taken[:2]] == ["from argument", "from\0file"]
    assert taken[2]["encoding"] == "base64"
    assert [m["content_type"].partition(";")[0] for m in taken] == [
        "text/plain",
        "text/plain",
        "application/octet-stream",
    ]


def test_the_id_that_is_printed_is_that_of_the_message(embedq):
    printed = embedq.ok("put", "q", "x").strip()
    assert embedq.json("peek", "q")["messages"][0]["id"] == printed


def test_every_option_reaches_the_message(embedq):
    embedq.ok(
        *("put", "q", '{"a": 1}', "--content-type", "json", "--priority", "7"),
        *("--header", "from=web", "--header", "x=a=b", "--ordering-key", "k", "--ttl", "1h"),
        *("--max-attempts", "9"),
    )
    (message,) = embedq.lines("get", "q")
    assert message["content_type"] == "application/json"
    assert message["priority"] == 7
    assert message["headers"] == {"from": "web", "x": "a=b"}
    assert message["ordering_key"] == "k"
    assert message["expires_at"] > message["put_at"]
    assert message["max_attempts"] == 9


def test_a_delay_and_a_time_hide_the_message_until_then(embedq):
    noon = datetime.now(UTC).replace(hour=12, minute=0, second=0, microsecond=0)
    at = noon + timedelta(days=90)
    local = at.astimezone().replace(tzinfo=None)
    embedq.ok("put", "q", "later", "--delay", "1h")
    embedq.ok("put", "q", "at", "--at", at.isoformat())
    embedq.ok("put", "q", "local", "--at", local.isoformat())
    embedq.ok("put", "q", "epoch", "--at", f"{at.timestamp():.0f}")
    assert embedq("get", "q").exit_code == 1
    times = [m["available_at"] for m in embedq.json("peek", "q")["messages"]]
    assert set(times[1:]) == {f"{at:%Y-%m-%dT%H:%M:%S}.000Z"}
    assert embedq.json("stats", "q")["queues"][0]["groups"][0]["delayed"] == 4


def test_duplicate_dedup_key_is_reported(embedq):
    first = embedq.json("put", "q", "x", "--dedup-key", "k")
    again = embedq.json("put", "q", "x", "--dedup-key", "k")
    assert (first["duplicate"], again["duplicate"]) == (False, True)
    assert again["id"] == first["id"]


def test_dedup_key_with_lines_is_refused(embedq):
    code, error = embedq.error("put", "q", "a\nb", "--lines", "--dedup-key", "k")
    assert (code, error["code"]) == (2, "invalid_option")
    assert not embedq.db.exists()


def test_max_attempts_accepts_endless(embedq):
    embedq.ok("put", "q", "x", "--max-attempts", "endless")
    assert embedq.lines("get", "q")[0]["max_attempts"] is None


def test_lines_prints_the_message_count(embedq):
    text = embedq.ok("put", "q", "-", "--lines", "--keep-empty", stdin=b"one\n\ntwo\r\nlast")
    assert text == "4 messages put into q\n"
    assert embedq.json("queues")["queues"][0]["length"] == 4


def test_binary_lines_arrive_in_order_and_unchanged(embedq):
    data = b"one\n\ntwo\r\nlast \xff"
    embedq.ok("put", "q", "-", "--lines", "--content-type", "bytes", stdin=data)
    with open_engine(embedq.db) as engine:
        bodies = [stored.body for stored in engine.peek(engine.queues["q"])]
    assert bodies == data.split(b"\n")


def test_lines_with_json_are_one_document_each(embedq):
    report = embedq.lines("put", "q", "-", "--lines", stdin="a\nb\nc\n")
    assert [each["seq"] for each in report] == [1, 2, 3]


def test_input_larger_than_one_batch_is_stored_completely(embedq):
    count = 2 * BATCH_LINES + 17
    embedq.ok("put", "q", "-", "--lines", stdin="".join(f"{n}\n" for n in range(count)))
    assert embedq.json("queues")["queues"][0]["length"] == count


def test_full_queue_is_refused_without_blocking(embedq):
    with open_engine(embedq.db) as engine:
        engine.queue("q", QueuePolicy(max_length=3, when_full="block"))
    code, error = embedq.error("put", "q", "a\nb\nc\nd\ne", "--lines")
    assert (code, error["code"]) == (4, "queue_full")
    assert error["details"]["stored_lines"] == 3
    assert embedq.json("queues")["queues"][0]["length"] == 3


def test_error_reports_how_many_lines_were_stored(embedq, monkeypatch):
    monkeypatch.setattr("embedq.cli.line_input.BATCH_LINES", 2)
    code, error = embedq.error("put", "q", 'a\nb\n"c"\nd', "--lines", "--content-type", "json")
    assert code == 2
    assert error["details"]["stored_lines"] == 0
    data = "1\n2\n3\nnot json\n5"
    code, error = embedq.error("put", "q", data, "--lines", "--content-type", "json")
    assert error["details"]["stored_lines"] == 2
    assert "2 lines" in error["hint"]


@pytest.mark.parametrize(
    ("args", "code", "word"),
    [
        (["put", "q"], "usage", "body"),
        (["put", "q", "x", "--file", "none"], "usage", "none"),
        (["put", "a\nb", "x"], "invalid_name", "U+000A"),
        (["put", "q", "x", "--delay", "soon"], "invalid_option", "--delay"),
        (["put", "q", "x", "--delay", "-1"], "invalid_option", "--delay"),
        (["put", "q", "x", "--at", "tomorrow"], "invalid_option", "--at"),
        (["put", "q", "x", "--at", "2999-01-01"], "invalid_option", "--at"),
        (
            ["put", "q", "x", "--delay", "1s", "--at", "1700000000"],
            "invalid_option",
            "delay and at",
        ),
        (["put", "q", "x", "--delay", "1h", "--ttl", "1s"], "invalid_option", "expire"),
        (["put", "q", "x", "--header", "novalue"], "invalid_option", "--header"),
        (["put", "q", "x", "--header", "a=1", "--header", "a=2"], "invalid_option", "a=2"),
        (["put", "q", "x", "--max-attempts", "many"], "invalid_option", "--max-attempts"),
        (["put", "q", "x", "--max-attempts", "256"], "invalid_option", "--max-attempts"),
        (["put", "q", "x", "--max-attempts", "0"], "invalid_option", "--max-attempts"),
        (["put", "q", "x", "--priority", "10"], "usage", "--priority"),
        (["put", "q", "x", "--content-type", "image/png"], "invalid_option", "image/png"),
        (["put", "q", "{", "--content-type", "json"], "invalid_payload", "JSON"),
        (["put", "q", "x", "--ordering-key", ""], "invalid_name", "empty"),
    ],
)
def test_a_wrong_argument_is_named_and_nothing_is_put(embedq, args, code, word):
    exit_code, error = embedq.error(*args)
    assert (exit_code, error["code"]) == (2, code)
    assert word in error["message"]
    if embedq.db.exists():  # some options are validated after the database is opened
        assert sum(queue["length"] for queue in embedq.json("queues")["queues"]) == 0


@pytest.mark.parametrize(
    ("args", "hint"),
    [
        (["put", "q", "x", "--delay", "soon"], "or seconds"),
        (["put", "q", "x", "--max-attempts", "256"], "'endless'"),
        (["put", "q", "{", "--content-type", "json"], "--content-type text"),
    ],
)
def test_hint_uses_cli_syntax_and_no_database_is_created(embedq, args, hint):
    assert hint in embedq.error(*args)[1]["hint"]
    assert not embedq.db.exists()


def test_a_body_beyond_the_limit_is_refused_without_reading_all_of_it(embedq, tmp_path):
    large = tmp_path / "large"
    with large.open("wb") as file:
        file.truncate(HUGE)
    code, error = embedq.error("put", "q", "--file", str(large))
    assert (code, error["code"]) == (2, "limit_exceeded")


def test_batches_end_when_full_or_at_end_of_input():
    data = b"\n".join(b"%d" % n for n in range(2500))
    found = list(line_batches(io.BytesIO(data)))
    assert [line for batch in found for _, line in batch.lines] == data.split(b"\n")
    assert [batch.lines[0][0] for batch in found] == [1, 1001, 2001]
    assert [batch.idle for batch in found] == [False, False, True]


@pytest.mark.parametrize(("data", "lines"), [(b"", []), (b"\n", [b""]), (b"a", [b"a"])])
def test_trailing_newline_does_not_add_a_line(data, lines):
    assert [line for batch in line_batches(io.BytesIO(data)) for _, line in batch.lines] == lines


def test_oversized_line_is_identified_by_number(monkeypatch):
    monkeypatch.setattr("embedq.cli.line_input.LIMITS", replace(LIMITS, body_bytes=1000))
    with pytest.raises(LimitExceeded, match="line 2"):
        list(line_batches(io.BytesIO(b"first\n" + b"x" * 1001)))


@needs("resource limits")
def test_lines_are_read_from_a_descriptor_above_1023(tmp_path):
    import fcntl

    (tmp_path / "lines").write_bytes(b"a\nb\n")
    with raised_descriptor_limit(), (tmp_path / "lines").open("rb") as file:
        descriptor = fcntl.fcntl(file, fcntl.F_DUPFD, 1024)
    with os.fdopen(descriptor, "rb") as stream:
        assert [each.lines for each in line_batches(stream)] == [[(1, b"a"), (2, b"b")]]


def test_a_pause_after_a_full_batch_releases_the_database():
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as stream, os.fdopen(writer, "wb", buffering=0) as pipe:
        pipe.write(b"a\n" * BATCH_LINES)
        batches = line_batches(stream)
        assert [next(batches).idle, next(batches).idle] == [False, True]


@pytest.mark.parametrize("records", [[], ["--dead"]], ids=["messages", "dead letters"])
@pytest.mark.parametrize("mode", ["--lines", "--lines --content-type json", "--csv"])
def test_putting_an_export_is_refused_and_names_import(embedq, mode, records):
    embedq.dead_letter("q", b"x")
    embedq.ok("put", "q", "x")
    name = "out.csv" if mode == "--csv" else "out.jsonl"
    embedq.ok("export", *records, "-o", name)
    result = embedq("put", "other", "--file", name, *mode.split())
    assert (result.exit_code, "`embedq import FILE`" in result.stderr) == (2, True)
    assert [queue["name"] for queue in embedq.json("queues")["queues"]] == ["q"]
    assert "import" not in embedq("put", "other", "-", *mode.split(), stdin="1\n").stderr


def test_lines_accepts_the_records_that_other_commands_print(embedq):
    embedq.dead_letter("source", b"x")
    embedq.ok("put", "source", "x")
    records = [
        *embedq.json("peek", "source")["messages"],
        embedq.json("dead", "show", "source", "1"),
        embedq.json("get", "source"),
    ]
    lines = [json.dumps(record) for record in records]
    for line in lines:
        embedq.ok("put", "q", "-", "--lines", stdin=line)
    assert embedq.bodies() == lines


def test_lines_refuses_a_body_that_names_a_file(embedq, tmp_path):
    rows = tmp_path / "rows.txt"
    rows.write_text("a\nb\n")
    result = embedq("put", "q", str(rows), "--lines")
    assert result.exit_code != 0
    assert "use --file" in result.stderr
    embedq.ok("put", "q", "-", "--lines", stdin=str(rows))
    assert embedq.bodies() == [str(rows)]


def test_csv_prints_the_columns_that_it_found(embedq):
    rows = "ann@example.org\nbob@example.org\n"
    note = embedq("put", "q", "-", "--csv", stdin=rows).stderr
    assert "'ann@example.org'" in note
    assert "--columns" in note
    assert embedq("put", "q", "-", "--csv", "--columns", "email", stdin=rows).stderr == ""


@pytest.mark.parametrize("text", ['[\n {"id":1},\n {"id":2}\n]\n', '\n[{"id":1},\n{"id":2}]'])
def test_json_array_over_several_lines_is_named(embedq, text):
    result = embedq("put", "q", "-", "--lines", "--content-type", "json", stdin=text)
    assert (result.exit_code, "JSON array" in result.stderr) == (2, True)
    assert not embedq.db.exists()


def test_oversized_file_is_reported_with_its_size(embedq, tmp_path):
    with (tmp_path / "big").open("wb") as file:
        file.truncate(HUGE)
    assert f"{HUGE} bytes" in embedq.error("put", "q", "--file", "big")[1]["message"]
    piped = embedq("put", "q", "-", stdin=bytes(LIMITS.body_bytes + 9))
    assert f"more than {LIMITS.body_bytes} bytes" in piped.stderr
