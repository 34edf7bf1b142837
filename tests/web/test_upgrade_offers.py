"""Requests that offer an upgrade to HTTP/2, as those of Java's HttpClient do."""

import http.client
import json
from contextlib import closing
from types import SimpleNamespace

import pytest

import embedq.web
from embedq import Broker
from tests.app.web_server import run_server
from tests.platforms import needs
from tests.processes import TIMEOUT_S
from tests.web.api_harness import API, API_TOKEN, OPTIONS, Api, assert_problem, declare_shop
from tests.web.harness import BEARER, TOKEN, Client

OFFER = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
LENGTH, CHUNKED = {"Content-Length": "4"}, {"Transfer-Encoding": "chunked"}


@pytest.fixture
def job(broker):
    return declare_shop(broker).approve.using(delay="1d").enqueue()


@pytest.mark.parametrize("framing", [LENGTH, CHUNKED], ids=["length", "chunked"])
@pytest.mark.parametrize("interface", [Api.asgi, Api.wsgi])
def test_api_refuses_a_request_whose_body_was_dropped(broker, job, interface, framing):
    api = interface(broker)
    for path in (f"/jobs/{job.id}/signals/approval", f"/jobs/{job.id}/cancel", "/jobs"):
        response = api.request("POST", path, headers=OFFER | framing)
        assert_problem(response, 400, "body")
        assert "--http h11" in response.text
    assert job.status().state == "delayed"
    assert api.signal(job.id, "approval", True).is_success


def test_dashboard_refuses_a_request_whose_body_was_dropped(broker):
    client = Client(embedq.web.app(broker, **OPTIONS))
    response = client.request("POST", "/queue/pause", headers=OFFER | LENGTH)
    assert (response.status_code, "--http h11" in response.text) == (400, True)


@pytest.mark.parametrize(
    ("headers", "body"),
    [
        pytest.param(OFFER | {"Content-Length": "0"}, b"", id="no body"),
        pytest.param(OFFER | LENGTH, b"{}", id="decompressed"),
        pytest.param(CHUNKED, b"", id="empty chunked"),
        pytest.param(CHUNKED | {"Connection": "upgrade"}, b"", id="only Connection"),
        pytest.param(CHUNKED | {"Upgrade": "h2c"}, b"", id="only Upgrade"),
    ],
)
def test_complete_request_is_served(broker, job, headers, body):
    Api.asgi(broker).request("POST", f"/jobs/{job.id}/cancel", headers=headers, content=body)
    assert job.status().state == "cancelled"


@pytest.fixture
def command(tmp_path):
    """A running `embedq web`, with one connection to it."""
    arguments = ["embedq", "web", "--port=PORT", "--api-jobs=shop.*", f"--token={TOKEN}"]
    broker = Broker(tmp_path / "shop.db")
    declare_shop(broker)

    def send(method, target, headers, body=None):
        connection.request(method, target, body, headers)
        response = connection.getresponse()
        assert not response.will_close
        return SimpleNamespace(
            status=response.status, headers=response.headers, body=response.read()
        )

    with broker:
        broker.wait_until_served()
        with (
            run_server(tmp_path, arguments, EMBEDQ_WEB_API_TOKEN=API_TOKEN) as (_, port),
            closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection,
        ):
            yield SimpleNamespace(send=send, port=port, broker=broker, log=tmp_path / "log.txt")


@pytest.mark.slow
@needs("fork")
def test_command_ignores_the_offer_without_a_warning(command):
    def post(path, body):
        response = command.send("POST", f"/api/v1/jobs{path}", API | OFFER, body)
        assert response.status in {200, 201}, response.body
        return json.loads(response.body)

    for body, value in [(b"true", True), (iter([b"4", b"2"]), 42), (iter([]), None), (None, None)]:
        job_id = post("", b'{"job": "shop.approve"}')["id"]
        post(f"/{job_id}/signals/approval", body)
        assert command.broker.get_job(job_id).result(timeout=TIMEOUT_S) == value
    assert "WARNING" not in command.log.read_text()


@pytest.mark.slow
@needs("fork")
def test_command_serves_conditional_head_large_and_absolute_requests(command):
    icon = "/static/icon.svg"
    etag = command.send("GET", icon, {}).headers["ETag"]
    assert command.send("GET", icon, {"If-None-Match": etag}).status == 304
    assert command.send("HEAD", "/", BEARER).status == 200
    assert command.send("GET", icon, {"Cookie": "a=" + "b" * 600_000}).status == 200
    for target in (f"{icon}?{'a' * 60_000}", f"http://localhost{icon}?a=b"):
        assert command.send("GET", target, {}).status == 200


@pytest.mark.slow
@needs("fork")
def test_command_refuses_a_repeated_host_header(command):
    with closing(http.client.HTTPConnection("127.0.0.1", command.port, TIMEOUT_S)) as connection:
        connection.request("GET", "/healthz", headers={"Host": "localhost", "host": "localhost"})
        assert connection.getresponse().status == 400
    assert command.send("GET", "/healthz", {}).status == 200
