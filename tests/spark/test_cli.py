"""The `embedq pipeline` commands, run in the shared session."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from embedq.broker.host import open_engine
from embedq.cli.program import program
from embedq.message import ErrorInfo
from embedq.policy import QueuePolicy
from embedq.spark.pipelines import committed_files
from tests.processes import TIMEOUT_S, kill_after

ROOT = Path(__file__).parents[2]
FRAME = 'File "/srv/app.py", line 7, in ship\n'


@pytest.fixture
def pipeline(spark, tmp_path, monkeypatch):
    """Run a pipeline on a file with two queues: three messages acked, two dead, one waiting."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EMBEDQ_PATH", "q.db")
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        engine.queue("a, b", QueuePolicy(retain_ms=86_400_000))
        queue = engine.queue("orders", QueuePolicy(retain_ms=86_400_000))
        engine.put_many(queue, [b"%d" % n for n in range(6)])
        for n, lease in enumerate(engine.claim(engine.group(queue), 5)):
            if n < 3:
                engine.ack(lease)
            else:
                engine.reject(lease, "no", ErrorInfo("ValueError", f"order {n} \x1b[2J", FRAME))

    def run(*words: str, code: int = 0):
        done = CliRunner().invoke(program, ["pipeline", *words], prog_name="embedq")
        assert done.exit_code == code, (done.output, done.exception)
        assert done.stderr == "" or code
        if code > 1:
            return done.stderr
        return json.loads(done.stdout) if "--json" in words else done.stdout

    return run


@pytest.mark.long
def test_archive_is_incremental_and_can_be_reported_on(pipeline):
    assert "5" in pipeline("archive", "--to", "archive").split()
    with open_engine("q.db", maintenance=False) as engine:
        engine.queue("mail")
        engine.ack(*engine.claim(engine.group(engine.existing_queue("orders")), 1))
    result = pipeline("archive", "--to", "archive", "--include", "history", "--json")
    assert result["written"] == {"history": {"batches": 1, "rows": 1}}
    assert ["queue 'mail'" in warning for warning in result["warnings"]] == [True]
    assert pipeline("compact", "archive", "--json") == {"merged": 0, "written": 0, "rows": 0}
    assert "not an archive" in pipeline("compact", ".", code=2)
    words = ["--from", "archive", "--since", "1h", "--title", "Ours"]
    result = pipeline("report", *words, "--to", "report", "--json")
    assert result["deliveries"] == 6
    assert "<title>Ours" in Path(result["page"]).read_text(encoding="utf-8")
    assert "older than 1ms (6 removed)" in pipeline("compact", "archive", "--keep", "1ms")
    assert pipeline("compact", "archive", "--keep", "1ms", "--json")["removed"] == 0
    assert committed_files("archive") == []


def test_commands_accept_a_master_and_uris(pipeline, tmp_path, monkeypatch):
    from embedq.spark import sessions

    settings, start = [], sessions.temporary_session
    monkeypatch.setattr(
        sessions,
        "temporary_session",
        lambda name, conf: settings.append(conf) or start(name, conf),
    )
    uri, spark = f"file://{tmp_path}/archive", ["--master", "yarn", "--conf", "spark.a=b"]
    assert pipeline("archive", "--to", uri, "--include", "dead", *spark, "--json")["folder"] == uri
    assert settings == [{"spark.a": "b", "spark.master": "yarn"}]
    assert pipeline("replay", "orders", "--from", uri, "--to", "b", "--dead", "--json")["put"] == 2
    assert pipeline("triage", "--from", uri, "--since", "1h", "--json")["letters"] == 2
    assert "hadoop-aws" in pipeline("archive", "--to", "s3a://bucket/archive", code=2)


def test_archive_can_omit_the_job_columns(pipeline):
    from pyarrow import parquet

    pipeline("archive", "orders", "--to", "archive", "--no-job-columns")
    assert (
        parquet.read_schema(next(Path("archive/history").rglob("*.parquet"))).names[-1] == "closed"
    )


def test_archive_of_a_replaced_database_needs_allow_data_loss(pipeline, monkeypatch):
    command = ("archive", "--to", "archive", "--include", "messages")
    pipeline(*command)
    with open_engine("new.db", maintenance=False) as engine:
        engine.put_many(engine.queue("orders", QueuePolicy(retain_ms=86_400_000)), [b"x"] * 8)
    monkeypatch.setenv("EMBEDQ_PATH", "new.db")
    error, hint = pipeline(*command, code=4).splitlines()
    assert error.startswith("error: offset 6 belongs to database")
    assert hint.endswith("a new checkpoint with startingOffsets=earliest to read all that remain")
    result = pipeline(*command, "--allow-data-loss", "--json")
    assert result["written"]["messages"]["rows"] == 8
    assert "recreated or replaced" in result["warnings"][0]


def test_triage_replay_and_redrive(pipeline):
    listed = pipeline("triage")
    assert "ValueError: order 3 \\x1b[2J" in listed
    (cause,) = pipeline("triage", "orders", "--json")["causes"]
    assert (cause["letters"], cause["place"], len(cause["ids"])) == (2, "app:ship", 2)
    assert pipeline("triage", "--until", "1h", "--json")["causes"] == []
    mark = ["--fingerprint", cause["fingerprint"]]
    result = pipeline("replay", "orders", "--to", "again", *mark, "--json")
    assert (result["queue"], result["found"], result["put"]) == ("again", 2, 2)
    assert "2" in pipeline("redrive", "orders", *mark).split()
    assert pipeline("redrive", "orders", *mark, "--json", code=1)["redriven"] == 0
    assert pipeline("triage", "a, b", "--json")["causes"] == []


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_signal_during_spark_startup_stops_the_command_and_its_children(tmp_path, number, code):
    """The fake spark-submit never gets ready and, like the real one, exits at end of input."""
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        engine.queue("orders")
    program = tmp_path / "home" / "bin" / "spark-submit"
    program.parent.mkdir(parents=True)
    program.write_text('#!/bin/sh\necho noise >&2\n: > "$STARTED"\nexec cat > /dev/null\n')
    program.chmod(0o755)
    started = tmp_path / "started"
    environment = {"SPARK_HOME": str(tmp_path / "home"), "STARTED": str(started)}
    command = [
        sys.executable,
        "-m",
        "embedq",
        "--db",
        str(tmp_path / "q.db"),
        "pipeline",
        "triage",
    ]
    with (
        subprocess.Popen(
            command,
            env={**os.environ, **environment},
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process,
        kill_after(process),
    ):
        while not started.exists() and process.poll() is None:
            time.sleep(0.02)
        os.killpg(process.pid, number)
        stdout, stderr = process.communicate()
    assert (process.returncode, stdout, stderr.strip()) == (code, "", "")
    assert_gone(process.pid)


def assert_gone(group: int) -> None:
    """Wait until no process of a group is left."""
    until = time.monotonic() + TIMEOUT_S
    while time.monotonic() < until:
        try:
            os.killpg(group, 0)
        except ProcessLookupError:
            return
        time.sleep(0.02)
    raise AssertionError("something is still running")
