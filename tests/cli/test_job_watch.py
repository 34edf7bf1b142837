"""`embedq jobs watch` and `embedq jobs enqueue --wait`."""

import json
import signal
import threading

import pytest

import embedq as library
from embedq import Broker
from embedq.cli import output
from embedq.cli.exits import Exit
from tests.cli.harness import started
from tests.jobs.watching import enqueue
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of


@pytest.fixture
def host(embedq):
    broker = Broker(embedq.db)

    @broker.job(name="divide", retry=library.RetryPolicy(max_attempts=1))
    def divide(a, b):
        return {"quotient": a / b, "note": "\x9b31m"}

    with broker:
        yield broker


@pytest.mark.slow
def test_exit_code_and_output_are_those_of_the_job(embedq, host):
    call = ["jobs", "enqueue", "divide", "--queue", "divide", "--wait"]
    text = embedq.ok(*call, "6", "3")
    assert '"quotient":2.0' in text
    assert "\x9b" not in text
    assert embedq.lines(*call, "6", "2")[-1]["result"]["quotient"] == 3
    failed = embedq(*call, "6", "0")
    assert (failed.exit_code, failed.stdout) == (Exit.STORE, "")
    assert "ZeroDivisionError" in failed.stderr
    cancelled = enqueue(host)
    cancelled.cancel()
    code, error = embedq.error("jobs", "watch", cancelled.id)
    assert (code, error["code"]) == (Exit.STORE, "job_cancelled")
    assert embedq("jobs", "watch", "unknown").exit_code == Exit.NOT_FOUND
    assert embedq(*call, "--csv", "-").exit_code == Exit.USAGE


@pytest.mark.slow
def test_terminal_shows_a_bar_with_the_escaped_message(embedq, host, monkeypatch):
    drawn = threading.Event()
    draw = output.Progress._draw

    def record_bar(bar, text):
        draw(bar, text)
        if "#" in text:
            drawn.set()

    @host.job(name="report")
    def report():
        library.current_job().progress(1, 2, "\x1b[2J")
        return drawn.wait(TIMEOUT_S)

    monkeypatch.setattr(output, "is_terminal", lambda _: True)
    monkeypatch.setattr(output.Progress, "_draw", record_bar)
    result = embedq("jobs", "watch", report.enqueue().id)
    assert result.stdout == "true\n"
    assert f"running  [{'#' * 15}{'-' * 15}]  1/2" in result.stderr
    assert "\x1b" not in result.stderr


@pytest.mark.slow
def test_command_waits_for_a_host_and_does_not_become_one(embedq, env):
    call = ["--db", str(embedq.db), "jobs", "enqueue", "abs", "--queue", "abs", "--wait", "--json"]
    with started(embedq.db.parent, env, *call, "--", "-4") as process:
        assert json.loads(process.stdout.readline())["state"] == "queued"
        assert "no host responds" in process.stdout.readline()
        with Broker(embedq.db, role="host") as first:
            wait_until(first.backend.job_watchers.seqs)
        assert "no host responds" in process.stdout.readline()
        second = Broker(embedq.db, role="host")
        second.job(abs, name="abs", queue="abs")
        with second:
            lines = process.stdout.readlines()
    assert json.loads(lines[-1])["result"] == 4


@pytest.mark.slow
def test_ctrl_c_leaves_the_job_and_frees_the_wait(embedq, host, env):
    handle, watchers = enqueue(host), host.backend.job_watchers
    with started(embedq.db.parent, env, "--db", str(embedq.db), "jobs", "watch", handle.id) as run:
        wait_until(watchers.seqs)
        run.send_signal(signal.SIGINT)
        assert f"embedq jobs watch {handle.id}" in line_of(run)
        assert run.wait(TIMEOUT_S) == Exit.INTERRUPTED
    wait_until(lambda: not watchers.seqs())
    assert handle.status().state == "queued"
