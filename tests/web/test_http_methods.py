"""Requests that proxies send or rewrite: health checks, default ports and other methods."""

import socket
from urllib.parse import urlsplit

import pytest

import embedq.web
from tests.processes import TIMEOUT_S
from tests.web.api_harness import API, OPTIONS
from tests.web.harness import TOKEN, Client, serve


@pytest.mark.slow
def test_only_health_checks_may_omit_the_host_header(broker):
    def status_of(request):
        with socket.create_connection((address.hostname, address.port), TIMEOUT_S) as connection:
            connection.sendall(f"{request}\r\n\r\n".encode())
            with connection.makefile("rb") as response:
                return int(response.read().split()[1])

    expected = {
        "OPTIONS / HTTP/1.0": 200,
        "GET /healthz HTTP/1.0": 200,
        "HEAD /healthz HTTP/1.0": 200,
        "GET / HTTP/1.0": 400,
        "GET /metrics HTTP/1.0": 400,
        "POST /queue/pause HTTP/1.0": 400,
        "OPTIONS / HTTP/1.0\r\nHost: other.example": 400,
        "GET /healthz HTTP/1.0\r\nHost: other.example": 400,
    }
    with serve(embedq.web.app(broker, auth="none")) as url:
        address = urlsplit(url)
        assert {request: status_of(request) for request in expected} == expected


@pytest.mark.parametrize(
    ("scheme", "host", "origin", "allowed"),
    [
        ("https", "localhost:443", "https://localhost", True),
        ("http", "localhost:443", "https://localhost", True),
        ("http", "localhost:80", "http://localhost", True),
        ("https", "[::1]:443", "https://[::1]", True),
        ("http", "localhost:443", "http://localhost", False),
        ("http", "localhost:80", "https://localhost", False),
        ("https", "localhost:80", "http://localhost", False),
        ("https", "localhost:8443", "https://localhost", False),
        ("https", "localhost:443", "https://localhost:8443", False),
    ],
)
def test_origin_omits_only_the_default_port(dashboard, orders, scheme, host, origin, allowed):
    client = Client(dashboard, {"Host": host, "Origin": origin}, f"{scheme}://localhost")
    page = client.page("/queue", name=orders.stats().name, token=TOKEN)
    assert client.submit(page).status_code == (200 if allowed else 403)
    assert orders.paused is allowed


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("GET", "/queue/pause", "POST, OPTIONS"),
        ("GET", "/logout", "POST, OPTIONS"),
        ("POST", "/jobs", "GET, HEAD, OPTIONS"),
        ("PUT", "/jobs", "GET, HEAD, OPTIONS"),
        ("PUT", "/healthz", "GET, HEAD, OPTIONS"),
        ("DELETE", "/queue/purge", "GET, HEAD, POST, OPTIONS"),
    ],
)
def test_405_and_options_name_the_methods_of_the_path(client, method, path, allow):
    responses = [client.request(each, path) for each in (method, "OPTIONS")]
    assert [each.status_code for each in responses] == [405, 200]
    assert [each.headers["allow"] for each in responses] == [allow, allow]


def test_other_method_on_an_unknown_path_is_not_found(client):
    assert client.request("PUT", "/missing").status_code == 404


def test_405_of_the_api_names_the_method(broker):
    client = Client(embedq.web.app(broker, **OPTIONS), API)
    for method, path, allow in [("GET", "jobs", "POST"), ("DELETE", "jobs/1", "GET")]:
        response = client.request(method, f"/api/v1/{path}")
        assert (response.status_code, response.headers["allow"]) == (405, allow)
