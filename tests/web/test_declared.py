"""The dashboard serves what the application declares before the broker is first used."""

from dataclasses import replace
from itertools import product

import pytest

import embedq.web
from embedq import Broker
from embedq.web.monitor import Monitor
from tests.web.harness import TOKEN, Client, text_of

REQUESTS = [
    ("GET", "/", {"filter": "orders"}),
    ("GET", "/search", {"q": "orders"}),
    ("GET", "/queue", {"name": "orders"}),
    ("GET", "/queue", {"name": "reports"}),
    ("GET", "/queue/purge", {"queue": "orders"}),
    ("POST", "/queue/purge", {"queue": "orders", "upto": 1}),
    ("POST", "/queue/pause", {"queue": "orders"}),
    ("POST", "/queue/resume", {"queue": "orders"}),
    ("GET", "/dead", {"queue": "orders"}),
    *[
        (method, f"/dead/{page}", {"queue": "orders", "fingerprint": "f", "upto": 1})
        for method, page in product(("GET", "POST"), ("redrive", "purge"))
    ],
    ("GET", "/dead/group", {"queue": "orders", "fingerprint": "f"}),
    ("GET", "/jobs", {"queue": "reports", "name": "report"}),
    ("GET", "/jobs/stats", {"name": "report"}),
    *[
        ("GET", f"/jobs/{action}", {"queue": "reports", "name": "report", "all": 1})
        for action in ("run", "redrive", "cancel", "cleanup")
    ],
    ("GET", "/schedule/run", {"name": "report"}),
    *[
        ("POST", f"/schedule/{action}", {"name": "report"})
        for action in ("run", "pause", "resume")
    ],
]


@pytest.fixture
def application(location, storage):
    """Return a function that creates an unused broker and a client of its dashboard."""
    brokers = []
    if storage.is_postgres:  # the fixture's schema has tables, but no store key yet
        with Broker(location):
            pass

    def create(**options):
        broker = Broker(location, durability="normal", **options)
        brokers.append(broker)
        broker.queue("orders", max_length=7)
        broker.schedule("@daily")(broker.job(lambda: None, name="report", queue="reports"))
        return broker, Client(embedq.web.app(broker, token=TOKEN))

    yield create
    for broker in brokers:
        broker.stop()


@pytest.mark.parametrize(("method", "url", "params"), REQUESTS, ids=str)
def test_first_request_succeeds_without_opening_the_broker(application, method, url, params):
    broker, client = application()
    response = (client.get if method == "GET" else client.post)(url, **params)
    text = text_of(response.text)
    assert "does not exist" not in text
    # A page for a group of dead letters reports that the group is empty.
    assert response.status_code == 200 or (method == "GET" and "fingerprint" in params), text
    assert broker.holder.current is None


@pytest.mark.parametrize("role", ["auto", "client"])
def test_running_host_gets_only_the_missing_declarations(application, location, role):
    with Broker(location) as host:
        host.queue("reports", max_length=3)
        broker, client = application(role=role)
        broker.queue("reports", max_length=4)
        client.post("/queue/pause", queue="orders")
        assert host.queue("orders").stats().paused
        assert [host.queue(name).policy.max_length for name in ("orders", "reports")] == [7, 3]
        assert broker.holder.current is None


@pytest.mark.slow
def test_later_declaration_is_served_and_an_unknown_queue_is_not(application):
    broker, client = application()
    assert client.get("/queue", name="later").status_code == 404
    broker.queue("later")
    assert client.get("/queue", name="later").status_code == 200


@pytest.mark.slow
def test_paused_schedule_stays_paused_and_a_removed_one_stays_removed(application):
    broker, client = application()
    client.post("/schedule/pause", name="report")
    assert broker.jobs.get_schedule("report").paused
    broker.jobs.remove_schedule("report")
    assert client.post("/schedule/resume", name="report").status_code == 404
    assert broker.jobs.schedules() == []


@pytest.mark.slow
def test_action_declares_the_queue_even_if_the_host_was_slow_to_answer(application, monkeypatch):
    take = Monitor._take
    monkeypatch.setattr(Monitor, "_take", lambda self: replace(take(self), unresponsive=True))
    broker, client = application()
    assert client.get("/queue", name="orders").status_code == 404
    client.post("/queue/pause", queue="orders")
    assert broker.queue("orders").stats().paused
