"""The delivery history of a retained job whose attempts have started again."""

import json
import re
import sqlite3
from contextlib import closing

import pytest

import embedq.web
from embedq import Broker, RetryPolicy, continue_as, current_job, step
from embedq.envelope.lifecycle import Outcome
from embedq.storage.inspect import Severity, check
from embedq.storage.read import browse, scan
from embedq.storage.read.readonly import ReadOnlyStore
from embedq.storage.salvage import salvage
from tests.cli.conftest import Command
from tests.jobs.workflows.subscription import HISTORY, Subscription
from tests.processes import TIMEOUT_S
from tests.storage.scans import everything
from tests.web.harness import TOKEN, Client, crawl, text_of


@pytest.fixture
def job(path, clock):
    subscription = Subscription(path, clock)
    with subscription.broker:
        subscription.start()
        yield subscription


def scanned(path):
    """Return the rows that Spark reads."""
    columns = ("attempt", "outcome", "started_at", "due_at", "steps")

    def read(db):
        info = scan.scan_info(db, "history")
        request = scan.ScanRequest("history", tuple(info.groups), 0, info.extent.head, columns)
        return everything(db, request)

    return ReadOnlyStore(path).read(read)


def exported(path):
    rows = map(json.loads, Command(path).ok("export", "--history").splitlines())
    return [(row["attempt"], row["outcome"]) for row in rows]


def execute(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


def problems(path):
    return [each for each in check(path).findings if each.severity != Severity.NOTE]


def test_scan_has_the_attempt_steps_and_due_time_of_each_delivery(job, path):
    job.finish()
    rows = scanned(path)
    assert [(row["attempt"], Outcome(row["outcome"]).name.lower()) for row in rows] == HISTORY
    assert [[tuple(run[1:3]) for run in json.loads(row["steps"])] for row in rows] == [
        [("first", "failed")],
        [("first", "failed")],
        [("first", "succeeded"), ("second", "failed")],
        [("second", "succeeded"), ("third", "failed")],
        [("third", "succeeded")],
    ]
    lateness = [row["started_at"] - row["due_at"] for row in rows if row["attempt"] == 1]
    assert lateness == [0, 5000, 5000]


def test_scanned_rows_do_not_change_when_the_attempts_start_again(job, path):
    for name in ("second", "third"):
        before = scanned(path)
        job.resume(name)
        assert scanned(path)[: len(before)] == before != []


@pytest.mark.parametrize("page_rows", [1, 100])
def test_export_lists_the_deliveries_in_order(job, path, monkeypatch, page_rows):
    monkeypatch.setattr(browse, "PAGE_ROWS", page_rows)
    job.finish()
    assert exported(path) == HISTORY


def test_continued_job_keeps_its_history(path):
    broker = Broker(path, durability="normal")

    @broker.job(name="poll", retain="1d", retry=RetryPolicy(2, base=0))
    def poll(cursor: int):
        step(f"fetch {cursor}", lambda: 1 / (current_job().attempt - 1))
        if cursor < 1:
            continue_as(poll.call(cursor + 1))

    with broker:
        poll.enqueue(0).result(TIMEOUT_S)
    assert exported(path) == [(1, "failed"), (1, "failed"), (2, "acked")]
    steps = [[run[1] for run in json.loads(row["steps"])] for row in scanned(path)]
    assert steps == [["fetch 0"], ["fetch 1"], ["fetch 1"]]


@pytest.mark.slow
def test_dashboard_lists_every_retained_attempt(job):
    client, queue = Client(embedq.web.app(job.broker, token=TOKEN)), job.broker.queue("renew")

    def attempts():
        text = text_of(client.page("/message", id=job.handle.id))
        return [int(number) for number in re.findall(r"Attempt (-?\d+)", text)]

    queue.pause()
    job.handle.signal("second due")
    assert attempts() == [2, 1]
    (row,) = re.findall(r"<tr data-id.*?</tr>", client.page("/queue", name="renew"), re.DOTALL)
    assert "ready" in text_of(row).lower().split()
    job.finish()
    assert attempts() == [attempt for attempt, _ in reversed(HISTORY)]
    assert not [url for url, page in crawl(client).items() if re.search(r"\b\d{19}\b", page)]


def test_retention_deletes_the_history_only_with_its_message(job, path, clock):
    maintenance = job.broker.backend.maintenance
    maintenance.stop()
    job.resume("second")
    clock.advance(2 * 86_400)
    maintenance.run_once()
    job.resume("third")
    maintenance.run_once()
    assert exported(path) == HISTORY
    clock.advance(2 * 86_400)
    maintenance.run_once()
    for table in ("msg", "delivery", "step_run"):
        assert execute(path, f"SELECT * FROM {table}") == []


def test_check_verifies_the_earlier_attempts(job, path):
    job.finish()
    job.broker.stop()
    assert problems(path) == []
    execute(path, "UPDATE delivery SET outcome=NULL WHERE attempt<0")
    (finding,) = problems(path)
    assert finding.severity == Severity.DAMAGE


@pytest.mark.parametrize("damage", ["none", "header", "latest delivery"])
def test_salvaged_job_continues_with_its_history(job, path, clock, damage):
    job.broker.queue("renew").pause()
    job.handle.signal("second due")
    job.broker.stop()
    if damage == "header":
        with path.open("r+b") as file:
            file.write(bytes(4096))
    elif damage == "latest delivery":
        execute(path, "DELETE FROM delivery WHERE attempt=0")
    copy = Subscription(path.with_name("salvaged.db"), clock)
    assert salvage(path, copy.path, clock=clock).dropped == {}
    with copy.broker:
        copy.handle = copy.broker.get_job(job.handle.id)
        assert copy.handle.status().attempts == 1
        copy.finish()
    assert (exported(copy.path), problems(copy.path)) == (HISTORY, [])
