"""`doctor`, the metrics, the dashboard and the job commands account for outbox rows."""

import json
import sys

import pytest
from prometheus_client import CollectorRegistry

import embedq.web
from embedq.metrics import Collector
from tests.outbox.relays import report
from tests.outbox.transactions import commit
from tests.polling import wait_until
from tests.processes import run
from tests.web.harness import TOKEN, Client

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("database", ["sqlite"], indirect=True)]


@pytest.fixture
def troubled(brokers, database, clock):
    """A running broker whose outbox has an unreadable row and two rows for a full queue."""
    broker = brokers(clock=clock)
    commit(database, broker.queue("<b>small", max_length=1), b"damaged", b"1", b"2", b"3")
    database.execute("UPDATE embedq_outbox SET message='garbage' WHERE id=1")
    clock.advance(30)
    broker.start()
    broker.wait_until_served()
    wait_until(lambda: report(broker) and report(broker).queues[0].full)
    return broker


def command(path, *arguments):
    done = run(
        [sys.executable, "-m", "embedq", *arguments, "--db", path, "--json"],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_doctor(troubled, path):
    troubled.stop()
    found = command(path, "doctor")
    assert found["facts"]["outboxes"].startswith("default: 2 pending rows")
    text = json.dumps(found["findings"])
    for expected in ("2 pending rows", "which is full", "1 unreadable row", "no relay"):
        assert expected in text


def test_metrics(troubled, clock):
    registry = CollectorRegistry()
    registry.register(Collector(troubled))

    def sample(name, **labels):
        return registry.get_sample_value(f"embedq_outbox_{name}", {"outbox": "default", **labels})

    assert sample("pending_rows", queue="<b>small") == 2
    assert sample("unreadable_rows", queue="<b>small") == 1
    assert sample("oldest_row_age_seconds", queue="<b>small") == 30
    assert sample("relay_up") == 1
    troubled.transactions.outboxes._relays.stop()
    clock.advance(600)
    assert sample("oldest_row_age_seconds", queue="<b>small") == 630
    assert sample("relay_up") == 0


def test_dashboard(troubled):
    page = Client(embedq.web.app(troubled, token=TOKEN)).get("/").text
    for expected in ("Outbox", "2 pending rows", "which is full", "1 unreadable row"):
        assert expected in page
    assert "<b>small" not in page
