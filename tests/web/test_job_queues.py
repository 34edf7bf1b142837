"""Lists of the jobs of many queues."""

import json
import random
from contextlib import suppress
from unittest.mock import Mock
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner

import embedq.web
from embedq import Broker, JobFailed, Reject, Retry, RetryPolicy, current_job, gather, wait_for
from embedq.cli.program import program
from embedq.storage.read import browse
from embedq.web.context import PAGE_SIZE
from tests.polling import wait_until
from tests.web.harness import TOKEN, Client

KINDS = ("succeed", "progress", "reject", "retry", "recover", "wait", "gather")


def declare(broker, name):
    @broker.job(name=name, retry=RetryPolicy(3, base="300d", cap="300d"))
    def work(kind: str) -> None:
        if kind == "progress":
            current_job().progress(1, 2)
        elif kind == "reject":
            raise Reject("declined")
        elif kind == "retry":
            raise ValueError("declined")
        elif kind == "recover" and current_job().attempt < 3:
            raise Retry(0)
        elif kind == "wait":
            wait_for("signal")
        elif kind == "gather":
            with suppress(JobFailed):
                gather("children", map(work.call, ("succeed", "succeed", "reject")))

    return work


def fill(location, rng):
    """Store jobs with every kind of detail, among the messages of another queue."""
    broker = Broker(location, durability="normal")

    def is_idle():
        return not {"queued", "running"} & {job.state for job in broker.jobs.list(limit=999)}

    jobs = [declare(broker, f"q{n}") for n in range(6)]
    with broker:
        for _ in range(80):
            delay = rng.choice([None, None, "1d"])
            handle = rng.choice(jobs).using(delay=delay).enqueue(rng.choice(KINDS))
            if delay and rng.random() < 0.3:
                handle.cancel()
            broker.queue("plain").put_many([b""] * rng.choice([0, 1, 70]))
        wait_until(is_idle)
        broker.jobs.redrive([job.id for job in broker.jobs.list(state="failed", limit=3)])
        wait_until(is_idle)


def listed_by_command(location, selection):
    """Return the ids on all pages of `embedq jobs list`."""
    command = ["--db", str(location), "jobs", "list", "--json", "--limit=60"]
    command += [f"--{name}={value}" for name, value in selection.items()]
    ids, before = [], []
    while before is not None:
        page = json.loads(CliRunner().invoke(program, command + before).stdout)
        ids += [job["id"] for job in page["jobs"]]
        before = page["before"] and ["--before", page["before"]]
    return ids


@pytest.mark.slow
def test_pages_list_each_matching_job_once_and_newest_first(location, monkeypatch):
    monkeypatch.setattr("embedq.web.views.job_list.SEARCH_S", 1e6)
    fill(location, random.Random(1))
    with Broker(location) as broker:
        jobs, found = broker.jobs.list(limit=999), broker.jobs.list(search="declined", limit=999)
    client = Client(embedq.web.app(Broker(location, role="client"), token=TOKEN))
    assert len(jobs) > PAGE_SIZE
    for selection, matching in [
        ({}, jobs),
        ({"state": "delayed"}, [job for job in jobs if job.state == "delayed"]),
        ({"state": "failed"}, [job for job in jobs if job.state == "failed"]),
        ({"queue": "q1"}, [job for job in jobs if job.queue == "q1"]),
        ({"search": "declined"}, found),
    ]:
        expected = [job.id for job in matching]
        assert expected
        assert client.all_rows(f"/jobs?{urlencode(selection)}") == expected
        assert listed_by_command(location, selection) == expected


def test_page_skips_other_messages_until_their_queue_has_jobs(broker, client, monkeypatch):
    calls = [{"job": "late", "args": []}] * 70
    older = [receipt.id for receipt in broker.queue("late").put_many(calls)]
    newer = broker.job(abs, name="job").using(delay="1h").enqueue(1).id
    assert client.all_rows("/jobs") == [newer]
    scan = Mock(wraps=browse.scan_seqs)
    monkeypatch.setattr(browse, "scan_seqs", scan)
    assert client.all_rows("/jobs") == [newer]
    assert min(call.args[2] for call in scan.call_args_list) == len(older)
    broker.backend.admin.job_register("late")
    assert client.all_rows("/jobs") == [newer, *reversed(older)]


@pytest.mark.parametrize("count", [1, 5])
def test_outdated_statistics_hide_no_job(broker, client, monkeypatch, count):
    monkeypatch.setattr("embedq.web.views.job_list._MAX_CANDIDATES", 2)
    monkeypatch.setattr("embedq.web.monitor.SAMPLE_INTERVAL_S", 1e6)
    job = broker.job(abs, name="job").using(delay="1h")
    client.http.headers["X-Embedq-Refresh"] = "1"
    assert client.all_rows("/jobs") == []
    ids = [job.enqueue(n).id for n in range(count)]
    assert client.all_rows("/jobs") == ids[::-1]
