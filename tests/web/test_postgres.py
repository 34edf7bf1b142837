"""The dashboard and the metrics on a PostgreSQL URL, whose password must not appear in them."""

import gc
import logging
from contextlib import closing, contextmanager
from functools import partial
from urllib.parse import urlsplit

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import embedq.web
from embedq import Broker
from embedq.access.status_reader import open_reader
from embedq.cli.database import open_backend
from embedq.cli.options import GlobalOptions
from embedq.metrics import Collector
from embedq.storage.read import browse
from embedq.web.application import ACTIONS, PAGES, Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.polling import wait_until
from tests.postgres_passwords import ENCODED, SECRET, protected_url
from tests.postgres_tools import application, execute, outage
from tests.web.harness import TOKEN, Client, links, text_of


@pytest.fixture(autouse=True)
def check_log(caplog):
    caplog.set_level(logging.DEBUG, "embedq")
    yield
    assert SECRET not in "".join(map(logging.Formatter().format, caplog.get_records("call")))


class CheckedClient(Client):
    """Checks that no response has the password, and records the visited routes."""

    def __init__(self, app):
        super().__init__(app)
        self.visited = set()

    def request(self, method, url, **options):
        response = super().request(method, url, **options)
        assert SECRET not in response.text, url
        self.visited.add((method, urlsplit(url).path))
        return response


@contextmanager
def standalone(url):
    with closing(FileSource(url, partial(open_backend, GlobalOptions(db=url)))) as source:
        yield CheckedClient(Dashboard(source, AccessPolicy(token=TOKEN)))


@contextmanager
def embedded(url, *, opened=False):
    broker = Broker(url)
    try:
        if opened:
            broker.start()
        yield CheckedClient(embedq.web.app(broker, token=TOKEN))
    finally:
        broker.stop()


def scrape(*brokers):
    registry = CollectorRegistry()
    for broker in brokers:
        registry.register(Collector(broker))
    text = generate_latest(registry).decode()
    assert SECRET not in text
    return text


def visit_pages(client, ids):
    assert "/postgres?schema=store" in client.page("/")
    for tab in ("running", "retrying", "delayed"):
        client.page("/queue", name="jobs", tab=tab)
    for tab in ("backlog", "all"):
        assert "first" in client.page("/queue", name="orders", tab=tab)
    assert "first" in client.page("/message", id=ids.waiting)
    client.page("/dead")
    group = client.follow(client.page("/dead", queue="orders"), "/dead/group")
    assert "card declined" in client.follow(group, "/dead/letter")
    assert ids.done in client.page("/jobs")
    assert client.all_rows("/jobs?search=recipient") == [ids.failed]
    assert client.all_rows("/jobs?state=errors&period=1h") == [ids.failed]
    assert "mail" in client.page("/jobs/stats")
    client.page("/jobs/stats", name="mail")
    assert "render" in client.page("/job", id=ids.done)
    assert "unknown recipient" in client.page("/search", q=ids.failed)
    assert "nightly" in client.page("/schedules")
    assert "totals" in client.page("/streams")
    assert "acme" in client.page("/quotas")
    client.page("/workers")
    return links(group, "/dead/letter")


def perform_actions(client, ids, letters):
    def confirm(url, /, changes=None, **params):
        response = client.submit(client.page(url, **params), **changes or {})
        assert response.status_code == 200, text_of(response.text)

    for path, fields in (
        ("/queue/pause", {"queue": "orders"}),
        ("/queue/resume", {"queue": "orders"}),
        ("/schedule/pause", {"name": "nightly"}),
        ("/schedule/resume", {"name": "nightly"}),
        *((f"/stream/{action}", {"name": "totals"}) for action in ("pause", "resume", "restart")),
    ):
        assert client.post(path, **fields).status_code == 200
    confirm("/message/cancel", queue="orders", id=ids.waiting)
    for action, letter in zip(("redrive", "purge", "edit"), letters, strict=True):
        confirm(letter.replace("letter", action), {"body": "corrected"})
    confirm("/queue/purge", queue="orders")
    confirm("/job/signal", {"name": "approved", "value": "true"}, id=ids.delayed[0])
    confirm("/job/cancel", id=ids.delayed[0])
    confirm("/jobs/redrive", id=ids.failed)
    confirm("/jobs/run", id=ids.delayed[1])
    confirm("/job/cleanup", id=ids.delayed[1])
    confirm("/jobs/cleanup", all=1, name="unknown")
    confirm("/jobs/cancel", all=1, name="unknown")
    assert client.post("/job/run", id=ids.delayed[1]).status_code == 200
    confirm("/schedule/run", name="nightly")
    confirm("/quota/set", {"rate": "5/s"}, name="vendor")
    confirm("/quota/hold", {"duration": "1h"}, name="vendor", key="acme")
    confirm("/quota/reset", name="vendor")


@pytest.mark.parametrize(
    ("host", "dashboard"),
    [("local", partial(embedded, opened=True)), ("remote", standalone), ("none", standalone)],
)
def test_every_route(postgres, monkeypatch, host, dashboard):
    url = protected_url(postgres, in_query=host == "remote")
    with application(url, host, monkeypatch) as ids, dashboard(url) as client:
        letters = visit_pages(client, ids)
        assert client.get("/healthz").status_code == (503 if host == "none" else 200)
        for metrics in (client.page("/metrics"), scrape(Broker(url))):
            assert f"embedq_up {int(host != 'none')}.0" in metrics
            assert 'embedq_dead_letters{queue="orders"} 3.0' in metrics
            assert 'embedq_quota_rate_limit{quota="vendor"} 1000.0' in metrics
            assert "embedq_disk" not in metrics
        assert open_reader(url).read(browse.epoch) == 1, "an observer has become the host"
        perform_actions(client, ids, letters)
    routes = {("GET", path) for path in PAGES} | {("POST", path) for path in ACTIONS}
    routes |= {("GET", path) for path, (confirm, _) in ACTIONS.items() if confirm}
    assert routes - client.visited == set()


def test_an_outage_is_reported_until_the_server_is_back(postgres):
    url = protected_url(postgres)
    with Broker(url) as broker, standalone(url) as separate:
        broker.queue("orders").put("first")
        clients = [separate, CheckedClient(embedq.web.app(broker, token=TOKEN))]
        assert all("orders" in client.page("/") for client in clients)
        with outage(postgres):
            for client in clients:
                for path in ("/", "/jobs", "/healthz"):
                    response = client.get(path)
                    assert response.status_code == 503
                    assert "connect to postgresql://shop@/" in response.text
                assert 'data-refresh="2000"' in client.get("/").text
                assert client.post("/queue/pause", queue="orders").status_code == 503
                assert "embedq_up 0.0" in client.page("/metrics")
            assert "embedq_up 0.0" in scrape(broker)
            assert "embedq_up 0.0" in scrape(Broker(url))
        for client in clients:
            wait_until(lambda client=client: client.get("/healthz").status_code == 200)
            assert "first" in client.page("/queue", name="orders")
        assert "embedq_up 1.0" in scrape(broker)


def test_a_wrong_password_is_reported(postgres):
    url = protected_url(postgres).replace(ENCODED, SECRET)
    with embedded(url) as client:
        for path in ("/", "/healthz"):
            response = client.get(path)
            assert (response.status_code, "authentication failed" in response.text) == (503, True)
        assert "embedq_up 0.0" in client.page("/metrics")


def test_collectors_label_their_stores_and_create_no_schema(postgres):
    urls = [protected_url(postgres), protected_url(postgres), postgres.url("template1")]
    text = scrape(*map(Broker, urls))
    assert 'embedq_up{broker="template1"} 0.0' in text
    for schema in (url.rpartition("=")[2] for url in urls[:2]):
        assert f'schema={schema}"}} 0.0' in text
        assert execute(postgres.url("postgres"), f"SELECT to_regnamespace('{schema}')") == [
            (None,)
        ]


def test_an_unopened_broker_is_healthy_and_its_requests_share_a_connection(postgres, paused_gc):
    url = f"{protected_url(postgres)}&application_name=pages"
    query = "SELECT 1 FROM pg_stat_activity WHERE application_name='pages'"
    with embedded(url) as client:  # its first request creates the schema
        assert client.get("/healthz").status_code == 200
        assert "does not exist" in client.post("/queue/pause", queue="orders").text
        for _ in range(3):
            client.page("/jobs")
        wait_until(lambda: len(execute(postgres.url("postgres"), query)) == 1)
    del client
    wait_until(lambda: (gc.collect(), execute(postgres.url("postgres"), query))[1] == [])
