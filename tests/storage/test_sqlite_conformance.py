"""Run the conformance suite against the file store."""

from pathlib import Path

import pytest

from embedq.storage.sqlite import SqliteStore, open_store
from embedq.storage.store import Store
from tests.conformance.store_suite import StoreSuite
from tests.storage.faults import SMALL


class SqliteStores:
    def __init__(self, folder: Path) -> None:
        self._path = folder / "store.db"

    def make_store(self) -> SqliteStore:
        return open_store(self._path, durability="normal", limits=SMALL)

    def reopen(self, store: Store, *, clean: bool) -> SqliteStore:
        store.close(clean=clean)
        return self.make_store()


class TestSqliteStore(StoreSuite):
    @pytest.fixture
    def stores(self, tmp_path: Path) -> SqliteStores:
        return SqliteStores(tmp_path)
