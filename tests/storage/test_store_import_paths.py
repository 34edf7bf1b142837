"""The base class of the stores can be imported by both of its released paths."""

from embedq.storage import sql_store, store
from embedq.storage.sql_store import SqlStore


def test_sql_store_is_an_alias_of_store():
    assert sql_store is store
    assert SqlStore is store.Store
