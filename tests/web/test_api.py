"""The JSON API for jobs, under ASGI and WSGI."""

import asyncio
import io
import itertools
import json
import re
import sqlite3
import threading
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import date
from functools import partial
from importlib.resources import files
from urllib.parse import quote

import httpx
import pytest
from fastapi import FastAPI

import embedq
import embedq.web
from embedq import RetryPolicy
from embedq.access.records import STATES
from embedq.cli.commands.enqueue import enqueue as enqueue_command
from embedq.cli.options import GlobalOptions
from embedq.cli.put_options import CSV_OPTIONS
from embedq.errors import InvalidOption
from embedq.node.named_calls import find_job_queue
from embedq.web.api import ROUTES
from embedq.web.api_input import Cancellation, NewCall, NewCalls, NewJob
from embedq.web.application import ACTIONS, PAGES
from embedq.web.root_path import with_root_path
from tests.polling import wait_until
from tests.web.api_harness import API, API_TOKEN, OPTIONS, Api, assert_problem, declare_shop
from tests.web.harness import BEARER, TOKEN, Client

ONCE = RetryPolicy(max_attempts=1)


@pytest.fixture
def shop(broker):
    return declare_shop(broker)


@pytest.fixture
def api(broker, shop):
    return Api.asgi(broker)


@pytest.fixture(params=["asgi", "wsgi"])
def any_api(request, broker, shop):
    return getattr(Api, request.param)(broker)


def stored_jobs(broker):
    return len(broker.jobs.list())


# Access


@pytest.mark.parametrize("options", [{"token": TOKEN}, {"auth": "none"}])
def test_api_is_off_without_its_token(broker, shop, options):
    client = Client(embedq.web.app(broker, api_jobs=["*"], **options))
    assert client.get("/api/v1/openapi.json").status_code == 404
    assert client.request("POST", "/api/v1/jobs", json={"job": "shop.add"}).is_client_error
    assert stored_jobs(broker) == 0


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"api_jobs": []}, "api_jobs"),
        ({"api_jobs": None}, "api_jobs"),
        ({"api_jobs": [print]}, "api_jobs"),
        ({"api_jobs": ["shop.*,mail.*"]}, "api_jobs"),
        ({"api_token": "old,new"}, "api_token"),
        ({"api_token": ""}, "api_token"),
        ({"api_token": []}, "api_token"),
        ({"api_token": b"bytes"}, "api_token"),
        ({"api_token": [API_TOKEN, None]}, "api_token"),
        ({"api_token": [API_TOKEN, TOKEN]}, "api_token"),
    ],
)
def test_invalid_options_are_rejected(broker, options, argument):
    with pytest.raises(InvalidOption) as raised:
        embedq.web.app(broker, **OPTIONS | options)
    assert raised.value.details["argument"] == argument


def test_one_pattern_is_not_split_into_characters(broker, shop):
    assert_problem(Api.asgi(broker, api_jobs="shop.*").enqueue("admin.wipe"), 404, "job")


@pytest.mark.parametrize("options", [{}, {"token": None, "auth": "none"}, {"auth": bool}])
def test_no_credential_of_the_dashboard_opens_a_route(broker, shop, options):
    job_id = shop.approve.enqueue().id
    client = Client(embedq.web.app(broker, **OPTIONS | options), headers={})
    assert client.get("/", token=TOKEN).status_code == 200  # sets the session cookie
    paths = ["", f"/{job_id}", f"/{job_id}?token={API_TOKEN}", f"/{job_id}/cancel"]
    for path in [*(f"jobs{each}" for each in paths), f"jobs/{job_id}/signals/a", "openapi.json"]:
        for method in ("GET", "POST"):
            for headers in ({}, BEARER, {"Authorization": f"Basic {API_TOKEN}"}):
                response = client.request(method, f"/api/v1/{path}", headers=headers)
                assert_problem(response, 401)
                assert response.headers["www-authenticate"].startswith("Bearer")


def test_api_token_opens_nothing_else(broker):
    client = Client(embedq.web.app(broker, **OPTIONS), headers=API)
    for url in [*PAGES, *ACTIONS]:
        assert client.get(url).status_code == 401, url
    assert client.get("/", token=API_TOKEN).status_code == 401
    assert client.post("/queue/pause", queue="q").status_code == 403


def test_several_tokens_are_valid_during_a_rotation(broker):
    api = Api.asgi(broker, api_token=["old", "new"])
    for token, status in [("old", 200), ("new", 200), ("o", 401), ("", 401)]:
        headers = {"Authorization": f"Bearer {token}"}
        assert api.request("GET", "/openapi.json", headers=headers).status_code == status


def test_unknown_host_route_method_and_parameter_are_refused(any_api, shop):
    job_id = shop.approve.enqueue().id
    assert_problem(any_api.request("GET", "/openapi.json", headers={"Host": "example.org"}), 400)
    assert_problem(any_api.request("GET", "/queues"), 404)
    assert any_api.request("DELETE", f"/jobs/{job_id}").headers["allow"] == "GET"
    assert_problem(any_api.request("GET", f"/jobs/{job_id}/cancel"), 405)
    response = any_api.request("POST", f"/jobs/{job_id}/cancel?cleanup=1")
    assert_problem(response, 400, "cleanup")
    assert "in the body" in response.json()["detail"]


def test_path_without_the_version_names_the_routes(broker):
    response = Client(embedq.web.app(broker, **OPTIONS), API).request("POST", "/api/jobs")
    assert_problem(response, 404)
    assert "/api/v1/" in response.json()["detail"]


def test_read_only_application_only_reads(broker, shop):
    api, job_id = Api.asgi(broker, read_only=True), shop.approve.enqueue().id
    for path in ("/jobs", f"/jobs/{job_id}/cancel", f"/jobs/{job_id}/signals/approval"):
        assert_problem(api.request("POST", path), 403)
    assert api.status(job_id)["job"] == "shop.approve"


def test_other_jobs_and_messages_look_like_missing_ones(broker, shop, api):
    hidden = shop.wipe.using(delay="1d").enqueue()
    message = broker.queue("orders").put({"job": "shop.add"})
    ids = [hidden.id, message.id, broker.backend.ids.encode(999), "0" * 32, "f" * 32, "x", "%00"]
    for method, path in [("GET", "?wait=60"), ("POST", "/cancel"), ("POST", "/signals/a")]:
        responses = [api.request(method, f"/jobs/{each}{path}") for each in ids]
        assert_problem(responses[0], 404, "id")
        assert len({each.content for each in responses}) == 1
    assert (hidden.status().state, hidden.status().signals) == ("delayed", [])
    assert_problem(api.enqueue("admin.wipe"), 404, "job")
    assert api.enqueue("admin.wipe").content == api.enqueue("shop.ad").content


@pytest.mark.parametrize("prefix", ["/admin/queues", "/api", "/api/v1", "/a b"])
def test_location_and_openapi_server_include_the_mount_point(broker, shop, prefix):
    outer = FastAPI()
    outer.mount(prefix, embedq.web.app(broker, **OPTIONS))
    wsgi = embedq.web.wsgi_app(broker, **OPTIONS)
    call, base = {"job": "shop.add", "args": [1, 2]}, f"{quote(prefix)}/api/v1"
    transport = httpx.WSGITransport(wsgi, script_name=prefix)
    with httpx.Client(transport=transport, base_url="http://localhost", headers=API) as http:
        for request, start in [(Client(outer, API).request, base), (http.request, "/api/v1")]:
            response = request("POST", f"{start}/jobs", json=call)
            assert response.headers["location"] == f"{base}/jobs/{response.json()['id']}"
            assert request("GET", f"{start}/openapi.json").json()["servers"] == [{"url": base}]
            assert request("GET", f"{start}/x").json()["detail"].endswith(f" {base}/openapi.json")


@pytest.mark.parametrize("prefix", ["/api", "/queues"])
@pytest.mark.parametrize("is_stripped", [True, False])
def test_root_path_of_a_proxy(broker, prefix, is_stripped):
    client = Client(with_root_path(embedq.web.app(broker, **OPTIONS), prefix), API)
    document = client.get(f"{'' if is_stripped else prefix}/api/v1/openapi.json").json()
    assert document["servers"] == [{"url": f"{prefix}/api/v1"}]


# Enqueueing


def test_enqueue_and_wait_for_the_result(any_api):
    response = any_api.enqueue("shop.add", args=[1], kwargs={"b": 2})
    status = {"id": response.json()["id"], "job": "shop.add", "progress": None, "error": None}
    assert response.status_code == 201
    assert response.json() == status | {"state": "queued", "result": None, "duplicate": False}
    assert any_api.status(status["id"], wait=60) == status | {"state": "succeeded", "result": 3}


@dataclass
class Order:
    due: date


def test_declared_job_converts_its_arguments_and_keeps_its_options(broker, api):
    @broker.job(name="shop.ship", priority=7, concurrency_per_key=1, limit_key=lambda x: x.due)
    def ship(order: Order) -> int:
        return order.due.year

    job_id = api.enqueue("shop.ship", args=[{"due": "2027-01-31"}]).json()["id"]
    assert api.status(job_id, wait=60)["result"] == 2027
    status = broker.jobs.status(job_id)
    assert (status.priority, status.headers["limit-key"]) == (7, "2027-01-31")


def test_caller_can_neither_choose_a_cost_nor_exceed_the_whole_rate(broker, api):
    vendor = broker.quota("vendor", rate="10/d")
    broker.job(lambda size: None, name="shop.embed", quota=vendor, cost=lambda size: size)
    response = api.enqueue("shop.embed", args=[9], headers={"limit-cost": "0"})
    assert_problem(response, 422, "headers")
    response = api.enqueue("shop.embed", args=[11])
    assert_problem(response, 422, "args")
    assert "exceeds the whole rate of quota 'vendor', which is 10/d" in response.json()["detail"]
    assert stored_jobs(broker) == 0


@pytest.mark.parametrize(
    "fields", [{"args": None}, {"kwargs": None}, {"kwargs": []}, {"headers": []}]
)
def test_empty_arguments_of_php_and_go_equal_omitted_ones(broker, api, fields):
    broker.job(name="shop.count")(lambda *args, **kwargs: len(args) + len(kwargs))
    job_id = api.enqueue("shop.count", key="k", **fields).json()["id"]
    assert api.status(job_id, wait=60)["result"] == 0
    assert api.enqueue("shop.count", key="k").json()["id"] == job_id


@pytest.mark.parametrize(("body", "status"), [(b"[]", 200), (b"null", 200), (b"[true]", 422)])
def test_empty_cancellation_of_php_and_go_equals_an_omitted_one(api, body, status):
    job_id = api.enqueue("shop.approve", delay="1h").json()["id"]
    assert api.request("POST", f"/jobs/{job_id}/cancel", content=body).status_code == status


@pytest.mark.parametrize(("fields", "priority"), [({}, 9), ({"priority": 0}, 0)])
def test_job_of_another_process_has_its_declared_priority(broker, api, fields, priority):
    broker.queue("urgent").stats()
    broker.backend.admin.job_save_default_queues({"shop.urgent": "urgent"})
    broker.backend.admin.job_save_priorities({"shop.urgent": 9})
    job_id = api.enqueue("shop.urgent", **fields).json()["id"]
    assert broker.jobs.status(job_id).priority == priority


def test_call_skips_the_former_queue_that_a_moved_job_still_consumes(broker, api):
    job = broker.job(name="shop.moved", queue="new")(lambda: None)
    broker.job(job, name="shop.moved", queue="former")
    assert broker.jobs.status(api.enqueue("shop.moved").json()["id"]).queue == "new"
    assert find_job_queue(broker.backend, "shop.moved") == "new"
    assert broker.backend.admin.job_default_queues()["shop.moved"] == "new"


def test_options_are_those_of_the_command(broker, api):
    others = {"name", "arguments", "queue", "csv", "encoding", "wait", *CSV_OPTIONS}
    options = {each.name for each in enqueue_command.params} - others
    assert options - set(GlobalOptions.__annotations__) == set(NewCall.__struct_fields__[2:])
    given = {"delay": "1h", "ttl": 7200, "priority": 3, "ordering_key": "o", "limit_key": "k"}
    created = api.enqueue("shop.approve", max_attempts="endless", headers={"a": "b"}, **given)
    [message] = broker.queue("shop.approve").peek()
    assert (created.json()["state"], message.id) == ("delayed", created.json()["id"])
    assert (message.priority, message.ordering_key, message.max_attempts) == (3, "o", 0)
    assert (message.headers["a"], message.headers["limit-key"]) == ("b", "k")
    assert message.expires_at_ms - message.available_at_ms == 3_600_000


def test_first_state_follows_the_due_time(broker, api):
    later = broker.backend.now_ms() / 1000 + 3600
    cases = [{"at": later}, {"at": "2020-01-01T00:00:00Z"}, {"delay": "0s"}]
    states = [api.enqueue("shop.approve", **each).json()["state"] for each in cases]
    assert states == ["delayed", "queued", "queued"]


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"args": [1, "2"]}, "args"),
        ({"args": [1]}, "args"),
        ({"args": {}}, "args"),
        ({"kwargs": [1]}, "kwargs"),
        ({"args": [1], "kwargs": {"b": 2.5}}, "kwargs.b"),
        ({"kwargs": {"c": 1}}, "kwargs.c"),
        ({"args": [], "kwargs": {"a": 1, "misspelled": 2}}, "kwargs"),
        ({"job": "shop.\0"}, "job"),
        ({"queue": "other"}, "queue"),
        ({"transaction": True}, "transaction"),
        ({"instance": 2}, "instance"),
        ({"priority": 10}, "priority"),
        ({"priority": 10**30}, "priority"),
        ({"delay": "soon"}, "delay"),
        ({"delay": 1e308}, "delay"),
        ({"ttl": 1e308}, "ttl"),
        ({"delay": 1, "at": 1}, "at"),
        ({"at": "2027-01-01T00:00:00"}, "at"),
        ({"at": 1e308}, "at"),
        ({"at": -1e308}, "at"),
        ({"delay": 9, "ttl": 1}, "ttl"),
        ({"max_attempts": 0}, "max_attempts"),
        ({"ordering_key": "\0"}, "ordering_key"),
        ({"limit_key": "x" * 256}, "limit_key"),
        ({"dedup_key": ""}, "dedup_key"),
        ({"dedup_key": "a", "unique_key": "a"}, "unique_key"),
        ({"headers": {"a": 1}}, "headers"),
        ({"headers": {"": "a"}}, "headers"),
        ({"headers": {"a": "x" * 9000}}, "headers"),
        *(
            ({"headers": {name: "a"}}, "headers")
            for name in "embedq-context-user Embedq-Job limit-key outbox-id traceparent".split()
        ),
    ],
)
def test_mistake_names_its_field_and_stores_nothing(broker, api, fields, field):
    body = {"job": "shop.add", "args": [1, 2]} | fields
    assert_problem(api.request("POST", "/jobs", json=body), 422, field)
    assert stored_jobs(broker) == 0


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(b"[" * 200_000 + b"]" * 200_000, id="very deep"),
        pytest.param(b'{"a":' * 65 + b"1" + b"}" * 65, id="deep"),
        pytest.param(b"9" * 100_000, id="huge integer"),
        b"NaN",
        b"1e999",
        b'"\\ud800"',
        b'"\xff"',
        b'"\0"',
        b'{"a": 1, "\\u0061": 2}',
        b"{",
    ],
)
def test_ambiguous_or_malformed_json_is_refused(broker, shop, api, value):
    job_id = shop.approve.enqueue().id
    call = b'{"job": "shop.echo", "args": [%b]}' % value
    assert_problem(api.request("POST", "/jobs", content=call), 400, "body")
    assert_problem(api.request("POST", f"/jobs/{job_id}/signals/a", content=value), 400, "body")
    assert stored_jobs(broker) == 1


def test_error_for_a_form_names_the_content_type(any_api):
    response = any_api.request("POST", "/jobs", data={"job": "shop.approve"})
    assert_problem(response, 400, "body")
    assert "Content-Type: application/json" in response.json()["detail"]


def test_oversized_and_empty_bodies_are_refused(any_api):
    assert_problem(any_api.enqueue("shop.echo", args=["x" * (1 << 20)]), 413, "body")
    assert_problem(any_api.request("POST", "/jobs"), 400, "body")


@pytest.mark.parametrize(
    ("environ", "status"),
    [
        ({"HTTP_TRANSFER_ENCODING": "chunked"}, "411"),
        ({"CONTENT_LENGTH": "3"}, "400"),
        ({"HTTP_TRANSFER_ENCODING": "chunked", "wsgi.input_terminated": True}, "200"),
    ],
)
def test_wsgi_signal_is_never_sent_with_a_part_of_its_body(broker, shop, environ, status):
    handle, started = shop.approve.enqueue(), []
    request = {
        "REQUEST_METHOD": "POST",
        "PATH_INFO": f"/api/v1/jobs/{handle.id}/signals/other",
        "HTTP_HOST": "localhost",
        "HTTP_AUTHORIZATION": API["Authorization"],
        "wsgi.url_scheme": "http",
        "wsgi.input": io.BytesIO(b"12"),
    }
    embedq.web.wsgi_app(broker, **OPTIONS)(request | environ, lambda *x: started.extend(x))
    assert started[0][:3] == status
    assert [each.value for each in handle.status().signals] == [12] * (status == "200")


def test_context_comes_from_the_server(broker, api):
    user = ContextVar("user")
    broker.propagate(user)
    broker.job(name="shop.user")(lambda: user.get(None))
    user.set("server")
    response = api.request(
        "POST", "/jobs", json={"job": "shop.user"}, headers={"embedq-context-user": "caller"}
    )
    assert api.status(response.json()["id"], wait=60)["result"] == "server"


def test_error_in_a_limit_key_function_is_logged_and_not_returned(broker, api, caplog):
    broker.job(name="shop.keyed", concurrency_per_key=1, limit_key=lambda x: x["hush"])(len_of)
    response = api.enqueue("shop.keyed", args=[{}])
    assert_problem(response, 422, "args")
    assert ("hush" in response.text, "hush" in caplog.text) == (False, True)


def len_of(x):
    return len(x)


def test_full_queue_gives_429(broker, any_api):
    broker.queue("shop.approve", max_length=1)
    assert any_api.enqueue("shop.approve", delay="1d").status_code == 201
    assert_problem(any_api.enqueue("shop.approve"), 429)


def test_stopped_broker_gives_503(broker, any_api):
    broker.stop()
    assert_problem(any_api.enqueue("shop.approve"), 503)


# Keys


def test_idempotency_key_returns_the_same_job_even_after_it_has_finished(broker, any_api):
    first = any_api.enqueue("shop.add", key="k", kwargs={"a": 1, "b": 2})
    finished = any_api.status(first.json()["id"], wait=60)
    repeat = any_api.enqueue("shop.add", key="k", kwargs={"b": 2, "a": 1})
    assert (repeat.status_code, repeat.headers["location"]) == (201, first.headers["location"])
    assert repeat.json() == finished | {"duplicate": True}
    assert stored_jobs(broker) == 1


@pytest.mark.broker(virtual_time=True)
@pytest.mark.parametrize(("window", "days"), [("10m", 7), ("30d", 30)])
def test_idempotency_key_lasts_a_week_or_the_dedup_window(broker, api, clock, window, days):
    broker.job(name="shop.kept", result_ttl="100d")(lambda: 1)
    broker.queue("shop.kept", dedup_window=window)
    job_id = api.enqueue("shop.kept", key="k").json()["id"]
    assert api.status(job_id, wait=60)["state"] == "succeeded"
    clock.advance(days * 86_400 - 1)
    assert api.enqueue("shop.kept", key="k").json()["id"] == job_id
    clock.advance(2)
    assert api.enqueue("shop.kept", key="k").json()["duplicate"] is False


@pytest.mark.broker(virtual_time=True)
@pytest.mark.parametrize("job", ["shop.approve", "shop.elsewhere"])
def test_idempotency_key_lasts_while_its_job_is_unfinished(broker, api, clock, job):
    broker.queue("shop.elsewhere")
    broker.backend.admin.job_register("shop.elsewhere")  # as another process would
    job_id = api.enqueue(job, key="k", delay="100d").json()["id"]
    clock.advance(99 * 86_400)
    assert api.enqueue(job, key="k", delay="100d").json()["id"] == job_id
    assert_problem(api.enqueue(job, key="k", delay="99d"), 422, "Idempotency-Key")


@pytest.mark.parametrize("when_full", ["block", "reject", "drop_oldest"])
def test_idempotency_key_returns_its_job_from_a_full_queue(broker, any_api, when_full):
    broker.queue("shop.approve", max_length=1, when_full=when_full)
    first, repeat = (any_api.enqueue("shop.approve", key="k", delay="1d") for _ in range(2))
    assert repeat.json() == first.json() | {"duplicate": True}


def test_idempotency_key_never_matches_a_key_from_python(shop, api):
    shop.approve.using(unique_key="k", delay="1d").enqueue()
    assert api.enqueue("shop.approve", key="k").json()["duplicate"] is False


def test_idempotency_key_is_tied_to_its_request(broker, api):
    api.status(api.enqueue("shop.add", key="k", args=[1, 2]).json()["id"], wait=60)
    for fields in [{"args": [1, 3]}, {"priority": 1}, {"unique_key": "u"}, {"dedup_key": "d"}]:
        response = api.enqueue("shop.add", key="k", **{"args": [1, 2]} | fields)
        assert_problem(response, 422, "Idempotency-Key")
    assert_problem(api.enqueue("shop.add", key="", args=[1, 2]), 422, "Idempotency-Key")
    assert stored_jobs(broker) == 1


def test_idempotency_key_matches_a_job_that_has_changed_its_arguments(broker, api):
    @broker.job(name="shop.count")
    def count(n: int) -> int:
        return n or embedq.continue_as(count.call(1))

    job_id = api.enqueue("shop.count", key="k", args=[0]).json()["id"]
    assert api.status(job_id, wait=60)["result"] == 1
    assert api.enqueue("shop.count", key="k", args=[0]).json()["id"] == job_id
    assert_problem(api.enqueue("shop.count", key="k", args=[1]), 422, "Idempotency-Key")


def test_keys_never_match_another_job_of_the_queue(shop, api):
    shop.wipe.using(dedup_key="k", delay="1d").enqueue()
    for job, args in [("shop.add", [1, 2]), ("shop.echo", [1])]:
        for key in ("key", "dedup_key", "unique_key"):
            responses = [api.enqueue(job, args=args, delay="1d", **{key: "k"}) for _ in range(2)]
            assert [each.json()["duplicate"] for each in responses] == [False, True]


def test_unique_key_is_shared_with_a_debounced_call_from_python(shop, api):
    handle = shop.echo.using(unique_key="k", debounce="1h").enqueue(1)
    shop.echo.using(unique_key="k", debounce="1h").enqueue(2)
    assert api.enqueue("shop.echo", args=[3], unique_key="k").json()["id"] == handle.id
    handle.run_now()
    assert api.status(handle.id, wait=60)["result"] == 2


@pytest.mark.broker(virtual_time=True)
def test_expired_result_is_missing_and_its_key_does_not_run_the_job_again(broker, api, clock):
    broker.job(name="shop.brief", result_ttl="1s")(lambda: 1)
    job_id = api.enqueue("shop.brief", key="k").json()["id"]
    assert api.status(job_id, wait=60)["result"] == 1
    clock.advance(2)
    assert_problem(api.request("GET", f"/jobs/{job_id}"), 404, "id")
    assert_problem(api.enqueue("shop.brief", key="k"), 410)


# Status


@pytest.mark.broker(redact=["sk_[a-z]+"], redact_args=["password"])
def test_result_is_whole_but_error_and_progress_are_redacted(broker, api):
    @broker.job(name="shop.login", retry=ONCE)
    def login(password):
        embedq.current_job().progress(1, 2, f"trying {password}")
        raise ValueError(f"refused {password} and sk_live")

    value = {"password": "sk_live", "text": "x" * 900_000}
    job_id = api.enqueue("shop.echo", args=[value]).json()["id"]
    assert api.status(job_id, wait=60)["result"] == value
    status = api.status(api.enqueue("shop.login", args=["hunter2"]).json()["id"], wait=60)
    assert status["error"] == {"type": "ValueError", "message": "refused [hidden] and [hidden]"}
    assert status["progress"] == {"done": 1, "total": 2, "message": "trying [hidden]"}


def test_results_have_their_json_form(broker, api):
    def binary() -> bytes | str:
        return b"\xff"

    def dated() -> Order:
        return Order(date(2027, 1, 31))

    cases = [(binary, {}, "/w=="), (dated, {}, {"due": "2027-01-31"})]
    for function, options, result in [*cases, (lambda: 1, {"store_result": False}, None)]:
        job = broker.job(name=f"shop.{function.__name__}", **options)(function)
        status = api.status(job.enqueue().id, wait=60)
        assert (status["state"], status["result"]) == ("succeeded", result)


def test_child_follows_its_own_name_and_its_traceback_is_omitted(broker, shop, api):
    hidden = broker.job(name="admin.fail", retry=ONCE)(lambda: 1 / 0)

    @broker.job(name="shop.parent", retry=ONCE)
    def parent():
        embedq.gather("first", [shop.add.call(1, 2)])
        embedq.gather("second", [hidden.call()])

    job_id = parent.enqueue().id
    error = api.status(job_id, wait=60)["error"]
    assert 'File "' in broker.jobs.status(job_id).error.traceback
    assert (error["type"], 'File "' in error["message"]) == ("embedq.errors.JobFailed", False)
    children = {x.name: api.request("GET", f"/jobs/{x.id}") for x in broker.jobs.list()}
    assert (children["shop.add"].status_code, children["admin.fail"].status_code) == (200, 404)


def test_job_that_expires_in_its_queue_has_an_error(broker, api):
    broker.queue("shop.approve").pause()
    job_id = api.enqueue("shop.approve", ttl=0.001).json()["id"]
    wait_until(
        lambda: (
            broker.backend.now_ms() > broker.jobs.status(job_id).enqueued_at.timestamp() * 1000 + 5
        )
    )
    broker.queue("shop.approve").resume()
    status = api.status(job_id, wait=60)
    assert (status["state"], status["error"]["type"]) == ("failed", "expired")


def test_id_and_key_remain_valid_after_a_redrive(broker, api):
    divisors = [1, 0]
    broker.job(name="shop.divide", retry=ONCE)(lambda: 1 // divisors.pop())
    job_id = api.enqueue("shop.divide", key="k").json()["id"]
    assert api.status(job_id, wait=60)["state"] == "failed"
    broker.jobs.redrive([job_id])
    status = api.status(job_id, wait=60)
    assert (status["id"], status["result"], status["error"]) == (job_id, 1, None)
    assert api.enqueue("shop.divide", key="k").json() == status | {"duplicate": True}
    assert_problem(api.enqueue("shop.divide", key="k", priority=1), 422, "Idempotency-Key")


def test_committed_call_is_found_before_the_relay_moves_it(
    broker, shop, api, tmp_path, monkeypatch
):
    monkeypatch.setattr("embedq.outbox.relay.Relays.start", lambda *_: None)
    connect = partial(sqlite3.connect, tmp_path / "app.db")
    broker.outbox(connect).create_table()
    with closing(connect()) as db:
        hidden = shop.wipe.using(transaction=db).enqueue()
        handle = shop.add.using(transaction=db).enqueue(1, 2)
        db.commit()
    assert_problem(api.request("GET", f"/jobs/{hidden.id}"), 404, "id")
    assert api.status(handle.id, wait=60)["result"] == 3


@pytest.mark.parametrize("wait", ["61", "-1", "nan", "soon", "", "1&wait=2"])
def test_invalid_wait_is_refused(shop, api, wait):
    job_id = shop.add.enqueue(1, 2).id
    assert_problem(api.request("GET", f"/jobs/{job_id}?wait={wait}"), 400, "wait")


def test_wait_ends_with_the_current_state(shop, any_api):
    job_id = shop.approve.using(delay="1d").enqueue().id
    assert any_api.status(job_id, wait=0.01)["state"] == "delayed"


@pytest.mark.parametrize("has_http_middleware", [False, True])
def test_wait_returns_behind_middleware_that_replays_the_body(broker, shop, has_http_middleware):
    site, calls = FastAPI(), itertools.count()
    site.mount("/", embedq.web.app(broker, **OPTIONS))
    if has_http_middleware:  # It raises an error for a second body.
        site.middleware("http")(lambda request, call_next: call_next(request))

    async def replay():
        if next(calls) > 1000:
            return {"type": "http.disconnect"}  # ends a loop that would block the test
        return {"type": "http.request", "body": b""}

    async def app(scope, _receive, send):
        await site(scope, replay, send)

    job_id = shop.approve.using(delay="1d").enqueue().id
    assert Api(Client(app, API).request).status(job_id, wait=0.5)["state"] == "delayed"


@pytest.mark.slow
def test_waiting_requests_hold_no_thread_and_end_when_their_clients_leave(broker, shop):
    ids = [shop.approve.using(delay="1d").enqueue().id for _ in range(200)]
    app, waiters = embedq.web.app(broker, **OPTIONS), broker.backend.job_waiters
    headers = [(b"host", b"localhost"), (b"authorization", API["Authorization"].encode())]

    async def main():
        left, sent = asyncio.Event(), asyncio.Queue()

        async def receive():
            await left.wait()
            return {"type": "http.disconnect"}

        scope = {"type": "http", "method": "GET", "query_string": b"wait=60", "headers": headers}
        requests = asyncio.gather(
            *(app(scope | {"path": f"/api/v1/jobs/{x}"}, receive, sent.put) for x in ids)
        )
        await asyncio.to_thread(wait_until, lambda: len(waiters.seqs()) == len(ids))
        assert threading.active_count() < len(ids)
        left.set()
        await requests
        await asyncio.to_thread(wait_until, lambda: not waiters.seqs())
        return sent.get_nowait()["status"]

    assert asyncio.run(main()) == 400  # A wait that runs out gives 200.


# Signals and cancellation


def test_signal_with_a_key_is_received_once(broker, any_api):
    shipped = []

    @broker.job(name="shop.subscription")
    def subscription(month: int) -> None:
        embedq.step("ship", shipped.append, embedq.wait_for("paid"))
        if month == 1:
            embedq.continue_as(subscription.call(2))

    def is_duplicate(value, key):
        return any_api.signal(handle.id, "paid", value, key).json()["duplicate"]

    handle = subscription.enqueue(1)
    assert not is_duplicate("first", "event-1")
    wait_until(lambda: handle.status().args == [2])
    assert is_duplicate("first", "event-1")
    assert_problem(any_api.signal(handle.id, "paid", "other", "event-1"), 422, "Idempotency-Key")
    assert not is_duplicate("second", "event-2")
    handle.result(timeout=30)
    assert is_duplicate("second", "event-2")
    assert_problem(any_api.signal(handle.id, "paid", "third", "event-3"), 409)
    assert shipped == ["first", "second"]


def test_signal_with_a_new_key_is_refused_although_it_has_the_same_value(shop, api):
    job_id = api.enqueue("shop.approve").json()["id"]
    assert api.signal(job_id, "other", 1, "a" * 300).json()["duplicate"] is False
    refused = api.signal(job_id, "other", 1, "b")
    assert_problem(refused, 409)
    assert "from another event" in refused.json()["detail"]
    assert api.signal(job_id, "other", 1).json()["duplicate"] is True


def test_refusal_of_a_failed_job_says_how_to_correct_its_signal(broker, api):
    broker.job(name="shop.typed")(lambda: embedq.wait_for("paid", int))
    job_id = api.enqueue("shop.typed").json()["id"]
    api.signal(job_id, "paid", "one", "event-1")
    assert api.status(job_id, wait=20)["state"] == "failed"
    assert_problem(api.signal(job_id, "paid", 1, query="?replace=false"), 409)
    refused = api.signal(job_id, "paid", 1, "event-2", "?replace=false")
    assert_problem(refused, 409)
    assert "add ?replace=true" in refused.json()["detail"]
    assert api.signal(job_id, "paid", 1, "event-1", "?replace=true").json()["duplicate"] is False
    broker.jobs.redrive([job_id])
    assert api.status(job_id, wait=20)["result"] == 1


def test_client_with_a_new_key_for_each_request_can_correct_a_signal(broker, api):
    broker.job(name="shop.typed")(lambda: embedq.wait_for("paid", int))
    job_id = api.enqueue("shop.typed").json()["id"]
    api.signal(job_id, "paid", "one", "request-1")
    assert api.status(job_id, wait=20)["state"] == "failed"
    assert api.signal(job_id, "paid", 1, "request-2", "?replace=true").status_code == 200
    broker.jobs.redrive([job_id])
    assert api.status(job_id, wait=20)["result"] == 1


@pytest.mark.parametrize("value", ["no", "", "false&replace=true"])
def test_invalid_replace_is_refused(api, value):
    job_id = api.enqueue("shop.approve").json()["id"]
    assert_problem(api.signal(job_id, "a", 1, query=f"?replace={value}"), 400, "replace")


def test_repeated_signal_can_have_its_members_in_another_order(api):
    job_id = api.enqueue("shop.approve").json()["id"]
    values = [{"id": "x", "of": [{"a": 1, "b": 2}]}, {"of": [{"b": 2, "a": 1}], "id": "x"}]
    responses = [api.signal(job_id, "other", each, "k").json() for each in values]
    assert [each.get("duplicate") for each in responses] == [False, True]


def test_signal_resumes_a_workflow_and_can_be_repeated(shop, any_api):
    job_id = any_api.enqueue("shop.approve").json()["id"]
    assert any_api.signal(job_id, "a%2Fb", 1).status_code == 200
    assert any_api.signal(job_id, "a%2Fb", 1).status_code == 200
    assert_problem(any_api.signal(job_id, "a%2Fb", 2), 409)
    assert_problem(any_api.signal(job_id, "a%0A", 1), 422, "name")
    assert any_api.signal(job_id, "approval", {"by": "ops"}).status_code == 200
    assert any_api.status(job_id, wait=60)["result"] == {"by": "ops"}
    assert_problem(any_api.signal(job_id, "late", 1), 409)


def test_cancel_can_be_repeated_but_refuses_a_finished_job(shop, any_api):
    waiting, finished = shop.approve.using(delay="1d").enqueue(), shop.add.enqueue(1, 2)
    assert_problem(any_api.cancel(waiting.id, force=True), 422, "force")
    for body in ({}, {}, {"cleanup": True}):
        assert any_api.cancel(waiting.id, **body).json()["state"] == "cancelled"
    finished.result(60)
    assert_problem(any_api.cancel(finished.id), 409)


@contextmanager
def running_job(broker):
    started, finish = threading.Event(), threading.Event()

    @broker.job(name="shop.hold")
    def hold():
        started.set()
        finish.wait(60)
        embedq.wait_for("approval")

    handle = hold.enqueue()
    try:
        assert started.wait(60)
        yield handle
    finally:
        finish.set()


def test_running_job_needs_cleanup(broker, api):
    with running_job(broker) as handle:
        assert_problem(api.cancel(handle.id), 409)
        assert api.cancel(handle.id, cleanup=True).status_code == 200
    assert api.status(handle.id, wait=60)["state"] == "cancelled"


def test_cancel_with_cleanup_lets_a_workflow_compensate(broker, api):
    refunds = []

    @broker.job(name="shop.pay")
    def pay():
        try:
            embedq.wait_for("approval")
        except embedq.JobCancelled:
            refunds.append(1)
            raise

    handle = pay.enqueue()
    wait_until(lambda: api.status(handle.id)["state"] == "suspended")
    assert api.cancel(handle.id, cleanup=True).status_code == 200
    assert (api.status(handle.id, wait=60)["state"], refunds) == ("cancelled", [1])


def test_openapi_document_matches_the_routes_and_bodies():
    document = json.loads(files("embedq.web").joinpath("openapi.json").read_text("utf-8"))
    described = []
    for path, methods in document["paths"].items():
        [pattern] = [each for each in ROUTES if each.fullmatch(re.sub("{.*?}", "x", path))]
        described += [(pattern, (key.upper(), x["operationId"])) for key, x in methods.items()]
    assert described == [*ROUTES.items()]
    schemas = document["components"]["schemas"]
    for body in (NewJob, NewCall, NewCalls, Cancellation):
        assert tuple(schemas[body.__name__]["properties"]) == body.__struct_fields__
    assert tuple(schemas["Status"]["properties"]["state"]["enum"]) == STATES
