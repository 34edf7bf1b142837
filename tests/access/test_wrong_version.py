"""Each interface shows the message and the hint of a `WrongVersion` from the handshake."""

import json
from contextlib import closing
from functools import partial

import pytest
from click.testing import CliRunner
from prometheus_client import CollectorRegistry

import embedq.web
from embedq import Broker, WrongVersion
from embedq.cli.database import open_backend
from embedq.cli.exits import Exit
from embedq.cli.options import GlobalOptions
from embedq.cli.program import program
from embedq.ipc.client.connection import Connection
from embedq.metrics import Collector
from embedq.web.application import Dashboard
from embedq.web.security import AccessPolicy
from embedq.web.source import FileSource
from tests.web.api_harness import API, OPTIONS, Api, assert_problem
from tests.web.harness import TOKEN, Client

MESSAGE, HINT = "the host runs another release", "stop the host"


def refuse(*_args, **_options):
    raise WrongVersion(MESSAGE, hint=HINT)


def assert_shown(text):
    assert MESSAGE in text.lower()
    assert HINT in text.lower()


@pytest.fixture
def database(location, monkeypatch):
    """A database with one leased message, whose host refuses every new connection."""
    with Broker(location, durability="normal") as host:
        host.queue("q").put("x")
        host.queue("q").get()
        host.wait_until_served()
        monkeypatch.setattr(Connection, "start", refuse)
        yield str(location)


@pytest.fixture
def standalone(database):
    """The dashboard as `embedq web` serves it."""
    source = FileSource(database, partial(open_backend, GlobalOptions(db=database)))
    with closing(source):
        yield Dashboard(source, AccessPolicy(**OPTIONS))


def command(database, *arguments):
    return CliRunner().invoke(program, ["--db", database, *arguments])


@pytest.mark.parametrize("arguments", ["put q y", "pause q", "workers", "jobs stats"])
def test_command_that_needs_the_host_fails(database, arguments):
    result = command(database, *arguments.split())
    assert result.exit_code == Exit.STORE
    assert_shown(result.stderr)


def test_command_that_reads_the_store_warns(database):
    result = command(database, "stats")
    assert result.exit_code == Exit.OK
    assert_shown(result.stderr)


def test_doctor_has_one_finding(database):
    findings = json.loads(command(database, "doctor", "--json").stdout)["findings"]
    [finding] = [each for each in findings if MESSAGE in str(each)]
    assert finding["severity"] == "warning"
    assert_shown(str(finding))


def test_pages_and_api_respond_with_503(standalone):
    page = Client(standalone).get("/")
    assert page.status_code == 503
    assert_shown(page.text)
    response = Api(Client(standalone, API).request).enqueue("shop.add")
    assert_problem(response, 503)
    assert response.headers["Retry-After"] == "1"
    assert_shown(response.json()["detail"])


def test_metrics_page_has_the_stored_figures(standalone):
    lines = Client(standalone).page("/metrics").splitlines()
    assert "embedq_up 0.0" in lines
    assert 'embedq_overdue_seconds{queue="q"}' in {line.split()[0] for line in lines}


def test_collector_has_the_stored_figures_and_logs_once(database, caplog):
    registry = CollectorRegistry()
    registry.register(Collector(Broker(database)))
    assert registry.get_sample_value("embedq_up") == 0
    assert registry.get_sample_value("embedq_overdue_seconds", {"queue": "q"}) is not None
    [warning] = [each for each in caplog.messages if MESSAGE in each]
    assert_shown(warning)


def test_health_check_of_the_command_fails(standalone):
    response = Client(standalone).get("/healthz")
    assert response.status_code == 503
    assert_shown(response.text)


@pytest.mark.parametrize(
    ("role", "status", "text"), [("auto", 200, "ok"), ("client", 503, "unhealthy")]
)
def test_unused_broker_is_healthy_if_it_can_become_the_host(database, role, status, text):
    dashboard = embedq.web.app(Broker(database, role=role), token=TOKEN)
    response = Client(dashboard, {}).get("/healthz")
    assert (response.status_code, response.text) == (status, f"{text}\n")


def test_started_broker_is_healthy(path, monkeypatch):
    with Broker(path, durability="normal") as broker:
        monkeypatch.setattr(type(broker.holder), "running_host", refuse)
        response = Client(embedq.web.app(broker, token=TOKEN)).get("/healthz")
    assert response.status_code == 200
    assert_shown(response.text)
