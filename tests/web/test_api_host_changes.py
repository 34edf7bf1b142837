"""The API follows changes of its host and its database, although it reuses lookups of the host."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq import EmbedqError
from tests.polling import wait_until
from tests.postgres import Server, find_programs
from tests.postgres_tools import execute
from tests.web.api_harness import Api, assert_problem
from tests.web.standalone_api import shop_host, standalone_api


def assert_enqueues(api, host):
    response = api.enqueue("shop.mail")
    assert response.status_code == 201, response.text
    assert host.jobs.status(response.json()["id"]).name == "shop.mail"


def test_call_without_a_host_is_refused_and_not_stored_later(postgres_url, clock):
    with shop_host(postgres_url) as first, standalone_api(postgres_url, clock) as (api, source):
        assert_enqueues(api, first)
        client = source.backend()
        first.stop()
        wait_until(lambda: client.host_pid is None)
        assert source.api_backend() is None
        assert_problem(api.enqueue("shop.mail"), 503)
        with shop_host(postgres_url) as second:
            assert_enqueues(api, second)
            assert len(second.jobs.list()) == 2


def test_failed_client_is_replaced_after_the_schema_is_recreated(postgres, clock):
    url = postgres.new_schema()
    with shop_host(url) as first, standalone_api(url, clock) as (api, source):
        client = source.backend()
        first.stop()
        execute(postgres.url("postgres"), f"DROP SCHEMA {url.rpartition('=')[2]} CASCADE")
        with shop_host(url) as second:  # with the same process id, epoch and socket
            wait_until(lambda: client.failure)
            assert_enqueues(api, second)


def test_calls_follow_an_address_that_moves_to_another_server(postgres, postgres_url, clock):
    with Server(find_programs()) as other:
        address = other.folder / "current"
        address.symlink_to(postgres.folder)
        with (
            shop_host(postgres_url) as old,
            shop_host(postgres_url.replace(str(postgres.folder), str(other.folder))) as new,
            standalone_api(postgres_url.replace(str(postgres.folder), str(address)), clock) as web,
        ):
            api, _ = web
            assert_enqueues(api, old)
            address.unlink()
            address.symlink_to(other.folder)
            clock.advance(3)
            assert_enqueues(api, new)


def test_failed_lookup_ends_the_reuse_of_the_previous_one(postgres, postgres_url, clock):
    admin, role = postgres.url("postgres"), f"web_{postgres_url.rpartition('=')[2]}"
    execute(admin, f"CREATE ROLE {role} LOGIN IN ROLE test")
    url = postgres_url.replace("test@", f"{role}@")
    with shop_host(postgres_url) as host, standalone_api(url, clock) as (api, source):
        assert_enqueues(api, host)
        execute(admin, f"ALTER ROLE {role} NOLOGIN")
        with pytest.raises(EmbedqError):
            source.backend()
        assert_problem(api.enqueue("shop.mail"), 503)
        execute(admin, f"ALTER ROLE {role} LOGIN")
        assert_enqueues(api, host)


def test_two_connections_are_enough(postgres, postgres_url, clock, monkeypatch):
    program = shutil.which("pgbouncer") or pytest.skip("pgbouncer is not installed")
    monkeypatch.setattr("embedq.storage.postgres.driver._session_proxies", set())
    with (
        postgres.pgbouncer(program, pool_mode="session", default_pool_size=2) as convert,
        shop_host(postgres_url, endpoint="tcp://127.0.0.1:0") as host,
        standalone_api(convert(postgres_url), clock) as (api, source),
        ThreadPoolExecutor(4) as threads,
    ):
        for _ in range(2):
            assert source.store().job_queues() == ["shop.mail"]  # keeps a connection, like a page
            list(threads.map(assert_enqueues, [api] * 4, [host] * 4))
            clock.advance(3)


def test_mounted_api_keeps_no_connection_after_a_stop(postgres, postgres_url):
    query = "SELECT 1 FROM pg_stat_activity WHERE application_name='mounted'"
    with shop_host(f"{postgres_url}&application_name=mounted") as host:
        api = Api.wsgi(host)
        assert_enqueues(api, host)
        assert execute(postgres.url("postgres"), query)
    wait_until(lambda: not execute(postgres.url("postgres"), query))


def test_lookup_keeps_a_connection_that_has_followed_the_new_host(postgres_url, clock):
    with shop_host(postgres_url) as first, standalone_api(postgres_url, clock) as (_, source):
        client = source.api_backend()
        first.stop()
        with shop_host(postgres_url) as second:
            wait_until(lambda: client.host_pid and client.epoch == second.stats().epoch)
            in_use = source.api_backend()  # an API request, which reuses the last lookup
            source.backend()  # a page, whose lookup finds the new host
            assert in_use.admin.queues() == ["shop.mail"]
