"""`embedq import`."""

import csv
import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from embedq import Broker, JobFailed, RetryPolicy, web
from embedq.broker.host import open_engine
from embedq.limits import LIMITS
from embedq.message import Draft, ErrorInfo
from embedq.policy import QueuePolicy
from tests.cli.harness import EMBEDQ
from tests.polling import wait_until
from tests.released import since
from tests.web.harness import TOKEN, Client, text_of

FORMATS = ["jsonl", "csv", "sqlite"]
BODIES = [
    b"",
    b"\xff\0",
    b"a\0b",
    b" x ",
    'é,"x";\r\n2\r3\n'.encode(),
    b"=1+1",
    b"'x",
    b"\t-1",
    b"007",
]
NEW_IN_COPY = {"id", "seq", "number"}


@pytest.fixture
def copy(embedq, tmp_path):
    """The command for a second database."""
    return replace(embedq, db=tmp_path / "copy.db")


def records(command, *options, without=()):
    ignored = NEW_IN_COPY.union(without)
    rows = command.lines("export", *options)
    return [{name: value for name, value in row.items() if name not in ignored} for row in rows]


def export(command, file_format="jsonl", *options):
    command.ok("export", *options, "-o", f"out.{file_format}", "--overwrite")
    return f"out.{file_format}"


def put_numbers(command, count):
    command.ok("put", "q", "-", "--lines", stdin="\n".join(map(str, range(count))))
    return [str(number) for number in range(count)]


@pytest.mark.parametrize("file_format", FORMATS)
def test_messages_are_restored_once(embedq, copy, file_format):
    with open_engine(embedq.db, maintenance=False) as engine:
        engine.put_many(engine.queue("=q"), BODIES)
        due = engine.now_ms() + 3_600_123
        full = Draft(b"{}", 2, {"a": "-b"}, 5, due, due + 1, ordering_key="+k", max_attempts=0)
        engine.put_drafts(engine.queue("other"), [full, Draft(b"late", 1, expires_at_ms=1000)])
    name = export(embedq, file_format)
    assert copy.json("import", name)["messages"] == len(BODIES) + 2
    assert records(copy, without=["put_at"]) == records(embedq, without=["put_at"])
    assert copy.json("import", export(embedq))["duplicates"] == len(BODIES) + 2
    assert copy.json("import", name, "--dedup-scope", "again")["messages"] == len(BODIES) + 2


@pytest.mark.parametrize("file_format", FORMATS)
def test_dead_letters_remain_dead_and_can_be_redriven(embedq, copy, file_format):
    embedq.dead_letter("q", b"\xff", b"=x", text="-1 is\r\nwrong")
    name = export(embedq, file_format, "--dead")
    assert copy.json("import", name)["dead_letters"] == 2
    assert records(copy, "--dead") == records(embedq, "--dead")
    assert (
        copy.json("import", name)["duplicates"] == embedq.json("import", name)["duplicates"] == 2
    )
    assert [(q["length"], q["dead"]) for q in copy.json("stats")["queues"]] == [(0, 2)]
    copy.ok("check")
    copy.ok("dead", "redrive", "q", "--all")
    assert copy.bodies() == ["/w==", "=x"]


def test_imported_dead_letter_has_no_duration(embedq, copy):
    with Broker(embedq.db) as broker:
        handle = broker.job(lambda: 1 / 0, name="div", queue="q", retry=RetryPolicy(1)).enqueue()
        wait_until(lambda: handle.status().finished)
    assert "failed after " in embedq.ok("dead", "show", "q", handle.id)
    copy.ok("import", export(embedq, "jsonl", "--dead"))
    [job] = copy.json("jobs", "list")["jobs"]
    assert (job["attempts"], job["started_at"], job["duration_s"]) == (1, None, None)
    assert "attempt 1: failed, " in copy.ok("dead", "show", "q", job["id"])
    with Broker(copy.db) as broker:
        client = Client(web.app(broker, token=TOKEN))
        detail = client.page("/job", id=job["id"])
        assert "ZeroDivisionError" in text_of(detail)
        assert not {"took", "Duration"} & set(text_of(detail).split())
        broker.jobs.redrive([job["id"]])
        [failure] = broker.jobs.status(job["id"]).failures
    assert (failure.attempt, failure.started_at) == (1, None)
    assert failure.error.type == "ZeroDivisionError"


def test_dead_letter_of_a_removed_group(embedq, copy):
    embedq.dead_letter("q", b"x")
    (record,) = embedq.lines("export", "--dead")
    copy.ok("import", "-", stdin=json.dumps(record | {"group": None}))
    assert [row["group"] for row in records(copy, "--dead")] == [None]
    copy.ok("check")


def test_redacted_headers_are_not_restored_silently(embedq, copy, monkeypatch):
    with open_engine(embedq.db, maintenance=False) as engine:
        group = engine.group(engine.queue("q"))
        engine.put_drafts(group.queue, [Draft(b"x", headers={"token": "secret"})])
        engine.reject(*engine.claim(group), "", ErrorInfo("KeyError", "", ""))
    monkeypatch.setenv("EMBEDQ_REDACT", "secret")
    name = export(embedq, "csv", "--dead")
    assert "--no-redact" in copy.error("import", name)[1]["hint"]
    copy.ok("import", name, "--allow-redacted")
    copy.ok("import", export(embedq, "csv", "--dead", "--no-redact"), "--queue", "whole")
    headers = [row["headers"]["token"] for row in records(copy, "--dead", "--no-redact")]
    assert headers == ["[hidden]", "secret"]


@pytest.mark.parametrize("file_format", FORMATS)
def test_processed_messages_are_skipped(embedq, copy, file_format):
    with open_engine(embedq.db, maintenance=False) as engine:
        queue = engine.queue("q", QueuePolicy(retain_ms=3_600_000))
        groups = [engine.group(queue, name) for name in "ab"]
        engine.put_many(queue, [b"both", b"one", b"none"])
        for group, count in zip(groups, (1, 2), strict=True):
            engine.ack(*engine.claim(group, count))
    assert copy.json("import", export(embedq, file_format))["settled"] == 1
    assert copy.bodies() == ["one", "none"]
    copy.ok("import", f"out.{file_format}", "--include-settled")
    assert copy.bodies() == ["one", "none", "both"]
    assert (
        "history" in copy.error("import", export(embedq, file_format, "--history"))[1]["message"]
    )


def test_import_into_the_origin_restores_only_missing_messages(embedq):
    put_numbers(embedq, 3)
    name = export(embedq)
    embedq.ok("get", "q")
    assert embedq.json("import", name)["duplicates"] == 2
    assert embedq.bodies() == ["1", "2", "0"]


def test_imported_calls_are_jobs_and_reach_a_running_host(embedq, copy):
    def declare(broker):
        @broker.job(name="invert")
        def invert(value: int) -> float:
            return 1 / value

        return invert

    origin = Broker(embedq.db)
    invert = declare(origin)
    invert.enqueue(4)
    invert.using(max_attempts=1).enqueue(0)
    origin.stop()
    copy.ok("import", export(embedq, "csv"))
    failing, succeeding = [job["id"] for job in copy.json("jobs", "list")["jobs"]]
    broker = Broker(copy.db)
    declare(broker)
    with broker:
        assert broker.get_job(succeeding).result(60) == 0.25
        with pytest.raises(JobFailed):
            broker.get_job(failing).result(60)
        copy.ok("import", export(copy, "jsonl", "--dead"), "--queue", "restored")
        (job,) = copy.json("jobs", "list", "--queue", "restored")["jobs"]
    assert (job["state"], job["error"]["type"]) == ("failed", "ZeroDivisionError")


@pytest.mark.parametrize(
    "change",
    [
        {"priority": 10},
        {"priority": "high"},
        {"body": {"id": 17}},
        {"body": "*", "encoding": "base64"},
        {"encoding": "hex"},
        {"headers": {"a": 1}},
        {"available_at": "2027-01-31T08:00"},
        {"available_at": "9999-01-01T00:00Z"},
        {"content_type": "image/png"},
        {"queue": ""},
        {"reason": "unknown"},
        '{"id": ',
        '{"id": 17}',
        "[1]",
    ],
)
def test_bad_record_is_named_and_the_corrected_file_continues(embedq, copy, change):
    bodies = put_numbers(embedq, 3)
    good = embedq.ok("export").splitlines()
    bad = change if isinstance(change, str) else json.dumps(json.loads(good[1]) | change)
    Path("bad").write_text("\n".join([good[0], "", bad, good[2]]))
    code, error = copy.error("import", "bad")
    assert (code, error["message"][:12], copy.bodies()) == (2, "bad, line 3:", ["0"])
    copy.ok("import", "-", stdin="\r\n".join(good).encode("utf-16"))
    assert copy.bodies() == bodies


def test_csv_saved_by_a_spreadsheet_and_a_truncated_one(embedq, copy):
    embedq.ok("put", "q", "=a\nb", "--priority", "3")
    embedq.ok("put", "q", "second")
    text = Path(export(embedq, "csv")).read_text("utf-8-sig")
    Path("cut.csv").write_text(text[: text.index("second") + 3], newline="")
    assert "line 4" in copy.error("import", "cut.csv")[1]["message"]
    rows = csv.reader(text.replace("false", "FALSE").splitlines(keepends=True))
    with Path("saved.csv").open("w", newline="") as file:
        csv.writer(file, delimiter=";").writerows(row[::-1] for row in rows)
    copy.ok("import", "saved.csv")
    assert records(copy, without=["put_at"]) == records(embedq, without=["put_at"])


def test_other_files_are_refused_without_creating_a_database(embedq, copy):
    put_numbers(embedq, 1)
    Path("rows.csv").write_text("id,item\n1,teapot\n")
    Path("cut").write_bytes(Path(export(embedq, "sqlite")).read_bytes()[:200])
    Path("archive").write_bytes(b"\x1f\x8b\x08\0\0")
    for name in ("rows.csv", "cut", "archive", str(embedq.db)):
        assert copy.error("import", name)[0] == 2
    assert not copy.db.exists()


def test_full_queue_stops_the_import_until_there_is_space(embedq, copy):
    put_numbers(embedq, 3)
    with open_engine(copy.db, maintenance=False) as engine:
        engine.queue("q", QueuePolicy(max_length=2))
    assert copy.error("import", export(embedq))[1]["code"] == "queue_full"
    copy.ok("get", "q")
    copy.ok("import", "out.jsonl")
    assert copy.bodies() == ["1", "2"]


@pytest.mark.slow
@pytest.mark.parametrize("file_format", ["jsonl", "csv"])
def test_largest_binary_body(embedq, copy, file_format):
    body = b"\xff" * LIMITS.body_bytes
    embedq.ok("put", "q", "-", stdin=body)
    copy.ok("import", export(embedq, file_format))
    with open_engine(copy.db, maintenance=False) as engine:
        assert [row.body == body for row in engine.peek(engine.queue("q"))] == [True]


@pytest.mark.slow
def test_killed_import_continues_without_duplicates(embedq, copy, env):
    bodies = put_numbers(embedq, 1500)
    lines = Path(export(embedq)).read_bytes().splitlines(keepends=True)
    command = [*EMBEDQ, "--db", str(copy.db), "import", "-"]
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE) as process:
        try:
            process.stdin.write(b"".join(lines[:1200]))
            process.stdin.flush()
            wait_until(lambda: '"body"' in copy("peek", "q", "--json").stdout)
        finally:
            process.kill()
    assert copy.json("import", "out.jsonl")["duplicates"] > 0
    assert [row["body"] for row in records(copy)] == bodies


@pytest.mark.slow
@pytest.mark.parametrize("version", since("0.2.0"))
def test_files_of_earlier_releases(embedq, copy, release_envs, tmp_path, version):
    script = """
from embedq import Broker
from embedq.cli.program import program
broker = Broker("q.db")
@broker.job(name="add")
def add(a: int): ...
add.using(delay="1h", priority=2).enqueue(1)
add.enqueue(2)
queue = broker.queue("q")
queue.put_many([b"dead", b"\\xff", "=text"])
queue.get().reject("no")
broker.stop()
for suffix in ("jsonl", "csv", "sqlite"):
    for name, options in (("old", []), ("dead", ["--dead"])):
        try:
            program(["--db", "q.db", "export", *options, "-o", f"{name}.{suffix}"])
        except SystemExit as exit:
            assert not exit.code
"""
    subprocess.run(
        [sys.executable, "-c", script], env=release_envs[version], cwd=tmp_path, check=True
    )
    for suffix in FORMATS:
        target = replace(copy, db=tmp_path / f"{suffix}.db")
        target.ok("import", f"old.{suffix}")
        target.ok("import", f"dead.{suffix}")
        changed = ["put_at", "journal"]
        assert records(target, without=changed) == records(embedq, without=changed)
        delayed, due = (each["journal"] for each in records(target, "add"))
        assert delayed is None
        assert due["state"]["code"] == {"is_journal_lost": True}
        assert records(target, "--dead") == records(embedq, "--dead")
        assert [job["name"] for job in target.json("jobs", "list")["jobs"]] == ["add", "add"]
