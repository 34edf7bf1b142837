"""The guarantees of jobs hold through SIGKILL of hosts, clients and worker processes."""

import json
import os
import random
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from embedq.ipc.client.engine import RemoteEngine
from embedq.jobs.status import job_status
from embedq.message import draft
from tests import processes
from tests.jobs.deploy import LOCATION
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.reliability]

# The application is not imported, because its schedule would run in other tests' sandboxes.
APP = Path(__file__).with_name("kill_app.py")
RATE, PER_KEY, TICK_MS = 5, 2, 100
ROUNDS = 30 if os.environ.get("EMBEDQ_TEST_LONG") else 3
#: Each check is a request, which competes with the jobs for the host.
poll = partial(wait_until, interval=0.05)


class Cluster:
    """Two application processes that are restarted when they die."""

    def __init__(self, folder, arguments):
        self.folder = folder
        self.command = [sys.executable, APP, *arguments]
        self.nodes = [self.spawn(), self.spawn()]
        self.stopped = threading.Event()
        self.supervisor = threading.Thread(target=self.supervise)
        self.supervisor.start()

    def spawn(self):
        return subprocess.Popen(self.command, cwd=self.folder, start_new_session=True)

    def supervise(self):
        while not self.stopped.wait(0.05):
            self.nodes = [node if node.poll() is None else self.spawn() for node in self.nodes]

    def kill(self, host_pid, *, host):
        processes.kill(max(self.nodes, key=lambda node: (node.pid == host_pid) == host))

    def close(self):
        self.stopped.set()
        self.supervisor.join()
        for node in self.nodes:
            processes.kill(node)
            node.wait()


def run(folder, location, rounds, *arguments):
    """Run the workload. Return the final status of each job by name, and the journal."""
    seqs = defaultdict(list)
    client = RemoteEngine(location, host_timeout=processes.TIMEOUT_S)

    def enqueue(name, calls, **options):
        drafts = [draft(json.dumps({"job": name, "kwargs": each}).encode()) for each in calls]
        drafts = [replace(each, **options) for each in drafts]
        seqs[name] += [each.seq for each in client.put_drafts(client.declare(name, {}), drafts)]

    def debounce(revision, delay_ms):
        key = {"unique_key": "doc", "unique_until_start": True, "max_delay_ms": 1 << 40}
        enqueue(
            "reindex", [{"revision": revision}], available_at_ms=client.now_ms() + delay_ms, **key
        )

    def ticks():
        found = []
        while page := client.admin.job_list(
            None, "tick", None, found[-1].seq if found else 0, 999
        ):
            found += page
        return found

    with closing(Cluster(folder, arguments)) as cluster, closing(client):
        client.open(processes.TIMEOUT_S)
        poll(ticks)
        for number in range(rounds):
            enqueue("square", [{"n": n, "crash": (number, n) == (0, 50)} for n in range(100)])
            enqueue("keyed", [{}] * 12)
            enqueue("rated", [{}] * (RATE + 3))
            enqueue("pipeline", [{"crash": (number, n) == (0, 0)} for n in range(10)])
            enqueue("declined", [{}] * 20, headers={"embedq-context-tenant": "acme"})
            debounce(number, 3_600_000)
            time.sleep(random.uniform(0, 0.2))
            cluster.kill(client.host_pid, host=number % 3 != 1)
        debounce(rounds, 0)
        poll(lambda: client.admin.job_get(seqs["reindex"][-1]).state == "succeeded")
        for name in ("square", "keyed", "pipeline", "declined", "handler"):
            poll(lambda name=name: client.admin.queue_stats(name).length == 0)
        # Calls that a kill interrupted are retried one at a time, so they cannot exceed a limit.
        enqueue("keyed", [{"overlap": "--faults" in arguments}] * 12)
        poll(lambda: client.admin.queue_stats("keyed").length == 0)
        count = len(ticks())
        poll(lambda: len(ticks()) > count)
        seqs["handler"] = [x.seq for x in client.admin.job_list(None, "handler", None, None, 999)]
        logs = {client.ids.encode(seq): client.admin.job_logs(seq) for seq in seqs["square"]}
        records = {name: [*map(client.admin.job_get, each)] for name, each in seqs.items()}
        records["tick"] = ticks()
    journal = defaultdict(list, logs=logs)
    for line in (folder / "journal").read_text().splitlines():
        with suppress(ValueError):  # a kill can truncate a line
            event, *values = json.loads(line)
            journal[event].append(values)
    jobs = {
        name: [r and job_status(r, client.ids) for r in each] for name, each in records.items()
    }
    return jobs, journal


def violations(jobs, journal):
    """Yield the name of each guarantee that was broken, with the evidence."""
    last_attempt = {id_: attempt for id_, attempt in sorted(journal["square"])}  # noqa: C416
    for job in jobs["square"]:
        # No attempt may start after the one whose result was stored.
        if job is None or job.result != [job.kwargs["n"] ** 2, last_attempt[job.id]]:
            yield "results", job
        if job is None or job.attempts not in [each.attempt for each in journal["logs"][job.id]]:
            yield "logs", job

    handled = sorted(job.result for job in jobs["handler"])
    if handled != sorted([job.id, "acme"] for job in jobs["declined"]):
        yield "failure handlers", handled
    if {(job.id, job.result) for job in jobs["reindex"]} != {
        (jobs["reindex"][0].id, len(jobs["reindex"]) - 1)
    }:
        yield "debounce", jobs["reindex"]

    ticks = sorted(int(job.headers["embedq-tick"]) for job in jobs["tick"])
    if ticks != list(range(ticks[0], ticks[-1] + 1, TICK_MS)):
        yield "ticks", ticks
    yield from step_violations(jobs, journal)
    yield from limit_violations(jobs, journal)


def step_violations(jobs, journal):
    stored = {}
    for id_, attempt, name, value in sorted(journal["step returned"]):
        if stored.setdefault((id_, name), (attempt, value))[1] != value:
            yield "step changed", (id_, name)
    for id_, attempt, name in journal["step started"]:
        if attempt > stored[id_, name][0]:
            yield "step repeated", (id_, name)
    for job in jobs["pipeline"]:
        if (job.state, [each.name for each in job.steps]) != ("succeeded", ["a", "b", "c"]):
            yield "step lost", job


def limit_violations(jobs, journal):
    spans = [job.result for job in jobs["keyed"]]
    for moment, _ in spans:
        if sum(start <= moment < end for start, end in spans) > PER_KEY:
            yield "concurrency", moment
    if len(journal["rated"]) > RATE:
        yield "rate", journal["rated"]


def test_guarantees_hold_under_kills(tmp_path, job_location):
    jobs, journal = run(tmp_path, job_location, ROUNDS)
    assert list(violations(jobs, journal)) == []
    assert jobs["pipeline"][0].attempts > 1


def test_planted_faults_are_detected(tmp_path, path, monkeypatch):
    monkeypatch.setenv(LOCATION, str(path))
    assert {name for name, _ in violations(*run(tmp_path, path, 1, "--faults"))} == {
        "results",
        "ticks",
        "step changed",
        "step repeated",
        "step lost",
        "concurrency",
        "rate",
        "logs",
        "failure handlers",
        "debounce",
    }
