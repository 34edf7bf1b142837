"""Run the conformance suite against the PostgreSQL store."""

import pytest

from embedq.storage.postgres.store import open_postgres_store
from tests.conformance.store_suite import StoreSuite


class PostgresStores:
    def __init__(self, url):
        self._url = url

    def make_store(self):
        return open_postgres_store(self._url, durability="normal")

    def reopen(self, store, *, clean):
        store.close(clean=clean)
        return self.make_store()


class TestPostgresStore(StoreSuite):
    @pytest.fixture
    def stores(self, postgres_storage):
        with postgres_storage.database() as url:
            yield PostgresStores(url)
