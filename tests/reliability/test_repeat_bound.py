"""With PostgreSQL, the loss of a machine affects at most `prefetch` * `concurrency` messages."""

import json
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from embedq import Broker
from embedq.envelope.lifecycle import Outcome
from embedq.ipc import routes
from tests import processes
from tests.app.postgres_cluster import execute, on_another_machine
from tests.ipc.tcp import free_port
from tests.polling import wait_until

pytestmark = [pytest.mark.reliability, pytest.mark.slow]

SCRIPT = Path(__file__).parent / "harness" / "lost_machine.py"
CONCURRENCY = 2
CASES = [
    ("host", "thread", "job"),
    ("tcp", "process", "consumer"),
    ("database", "task", "job"),
    ("host", "process", "job"),
    ("host", "task", "consumer"),
    ("tcp", "thread", "job"),
    ("tcp", "task", "consumer"),
    ("database", "thread", "consumer"),
    ("database", "process", "job"),
]


def lose_machine(folder, url, monkeypatch, route, pool, kind, **options):
    """Return how many messages run again or lose an attempt if the consumer's disk is lost."""
    for prefix, each in routes.BY_PREFIX.items():  # the host does not wait for a lookup
        monkeypatch.setitem(routes.BY_PREFIX, prefix, each._replace(lookup_s=0.0))
    broker = {"path": on_another_machine(url), "role": "host" if route == "host" else "client"}
    argument = json.dumps([kind, pool, broker, {"concurrency": CONCURRENCY, **options}])
    with ExitStack() as stack:
        if route != "host":
            endpoint = f"tcp://127.0.0.1:{free_port()}" if route == "tcp" else "off"
            stack.enter_context(Broker(url, role="host", endpoint=endpoint)).stats()
        done = processes.run([sys.executable, SCRIPT, argument], cwd=folder)
        assert done.returncode == -signal.SIGKILL
        if route != "host":
            wait_until(lambda: not execute(url, "SELECT 1 FROM delivery WHERE ended IS NULL"))
    # The next host counts the open deliveries of a lost host as crashed.
    condition = f"ended IS NULL OR outcome={Outcome.CRASHED:d}"
    return execute(url, f"SELECT count(*) FROM delivery WHERE {condition}")[0][0]


@pytest.mark.parametrize(("route", "pool", "kind"), CASES)
def test_only_running_handlers_are_affected_by_default(
    tmp_path, postgres_url, monkeypatch, route, pool, kind
):
    assert 1 <= lose_machine(tmp_path, postgres_url, monkeypatch, route, pool, kind) <= CONCURRENCY


@pytest.mark.parametrize(("route", "pool", "kind"), CASES)
def test_explicit_prefetch_is_the_bound(tmp_path, postgres_url, monkeypatch, route, pool, kind):
    affected = lose_machine(tmp_path, postgres_url, monkeypatch, route, pool, kind, prefetch=8)
    assert 1 <= affected <= 8 * CONCURRENCY
    assert affected > CONCURRENCY or route != "host", "nothing was prefetched"
