"""The queries of a list of jobs grow neither with the job queues nor with each listed job."""

import threading
from functools import partial

import pytest
from click.testing import CliRunner

import embedq.web
from embedq import Broker
from embedq.broker.dispositions import Rejected
from embedq.broker.host import open_engine
from embedq.cli.program import program
from embedq.message import ErrorInfo
from embedq.storage.read import browse
from embedq.storage.read.job_scan import JobFilter
from tests.web.harness import TOKEN, Client

CALL = b'{"job":"work","args":[]}'


@pytest.fixture
def count_statements(postgres, monkeypatch):
    """Return a function that counts an action's statements. Each is at most one round trip."""
    from embedq.storage.postgres.connection import PostgresConnection

    execute, threads = PostgresConnection.execute, []

    def counted(*args):
        threads.append(threading.current_thread().name)
        return execute(*args)

    def count(action):
        action()  # opens connections and fills caches
        threads.clear()
        action()
        # The dashboard runs its views on AnyIO's threads. Other threads do background work.
        return sum(name == "MainThread" or "AnyIO" in name for name in threads)

    monkeypatch.setattr(PostgresConnection, "execute", counted)
    monkeypatch.setattr("embedq.storage.read.job_scan._SCAN_S", float("inf"))
    return count


def add_job_queue(engine, name):
    queue = engine.declare(name, {})
    engine.admin.job_register(name)
    return queue


def list_command(url, *options):
    result = CliRunner().invoke(program, ["--db", url, "jobs", "list", *options])
    assert "work" in result.stdout, result.output


def test_page_and_command_do_not_query_each_queue(postgres_url, count_statements):
    with Broker(postgres_url) as broker:
        client, backend = Client(embedq.web.app(broker, token=TOKEN)), broker.backend
        actions = (lambda: client.page("/jobs"), lambda: list_command(postgres_url))
        for n in range(3):
            add_job_queue(backend, f"q{n}")
            broker.queue(f"q{n}").put(CALL)
        few = list(map(count_statements, actions))
        for n in range(3, 60):
            add_job_queue(backend, f"q{n}")
        for action, before in zip(actions, few, strict=True):
            assert 0 < count_statements(action) <= 1.3 * before


@pytest.mark.parametrize("state", ["failed", "queued"])
def test_list_does_not_query_each_job(postgres_url, count_statements, state):
    with open_engine(postgres_url, maintenance=False) as engine:
        queue = add_job_queue(engine, "q")
        engine.put_many(queue, [CALL] * 200)
        if state == "failed":
            rejected = Rejected(error=ErrorInfo("ValueError", "declined"))
            engine.settle([(each, rejected) for each in engine.claim(engine.group(queue), 200)])
        scan = partial(engine.admin.job_scan, JobFilter(), None, 200)
        assert [job.state for job in scan().records] == [state] * 200
        assert 0 < count_statements(scan) <= 30
    one = count_statements(lambda: list_command(postgres_url, "--limit", "1"))
    assert count_statements(lambda: list_command(postgres_url, "--limit", "200")) <= one + 10


def test_scan_accepts_more_queues_than_a_statement_can_have_parameters(location):
    with open_engine(location, maintenance=False) as engine:
        seq = engine.put(engine.queue("q"), CALL)
        found = engine.reader.read(browse.scan_seqs, range(70_000), 0, seq, 9, unsettled=False)
        assert found == ([seq], seq)
