"""What the store records about prefetched messages after their consumer was killed."""

import json
import signal
import sqlite3
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest

from embedq import Broker
from embedq.envelope.lifecycle import Outcome
from embedq.ipc import routes
from tests.app.postgres_cluster import execute, on_another_machine
from tests.ipc.tcp import free_port
from tests.polling import wait_until
from tests.reliability.harness import launcher

pytestmark = pytest.mark.reliability

SCRIPT = Path(__file__).parent / "harness" / "killed_consumer.py"
TOTAL, FATAL = 150, 50
DELIVERIES = "SELECT seq,started,ended,outcome FROM delivery ORDER BY seq"


def fill(broker):
    broker.queue("numbers", int, retain="1h").put_many(range(TOTAL))


def kill_consumer(folder, pool, **options):
    """Return the start and end of each call."""
    arguments = [SCRIPT, pool, json.dumps(options, default=str)]
    assert launcher.run(arguments, cwd=folder, timeout=100) == -signal.SIGKILL
    rows = [tuple(map(int, line.split())) for line in (folder / "log").read_text().splitlines()]
    assert [row[0] for row in rows] == list(range(FATAL + 1))
    assert rows[-1][-1] > 2, "nothing was prefetched"
    return [row[1:3] for row in rows]


def history(query):
    """Return the start, end and outcome of each delivery, once all have ended."""

    def read():
        rows = query(DELIVERIES)
        return all(row[2] for row in rows) and [tuple(row[1:]) for row in rows]

    return wait_until(read, interval=0.05)  # on PostgreSQL, each query opens a connection


def assert_times_match(calls, rows):
    """Each recorded time lies between the handler's own and that of the adjacent call."""
    for (call, row), (next_call, next_row) in pairwise(zip(calls, rows, strict=False)):
        assert call[1] <= row[1] <= next_row[0] <= next_call[0]


@pytest.mark.parametrize("pool", ["thread", "task", "process"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_history_has_the_times_of_the_handler_after_a_kill(tmp_path, pool, role):
    path = tmp_path / "q.db"
    with ExitStack() as stack:
        fill(stack.enter_context(Broker(path)))
        if role == "host":
            stack.close()
        calls = kill_consumer(tmp_path, pool, path=path)
        if role == "host":
            stack.enter_context(Broker(path)).stats()
        db = stack.enter_context(closing(sqlite3.connect(path)))
        rows = history(lambda statement: db.execute(statement).fetchall())
        wait_until(lambda: not list(tmp_path.glob("*.ipc/*.times")))
    assert [row[2] for row in rows] == [Outcome.ACKED] * FATAL + [Outcome.CRASHED]
    assert_times_match(calls, rows)


@pytest.mark.parametrize("route", ["tcp", "database"])
@pytest.mark.parametrize("pool", ["thread", "task", "process"])
def test_kill_on_another_machine_costs_only_the_adjacent_messages_an_attempt(
    tmp_path, postgres_url, monkeypatch, pool, route
):
    for prefix, each in routes.BY_PREFIX.items():  # the host does not wait for a lookup
        monkeypatch.setitem(routes.BY_PREFIX, prefix, each._replace(lookup_s=0.0))
    endpoint = f"tcp://127.0.0.1:{free_port()}" if route == "tcp" else "off"
    with Broker(postgres_url, role="host", endpoint=endpoint) as broker:
        fill(broker)
        calls = kill_consumer(tmp_path, pool, path=on_another_machine(postgres_url), role="client")
        rows = history(partial(execute, postgres_url))
    outcomes = [row[2] for row in rows]
    acked = outcomes.count(Outcome.ACKED)
    # The kill can precede the report that follows the start of the fatal message.
    assert outcomes == [Outcome.ACKED] * acked + [Outcome.CRASHED] * (len(rows) - acked)
    assert FATAL - 1 <= acked <= FATAL < len(rows) <= FATAL + 2
    assert_times_match(calls, rows[:acked])
