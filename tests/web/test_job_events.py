"""Server-sent events for a job, in the API and for the job page."""

import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Mount

import embedq
import embedq.web
from embedq import Broker
from embedq.web import event_stream
from tests.jobs.watching import enqueue, host_and_client, recording_waits
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill, line_of
from tests.web.api_harness import API, API_TOKEN, OPTIONS, Api, assert_problem
from tests.web.event_streams import parse
from tests.web.harness import TOKEN, Client, serve
from tests.web.nginx import run_nginx

NGINX = """
listen 127.0.0.1:LISTEN;
gzip on;
gzip_types *;
location / { proxy_pass UPSTREAM; proxy_set_header Host $http_host; }
"""


@contextmanager
def open_stream(url, handle):
    url = f"{url}/api/v1/jobs/{handle.id}/events"
    with httpx.stream("GET", url, headers=API, timeout=TIMEOUT_S) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        yield response.iter_lines()


@pytest.mark.slow
@pytest.mark.broker(redact=lambda text: text.replace("hunter2", "***"))
def test_changes_pass_compressing_middleware_redacted_and_as_text(broker):
    proceed = threading.Semaphore(0)
    child = broker.job(lambda: embedq.wait_for("go"), name="child")

    @broker.job(name="shop.report")
    def report():
        def work():
            assert proceed.acquire(timeout=TIMEOUT_S)
            embedq.current_job().progress(1, 2, "hunter2\n\nevent: problem\rdata: 1")
            assert proceed.acquire(timeout=TIMEOUT_S)

        embedq.step("work", work)
        return embedq.gather("all", [child.call()])

    handle = report.enqueue()
    wait_until(lambda: handle.status().state == "running")
    routes = [Mount("/queues", embedq.web.app(broker, **OPTIONS))]
    app = Starlette(routes=routes, middleware=[Middleware(GZipMiddleware, minimum_size=0)])
    with serve(app) as url, open_stream(f"{url}/queues", handle) as lines:
        events = parse(lines)
        assert next(events)["data"]["state"] == "running"
        proceed.release()
        progress = next(events)["data"]["progress"]
        assert progress == {"done": 1, "total": 2, "message": "***\n\nevent: problem\rdata: 1"}
        proceed.release()
        assert next(events)["data"]["children"] == {"total": 1, "succeeded": 0, "failed": 0}
        broker.get_job(broker.jobs.list(name="child")[0].id).signal("go", 7)
        *earlier, last = events
    assert (last["id"], last["data"]["result"]) == ("end", [7])
    assert not any("id" in each for each in earlier)


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
def test_access_rules_and_the_finished_job(broker, interface):
    api = getattr(Api, interface)(broker)
    hidden, handle = enqueue(broker, "admin.wipe"), enqueue(broker, "shop.add")
    path = f"/jobs/{handle.id}/events"
    assert_problem(api.request("GET", f"/jobs/{hidden.id}/events"), 404, "id")
    assert_problem(api.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"}), 401)
    assert_problem(api.request("GET", f"{path}?wait=1"), 400, "wait")
    assert_problem(api.request("POST", path), 405)
    handle.cancel()
    [event] = parse(api.request("GET", path).text.splitlines())
    assert event == {"id": "end", "data": api.status(handle.id)}
    assert api.request("GET", path, headers={"Last-Event-ID": "end"}).status_code == 204


def test_wsgi_server_sends_one_event_and_the_time_until_the_next_request(broker):
    response = Api.wsgi(broker).request("GET", f"/jobs/{enqueue(broker, 'shop.add').id}/events")
    assert response.text.startswith("retry: 1000\n")
    assert [each["data"]["state"] for each in parse(response.text.splitlines())] == ["queued"]


def test_events_of_the_job_page_need_access_to_the_dashboard(broker):
    app, handle = embedq.web.app(broker, **OPTIONS), enqueue(broker)
    handle.cancel()
    for headers in ({}, API):
        assert Client(app, headers).get("/job/events", id=handle.id).status_code == 401
    assert Client(app).page("/job/events", id=handle.id).count("data: ") == 1
    assert "data: " not in Client(app).page("/job/events", id="unknown")


@pytest.mark.slow
def test_streams_hold_no_threads_stay_alive_and_end_with_their_clients(broker, monkeypatch):
    monkeypatch.setattr(event_stream, "_KEEP_ALIVE_S", 0.05)
    engine = broker.backend
    handles = [enqueue(broker, "shop.add") for _ in range(45)]  # Starlette has 40 threads
    with serve(embedq.web.app(broker, **OPTIONS)) as url:
        with httpx.Client(headers=API, timeout=TIMEOUT_S) as http, ExitStack() as stack:
            urls = [f"{url}/api/v1/jobs/{each.id}/events" for each in handles]
            responses = [stack.enter_context(http.stream("GET", each)) for each in urls]
            wait_until(lambda: len(engine.job_watchers.seqs()) == len(handles))
            assert http.get(urls[0].removesuffix("/events")).status_code == 200
            assert ":" in responses[0].iter_lines()
        wait_until(lambda: not engine.job_watchers.seqs() and not engine.job_waiters.seqs())


@pytest.mark.slow
def test_stream_survives_a_failover_and_reports_a_purge(location):
    with host_and_client(location, "auto") as (host, client), recording_waits() as has_waited:
        handle = enqueue(client, "shop.add", delay="1h")
        with serve(embedq.web.app(client, **OPTIONS)) as url, open_stream(url, handle) as lines:
            events = parse(lines)
            assert next(events)["data"]["state"] == "delayed"
            wait_until(has_waited)
            host.stop()
            handle.run_now()
            assert next(events)["data"]["state"] == "queued"
            client.queue("work").purge()
            [last] = events
    assert (last["event"], last["data"]["status"]) == ("problem", 404)


@pytest.mark.slow
@pytest.mark.system
def test_events_pass_nginx_and_end_normally_when_the_server_stops(path):
    options = ["--db", str(path), "--port", "0", "--api-token", API_TOKEN, "--api-jobs", "shop.*"]
    command = [sys.executable, "-m", "embedq", "web", "--token", TOKEN, *options]
    with Broker(path) as host, ExitStack() as stack:
        handle = enqueue(host, "shop.add", delay="1h")
        web = stack.enter_context(
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        )
        stack.callback(kill, web)
        upstream = next(x for x in line_of(web).split() if x.startswith("http")).rstrip("/")
        port = stack.enter_context(run_nginx(path.parent, NGINX.replace("UPSTREAM", upstream)))
        events = parse(stack.enter_context(open_stream(f"http://127.0.0.1:{port}", handle)))
        assert next(events)["data"]["state"] == "delayed"
        handle.run_now()
        assert next(events)["data"]["state"] == "queued"
        web.send_signal(signal.SIGTERM)
        assert list(events) == []
        assert "timeout graceful shutdown" not in web.communicate(timeout=TIMEOUT_S)[1]
