"""A commit that a table lock refuses is known to have failed, whatever else is locked."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from embedq import LIMITS, StoreBusy
from embedq.storage.ops import Op
from embedq.storage.postgres.store import open_postgres_store
from embedq.support.database_url import parse_url


class Read(Op):
    def __init__(self, table):
        self.table = table

    def execute(self, tx):
        tx.execute(f"SELECT count(*) FROM {self.table}").fetchone()


@contextmanager
def locked(url, table):
    import psycopg

    parsed = parse_url(url)
    with psycopg.connect(parsed.address) as connection:
        connection.execute(f"LOCK TABLE {parsed.schema}.{table}")
        yield


@pytest.mark.parametrize("table", ["queue", "consumer_group", "job_wait", "msg"])
def test_store_counts_the_refusals_and_continues_after_the_lock(postgres_url, table):
    store = open_postgres_store(postgres_url, limits=replace(LIMITS, busy_timeout_s=0.05))
    try:
        with locked(postgres_url, table):
            for count in (1, 2):
                with pytest.raises(StoreBusy):
                    store.commit([Read(table)])
                assert (store.refused, store.stopped) == (count, None)
        store.commit([Read(table)])
    finally:
        store.close(clean=True)
