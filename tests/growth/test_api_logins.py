"""The logins of `embedq web` to PostgreSQL do not grow with the number of API requests."""

from concurrent.futures import ThreadPoolExecutor

from embedq.storage.postgres.connection import PostgresConnection
from tests.web.standalone_api import shop_host, standalone_api


def test_requests_share_one_login_for_three_seconds(postgres_url, clock, monkeypatch):
    logins, connect = [], PostgresConnection.__init__

    def count(self, url, *args, **options):
        if "application_name=web" in url:
            logins.append(url)
        connect(self, url, *args, **options)

    def enqueue_and_read(key):
        api.status(api.enqueue("shop.mail", key).json()["id"])

    url = f"{postgres_url}&application_name=web"
    with shop_host(postgres_url), standalone_api(url, clock) as (api, _):
        enqueue_and_read("first")
        monkeypatch.setattr(PostgresConnection, "__init__", count)
        for seconds, expected in (2, 0), (1, 1), (2, 1):
            clock.advance(seconds)
            with ThreadPoolExecutor(4) as threads:
                list(threads.map(enqueue_and_read, [None, None, "a", "b"]))
            assert len(logins) == expected
