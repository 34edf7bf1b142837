"""Lists of the jobs of many queues."""

import json
import random
import sys
from contextlib import suppress
from unittest.mock import Mock

import pytest

from embedq import Broker, JobFailed, Reject, Retry, RetryPolicy, current_job, gather, wait_for
from embedq.storage.read import browse
from tests import processes
from tests.polling import wait_until

#: Prints each page of the dashboard and of the command, for several filters.
LIST_PAGES = """
import html, json, re, sys
import embedq.web, httpx
from click.testing import CliRunner
from embedq.cli.program import program
from embedq.web.views import job_list

job_list._SEARCH_S = 1e6
broker = embedq.Broker(sys.argv[1], role="client")
transport = httpx.WSGITransport(embedq.web.wsgi_app(broker, auth="none"))
client = httpx.Client(transport=transport, base_url="http://localhost")
for selection in ("", "state=delayed", "state=failed", "queue=q1", "search=declined"):
    url = f"/jobs?{selection}"
    while url:
        page = client.get(url).raise_for_status().text
        following = re.search('rel="next" href="(.*?)"', page)
        url = following and html.unescape(following[1])
        print(json.dumps({"ids": re.findall('<tr data-id="(.*?)"', page), "next": url}))
    command = ["--db", sys.argv[1], "jobs", "list", "--json", "--limit=60"]
    if selection:
        command.append(f"--{selection}")
    before = []
    while before is not None:
        page = json.loads(CliRunner().invoke(program, command + before).stdout)
        before = page["before"] and ["--before", page["before"]]
        print(json.dumps(page))
"""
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


@pytest.mark.slow
def test_results_order_and_paging_are_those_of_0_8_0(location, tmp_path, release_envs):
    def pages(env):
        command = [sys.executable, "-c", LIST_PAGES, str(location)]
        done = processes.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return list(map(json.loads, done.stdout.splitlines()))

    fill(location, random.Random(1))
    expected = pages(release_envs["0.8.0"])
    assert expected[0]["ids"]
    assert expected[0]["next"]
    assert pages(None) == expected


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
