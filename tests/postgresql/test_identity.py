"""A process never applies the ids of one PostgreSQL store to another, or to a mistyped URL."""

from pathlib import Path

import pytest

from embedq import Broker
from embedq.errors import InvalidOption, StoreFailed
from tests.platforms import needs

URL = "postgresql://shop:secret@db/shop"


@pytest.mark.parametrize(
    "path",
    [
        Path(URL),
        f" {URL}",
        f'"{URL}"',
        f"jdbc:{URL}",
        "host=db user=shop password=secret",
        "dbname=shop host=db",
    ],
    ids=["path", "space", "quotes", "jdbc", "password", "dbname"],
)
def test_mistyped_url_does_not_become_a_file(path):
    with pytest.raises(InvalidOption, match="not a postgresql:// URL") as caught:
        Broker(path)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    "path",
    [
        "postgres.db",
        "postgres/q.db",
        pytest.param("postgres_jobs:/q.db", marks=needs("colons in file names")),
        "day=1/q.db",
        "year=2026 month=1/q.db",
        "host=web1 user=ada.db",
        "./host=db dbname=shop",
    ],
)
def test_similar_file_name_is_accepted(path):
    assert Broker(path).holder.path == path


def test_client_stops_if_its_store_is_replaced(postgres):
    import psycopg

    url = postgres.create_database()
    host, client = Broker(url), Broker(url, role="client")
    with host:
        invoices = client.queue("invoices")
        invoices.put(b"first")
    with psycopg.connect(url) as connection:
        connection.execute("DROP SCHEMA embedq CASCADE")
    with Broker(url) as replacement:
        emails = replacement.queue("emails")
        emails.put(b"email")
        with pytest.raises(StoreFailed, match="recreated or replaced"):
            invoices.put(b"second")
        assert emails.stats().length == 1
    client.stop()
