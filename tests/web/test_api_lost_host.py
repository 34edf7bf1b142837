"""A request to `embedq web` does not wait for the timeout of a host that has ended.

The periodic sampling, which also disconnects from such a host, does not run in these tests. In a
server, it can be waiting for the same host.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from embedq.access import observer
from embedq.errors import StoreBusy
from tests.app.postgres_cluster import client_location
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.routes import socket_only
from tests.web.api_harness import assert_problem
from tests.web.standalone_api import shop_host, standalone_api

pytestmark = pytest.mark.slow


@pytest.fixture
def web(route, host_path, clock):
    """A host and its API, whose timeouts are longer than any wait of a test."""
    location = str(client_location(host_path, route))
    endpoint = "off" if route == "database" else None
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(1))
        host = stack.enter_context(shop_host(host_path, endpoint))
        api, source = stack.enter_context(standalone_api(location, clock))
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("embedq.access.observer.TIMEOUT_S", 2 * TIMEOUT_S)
        patch.setattr("embedq.web.api._HOST_TIMEOUT_S", 2 * TIMEOUT_S)
        yield SimpleNamespace(
            host=host,
            api=api,
            source=source,
            start_request=lambda: threads.submit(api.enqueue, "shop.mail"),
            start_host=lambda: stack.enter_context(shop_host(host_path, endpoint)),
        )


def lose_host_during_request(web, monkeypatch):
    """Give a request the connection to a host that has ended, and return the future response."""
    client = web.source.api_backend()
    web.host.stop()
    wait_until(lambda: client.host_pid is None)
    with monkeypatch.context() as patch:
        patch.setattr(web.source, "api_backend", lambda: client)
        response = web.start_request()
        wait_until(lambda: len(client._connection._requests))
    return response


def advance_until(clock, condition):
    def advance_and_check():
        clock.advance(1)
        return condition()

    wait_until(advance_and_check)


def test_waiting_request_is_refused_if_no_process_takes_over(web, clock, monkeypatch):
    response = lose_host_during_request(web, monkeypatch)
    advance_until(clock, response.done)
    assert_problem(response.result(), 503)
    second = web.start_host()
    assert web.api.enqueue("shop.mail").status_code == 201
    assert len(second.jobs.list()) == 1


def test_waiting_request_succeeds_after_a_prompt_takeover(web, clock, monkeypatch):
    response = lose_host_during_request(web, monkeypatch)
    spy = Mock(wraps=clock)
    with monkeypatch.context() as patch:
        patch.setattr(observer, "SystemClock", spy)
        wait_until(lambda: spy.monotonic.call_count > 2, description="a vacancy is noticed")
    second = web.start_host()
    assert response.result(TIMEOUT_S).status_code == 201
    assert len(second.jobs.list()) == 1


def test_request_is_refused_if_the_host_ends_before_the_connection_opens(web, clock, monkeypatch):
    find_host = observer.find_host

    def find_and_stop_host(path):
        found = find_host(path)
        web.host.stop()
        return found

    monkeypatch.setattr(observer, "find_host", find_and_stop_host)
    response = web.start_request()
    advance_until(clock, response.done)
    assert_problem(response.result(), 503)


@socket_only
def test_failed_lookup_does_not_count_as_a_missing_host(web, clock, monkeypatch):
    response = lose_host_during_request(web, monkeypatch)
    failures = []

    def fail(path):
        failures.append(path)
        raise StoreBusy("the database is restarting")

    monkeypatch.setattr(observer, "find_host", fail)
    advance_until(clock, lambda: len(failures) > 1)
    web.start_host()
    assert response.result(TIMEOUT_S).status_code == 201


@socket_only
def test_closed_client_is_replaced_if_the_next_host_has_the_same_address(web, clock, monkeypatch):
    first = observer.find_host(web.source.path)
    response = lose_host_during_request(web, monkeypatch)
    advance_until(clock, response.done)
    web.start_host()
    monkeypatch.setattr(observer, "find_host", lambda _: first)  # as in a recreated database
    assert web.api.enqueue("shop.mail").status_code == 201
