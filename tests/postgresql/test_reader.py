"""A stopped broker reads a PostgreSQL store without becoming its host."""

from contextlib import closing

import pytest

from embedq import Broker
from embedq.access.status_reader import open_reader
from embedq.broker.host import open_engine
from embedq.envelope.lifecycle import Outcome
from embedq.errors import InvalidOption
from embedq.ipc.runtime_dir import find_host
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def test_stopped_broker_reads_results_and_counts(postgres_url):
    broker = Broker(postgres_url)
    add = broker.job(lambda a, b: a + b, name="add")
    with broker:
        handle = add.enqueue(1, 2)
        handle.result(TIMEOUT_S)
        broker.queue("q").put(b"body")
    assert handle.result(0) == 3
    assert [job.id for job in broker.jobs.list()] == [handle.id]
    assert broker.stats().queue("q").length == 1
    assert find_host(postgres_url) is None


def test_attempt_is_interrupted_once_there_is_no_host(postgres_url):
    with open_engine(postgres_url, maintenance=False) as engine:
        queue = engine.declare("q", {})
        seq = engine.put(queue, b"body")
        engine.wait_claim(engine.group(queue), 1, TIMEOUT_S)
        reader = open_reader(postgres_url)
        assert [row.ended for row in reader.deliveries([seq])] == [None]
        engine.close(release=False)
    assert [row.outcome for row in reader.deliveries([seq])] == [Outcome.CRASHED]


def test_missing_schema_is_not_created(postgres_url):
    for _ in range(2):
        with pytest.raises(InvalidOption, match="does not exist or is empty"):
            open_reader(postgres_url)


def test_reader_closes_its_connections(postgres, paused_gc):
    import psycopg

    url = postgres.create_database()
    open_engine(url).close()
    assert open_reader(url).queues() == []
    query = "SELECT count(*) FROM pg_stat_activity WHERE datname=current_database()"
    with psycopg.connect(url, autocommit=True) as connection:
        wait_until(lambda: connection.execute(query).fetchone() == (1,))


def test_backup_names_pg_dump(tmp_path):
    with pytest.raises(InvalidOption, match="pg_dump --schema=queue"):
        Broker("postgresql://db/shop?schema=queue").backup(tmp_path / "copy.db")


def test_schema_that_has_never_had_a_host_counts_as_empty(postgres_url):
    from embedq.storage.postgres import schema
    from embedq.storage.postgres.connection import PostgresConnection

    with closing(PostgresConnection(postgres_url)) as db:
        schema.ensure(db)
    with pytest.raises(InvalidOption, match="empty"):
        open_reader(postgres_url)
