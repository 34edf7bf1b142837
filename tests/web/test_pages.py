"""The queue, message, job, schedule and worker pages."""

import random
import re
import threading
from unittest import mock

import pytest

import embedq
import embedq.web
from embedq import Broker, RetryPolicy
from embedq.access.messages import MessageScanner
from embedq.broker.monitoring.processes import REPORT_TTL_S, ProcessInfo
from embedq.storage.read import browse, queries
from embedq.storage.read.jobs import JobProgress
from tests.polling import wait_until
from tests.web.harness import TOKEN, Client, dead_letter, fail_next, text_of


@pytest.mark.parametrize("url", ["/", "/dead", "/jobs", "/schedules", "/workers"])
def test_empty_states(client, url):
    assert 'class="empty"' in client.page(url)


def test_overview_lists_problems_first_and_filters(broker, client):
    names = [broker.queue(f"q{number:02}").name for number in range(30)]
    broker.queue("unconsumed").put(1)
    broker.queue("stopped").pause()
    assert client.all_rows("/") == ["unconsumed", "stopped", *names]
    assert client.all_rows("/search?q=Q1") == names[10:20]


@pytest.mark.slow
def test_message_tabs_and_paging(broker, client):
    queue = broker.queue("orders", retain="1h")
    ids = [receipt.id for receipt in queue.put_many(range(90))]
    running = queue.get_many(30)
    queue.settle(queue.get_many(30))
    queue.settle(queue.get_many(27), "nack", delay="1h")
    delayed = [receipt.id for receipt in queue.put_many(range(26), delay="1h")]
    expected = {
        "running": [delivery.id for delivery in running],
        "retrying": ids[60:87],
        "delayed": delayed,
        "backlog": ids[:30] + ids[60:] + delayed,
        "all": ids + delayed,
    }
    assert {tab: client.all_rows(f"/queue?name=orders&tab={tab}") for tab in expected} == expected


def test_scanner_agrees_with_peek_while_queues_change(broker, orders, monkeypatch):
    monkeypatch.setattr(queries, "SPAN", 100)
    other, rng, reader = broker.queue("other"), random.Random(1), broker.backend.reader
    scanner = MessageScanner(reader.queue("orders").id, unsettled=False)
    for _ in range(60):
        orders.put_many([b""] * rng.randrange(4))
        last = other.put_many([b""] * rng.choice([1, 70, 150]))[-1].seq
        orders.cancel(*(each.id for each in orders.peek(100) if rng.random() < 0.1))
        if rng.random() < 0.1:
            other.purge()
        after, limit = rng.randrange(last), rng.randint(1, 20)
        assert scanner.scan(reader, after, limit) == [m.seq for m in orders.peek(limit, after)]


def test_messages_of_other_queues_are_scanned_only_once(broker, client, orders, monkeypatch):
    for _ in range(3):
        orders.put(1)
        broker.queue("large").put_many([b""] * 1000)
    first = client.all_rows("/queue?name=orders")
    scanned, original = [], browse.scan_seqs

    def scan(db, queue, after, *args, **options):
        seqs, end = original(db, queue, after, *args, **options)
        scanned.append(end - after)
        return seqs, end

    monkeypatch.setattr(browse, "scan_seqs", scan)
    assert client.all_rows("/queue?name=orders") == first
    assert sum(scanned) == len(first) == 3


def test_search_finds_messages_and_dead_letters(broker, client):
    queue = broker.queue("orders", retry=RetryPolicy(base="30d", cap="30d"))
    dead = dead_letter(queue, "first")
    retried = queue.put({"sku": 7}).id
    fail_next(queue, KeyError("missing"))
    assert client.get("/search", q=dead).url.path == "/dead/letter"
    text = text_of(client.page("/search", q=f" {retried.upper()} "))
    for expected in ['"sku": 7', "Retrying", "in charge_card", "KeyError: 'missing'"]:
        assert expected in text
    queue.purge()
    assert client.get("/search", q=retried).status_code == 404


@pytest.mark.parametrize(
    ("body", "expected"),
    [("x" * 1_000_000, "Truncated"), (b"\x89PNG" * 100_000, "89 50 4e 47"), ("\u202e", r"\u202e")],
    ids=["large", "binary", "bidirectional"],
)
def test_bodies_are_truncated_and_made_printable(client, orders, body, expected):
    page = client.page("/message", id=orders.put(body).id)
    assert expected in page
    assert len(page) < 80_000
    assert len(client.page("/queue", name="orders")) < 20_000


def test_queue_actions(broker, client):
    queue = broker.queue("no-break\xa0space")
    running, waiting, _ = queue.put_many([1, 2, 3])
    queue.get()
    for paused in (True, False):
        client.submit(client.page("/queue", name=queue.name))
        assert queue.paused is paused
    assert "Not cancelled" in client.post("/message/cancel", queue=queue.name, id=running.id).text
    page = client.submit(client.follow(client.page("/message", id=waiting.id), "/message/cancel"))
    assert "2 messages purged" in client.submit(client.follow(page.text, "/queue/purge")).text
    assert queue.peek() == []


@pytest.mark.parametrize(
    ("url", "status"),
    [
        ("/queue", 400),
        ("/queue?name=typo", 404),
        ("/queue?name=orders&tab=x", 400),
        (f"/queue?name=orders&after={'9' * 30}", 400),
        (f"/queue?name=orders&after={'9' * 15}", 200),
        ("/?offset=-1", 400),
        ("/?done=purged&count=x", 400),
        ("/?self=1&path=2", 200),
        ("/message?id=%00%ff", 404),
        (f"/job?id={'0' * 32}", 404),
        ("/jobs?state=x", 400),
        ("/dead/letter?queue=orders&number=1", 404),
        ("/dead/group?queue=orders&fingerprint=x", 200),
        ("/dead/purge?queue=orders", 400),
        ("/queue/pause?queue=orders", 405),
        ("/static/%2e%2e/security.py", 404),
    ],
)
def test_invalid_urls(broker, client, orders, url, status):
    orders.put(1)
    assert client.get(url).status_code == status
    assert [queue.name for queue in broker.queues] == ["orders"]


@pytest.mark.parametrize(
    ("url", "is_link"), [("http://driver:4040/jobs/", True), ("javascript:alert(1)", False)]
)
def test_job_links_to_the_spark_ui(broker, client, url, is_link):
    handle = broker.job(lambda: None, name="load").using(queue="unconsumed").enqueue()
    running = broker.queue("unconsumed").get(60)
    report = JobProgress(3, 4, "Spark tasks", url)
    broker.backend.admin.job_save_progress(
        "unconsumed", running.seq, running.lease.counter, report
    )
    page = client.page("/search", q=handle.id)
    assert "Spark tasks" in text_of(page)
    assert (f'<a href="{url}"' in page) == is_link


def test_job_shows_progress_steps_and_result(broker, client):
    reported, finish = threading.Event(), threading.Event()

    @broker.job
    def export(month: str) -> dict[str, int]:
        embedq.step("extract rows", lambda: 1)
        embedq.current_job().progress(3, 4, "uploading")
        reported.set()
        finish.wait(60)
        return {"rows": 42}

    handle = export.enqueue("2026-12")
    try:
        assert reported.wait(60)
        running = text_of(client.page("/search", q=handle.id))
        assert client.all_rows("/jobs?state=running") == [handle.id]
        assert "Not cancelled" in client.post("/job/cancel", id=handle.id).text
    finally:
        finish.set()
    for expected in ["Running", "2026-12", "extract rows", "3 of 4", "uploading"]:
        assert expected in running
    handle.result(60)
    assert '"rows": 42' in text_of(client.page("/job", id=handle.id))


def test_jobs_can_be_paged_and_cancelled(broker, client):
    @broker.job
    def send() -> None: ...

    handles = [send.using(delay="1h").enqueue() for _ in range(30)]
    client.submit(client.follow(client.page("/job", id=handles[3].id), "/job/cancel"))
    assert handles[3].status().state == "cancelled"
    assert client.all_rows("/jobs") == [handle.id for handle in reversed(handles)]


def test_schedule_actions(broker, client):
    @broker.schedule(every="300d")
    @broker.job
    def report() -> None: ...

    broker.jobs.schedules()
    for paused in (True, False):
        client.submit(client.page("/schedules"))
        assert broker.jobs.schedules()[0].paused is paused
    confirmation = client.follow(client.page("/schedules"), "/schedule/run")
    assert client.submit(confirmation).url == client.submit(confirmation).url
    assert len(broker.jobs.list()) == 1


@pytest.mark.slow
def test_workers_page_lists_the_host_and_its_clients(path):
    host, other = Broker(path), Broker(path, role="client")
    host.queue("orders").consumer(name="in-host")(lambda body: None)
    other.queue("mail").consumer(name="in-client")(lambda body: None)
    listener = other.listen("sspq://127.0.0.1:0?queue=mail")
    with host:
        host.wait_until_served()
        with other:
            client = Client(embedq.web.app(other, token=TOKEN))
            wait_until(lambda: "in-client" in client.page("/workers"))
            assert "in-host" in client.page("/workers")
            assert listener.url in client.page("/workers")
        wait_until(lambda: len(host.backend.admin.processes()) == 1)


def test_process_that_stops_reporting_is_removed(engine, clock):
    info = ProcessInfo(pid=1, hostname="a", program="app.py", version="1", started_ms=0, session=7)
    session = mock.Mock(id=7, pid=1, is_connected=True, is_unresponsive=False)
    engine.process_registry.client_sessions = lambda: [session]
    engine.admin.report_process("key", info)
    clock.advance(REPORT_TTL_S - 1)
    assert engine.admin.processes() == [info]
    clock.advance(2)
    assert engine.admin.processes() == []


def test_queue_page_shows_rate_limits(client, orders):
    orders.consumer(rate="17/s")(lambda body: None)
    assert re.search(r"Limit \D*17", text_of(client.page("/queue", name="orders")))


def test_metrics_of_an_in_memory_broker(client, orders):
    response = client.get("/metrics")
    assert response.headers["content-type"].startswith("text/plain")
    assert 'queue="orders"' in response.text
