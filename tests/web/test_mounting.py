"""The dashboard under a prefix: in WSGI and Flask applications, and with --root-path."""

from wsgiref.validate import validator

import flask
import httpx
import pytest
from werkzeug.exceptions import NotFound
from werkzeug.middleware.dispatcher import DispatcherMiddleware

import embedq.web
from embedq import InvalidOption
from embedq.contrib.flask import dashboard as flask_dashboard
from embedq.web.context import Context
from embedq.web.root_path import parse_root_path, with_root_path
from tests.web.api_harness import API, OPTIONS, declare_shop
from tests.web.harness import BEARER, TOKEN, Client, fill_every_field
from tests.web.mounts import assert_api_works, assert_guards_hold, follow_everything


def connect(app, **options):
    transport = httpx.WSGITransport(app, **options)
    return httpx.Client(transport=transport, base_url="http://localhost")


def wsgi_mount(broker, **options):
    return DispatcherMiddleware(NotFound(), {"/queues": embedq.web.wsgi_app(broker, **options)})


def flask_mount(broker, auth=lambda: flask.session.get("admin"), **options):
    app = flask.Flask("shop")
    app.secret_key = "test"
    app.register_blueprint(flask_dashboard(broker, auth=auth, **options), url_prefix="/queues")
    app.add_url_rule("/login", "login", lambda: flask.session.update(admin=True) or "")
    return app


@pytest.fixture(params=["wsgi", "flask"])
def signed_in(request, broker):
    is_flask = request.param == "flask"
    with connect(flask_mount(broker) if is_flask else wsgi_mount(broker, token=TOKEN)) as http:
        assert http.get("/queues/").status_code == (403 if is_flask else 401)
        http.get("/login" if is_flask else f"/queues/?token={TOKEN}")
        yield http


@pytest.mark.slow
def test_no_link_or_form_leaves_the_prefix(signed_in, broker):
    fill_every_field(broker, "näme/?", "value")
    follow_everything(signed_in, "/queues")


def test_a_link_outside_the_prefix_is_detected(signed_in, monkeypatch):
    url = Context.url
    monkeypatch.setattr(
        Context,
        "url",
        lambda self, path, **kw: path if path == "/search" else url(self, path, **kw),
    )
    with pytest.raises(AssertionError, match="refers to /search"):
        follow_everything(signed_in, "/queues")


def test_guards(signed_in, orders):
    assert_guards_hold(signed_in, "/queues", orders)


def test_prefix_without_a_slash_and_head_requests(signed_in):
    assert signed_in.get("/queues", follow_redirects=True).status_code == 200
    response = signed_in.head("/queues/")
    assert (response.status_code, response.content) == (200, b"")


def test_wsgi_application_follows_the_specification_and_calls_auth(broker):
    def auth(request):
        return request.scope["wsgi_environ"].get("HTTP_X_USER") == "ann"

    app = validator(embedq.web.wsgi_app(broker, auth=auth))
    with connect(app, script_name="/kö".encode().decode("latin-1")) as http:
        assert http.get("/").status_code == 403
        assert 'href="/k%C3%B6/jobs"' in http.get("/", headers={"X-User": "ann"}).text


@pytest.mark.parametrize(
    ("auth", "status"),
    [
        (lambda: flask.redirect("/login"), 302),
        (lambda: flask.abort(401), 401),
        (lambda: "yes", 403),
        pytest.param(lambda: 1, 403, id="truthy"),
    ],
)
def test_flask_login_protects_everything_but_the_health_check(broker, orders, auth, status):
    with connect(flask_mount(broker, auth, token=None)) as http:
        for path in ("/", "/metrics", "/jobs", "/unknown"):
            assert http.get(f"/queues{path}").status_code == status
        http.cookies["embedq_csrf"] = csrf = "0" * 32
        response = http.post("/queues/queue/pause", data={"queue": "orders", "csrf": csrf})
        assert (response.status_code, orders.stats().paused) == (status, False)
        assert http.get("/queues/healthz").text == "ok\n"


def test_flask_token_read_only_and_script_name(broker, orders):
    app = flask_mount(broker, lambda: flask.redirect("/login"), token=TOKEN, read_only=True)
    with connect(app, script_name="/shop") as http:
        assert http.get("/queues/metrics").status_code == 302
        assert 'href="/shop/queues/jobs"' in http.get("/queues/", headers=BEARER).text
        response = http.post("/queues/queue/pause", data={"queue": "orders"}, headers=BEARER)
        assert response.status_code == 403
    with app.test_request_context():
        assert flask.url_for("embedq.dashboard") == "/queues/"


@pytest.mark.parametrize("read", [lambda request: request.form, flask.Request.get_data])
def test_flask_application_may_read_the_body_first(broker, orders, read):
    app = flask_mount(broker, token=TOKEN)
    app.before_request(lambda: read(flask.request) and None)
    with connect(app) as http:
        http.post("/queues/queue/pause", data={"queue": "orders"}, headers=BEARER)
    assert orders.stats().paused


async def async_auth(*_):
    return True


def test_auth_is_required_and_cannot_be_async(broker):
    for mount in (embedq.web.wsgi_app, flask_dashboard):
        for auth in (None, async_auth):
            with pytest.raises(InvalidOption, match="auth"):
                mount(broker, auth=auth)


@pytest.mark.parametrize("prefix", ["/queues", "/a/b", "/jobs", "/dead", "/static"])
@pytest.mark.parametrize("stripped", [False, True])
def test_root_path_may_overlap_with_a_route(dashboard, prefix, stripped):
    client = Client(with_root_path(dashboard, prefix))
    sent = "" if stripped else prefix
    assert "<title>Queues" in client.page(f"{sent}/")
    assert "<title>Jobs" in client.page(f"{sent}/jobs")
    assert f'href="{prefix}/workers"' in client.page(f"{sent}/dead")
    assert client.get(f"{sent}/static/icon.svg").status_code == 200


def test_root_path_is_validated():
    assert [parse_root_path(each) for each in ("", "/", "/a.b/c/")] == ["", "", "/a.b/c"]
    for text in (
        "queues",
        "//example.org",
        "/a/../b",
        "/a?b",
        "/a b",
        "/a\n",
        "http://x/q",
        "/%2f",
    ):
        with pytest.raises(InvalidOption, match="--root-path"):
            parse_root_path(text)


def test_flask_blueprint_serves_the_api_only_for_its_token(broker):
    declare_shop(broker)
    with connect(flask_mount(broker, **OPTIONS)) as http:
        http.get("/login")
        assert_api_works(http, "/queues", API)
