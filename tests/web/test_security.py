"""Authentication, request checks, read-only mode and redaction."""

import hmac

import pytest
from fastapi import FastAPI
from starlette.responses import PlainTextResponse

import embedq.web
from embedq import Broker
from embedq.errors import InvalidOption, MissingExtra, StoreClosed
from embedq.storage.read.reader import DatabaseReader
from embedq.web.application import ACTIONS, PAGES
from tests.web.harness import TOKEN, Client, crawl, dead_letter, fill_every_field


@pytest.fixture
def anonymous(dashboard):
    return Client(dashboard, headers={})


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({}, "auth"),
        ({"auth": False}, "auth"),
        ({"auth": "secret"}, "auth"),
        ({"auth": "none", "token": TOKEN}, "auth"),
        ({"token": ""}, "token"),
        ({"token": b"bytes"}, "token"),
        ({"token": TOKEN, "allowed_hosts": ["https://example.org"]}, "allowed_hosts"),
    ],
)
def test_invalid_options_are_rejected(broker, options, argument):
    with pytest.raises(InvalidOption) as raised:
        embedq.web.app(broker, **options)
    assert raised.value.details["argument"] == argument


def test_missing_extra_is_reported(broker, monkeypatch):
    monkeypatch.setattr(embedq.web, "find_spec", lambda name: None)
    with pytest.raises(MissingExtra, match=r"pip install .starlette"):
        embedq.web.app(broker, token=TOKEN)


def test_every_page_and_action_requires_the_token(anonymous, orders):
    for url in [*PAGES, *ACTIONS]:
        response = anonymous.get(url)
        assert (response.status_code, "orders" in response.text) == (401, False), url
    csrf = anonymous.http.cookies["embedq_csrf"]
    for url in ACTIONS:
        assert anonymous.post(url, queue="orders", csrf=csrf).status_code == 401, url


@pytest.mark.parametrize("wrong", ["", TOKEN[:-1], TOKEN + "x", "é"])
def test_wrong_token_is_rejected(anonymous, wrong):
    assert anonymous.get("/", token=wrong).status_code == 401
    for name, value in [("Authorization", "Bearer "), ("Cookie", "embedq_session=")]:
        headers = {name: (value + wrong).encode()}
        assert anonymous.request("GET", "/", headers=headers).status_code == 401


def test_token_in_url_is_exchanged_for_a_cookie(anonymous, orders):
    response = anonymous.get("/queue", name="orders", token=TOKEN)
    assert (response.status_code, response.url) == (200, "http://localhost/queue?name=orders")
    cookie = response.history[0].headers["set-cookie"]
    assert "HttpOnly" in cookie
    assert TOKEN not in cookie + response.text


def test_sign_in_form_returns_to_the_page_and_sign_out_ends_the_session(anonymous):
    response = anonymous.submit(anonymous.get("/jobs", state="failed").text, token=TOKEN)
    assert (response.status_code, response.url) == (200, "http://localhost/jobs?state=failed")
    assert anonymous.submit(response.text).status_code == 401


def test_session_expires_after_30_days(anonymous, monkeypatch, clock):
    monkeypatch.setattr("embedq.web.security.SystemClock", lambda: clock)
    anonymous.page("/", token=TOKEN)
    for days, status in [(29.9, 200), (0.2, 401)]:
        clock.advance(days * 86_400)
        assert anonymous.get("/").status_code == status
    anonymous.page("/", token=TOKEN)


def test_cookie_without_a_signed_time_is_rejected(anonymous, dashboard):
    anonymous.page("/", token=TOKEN)
    session, signature = anonymous.http.cookies["embedq_session"].split(".")
    without_time = hmac.new(TOKEN.encode(), b"embedq session", "sha256").hexdigest()
    cookies = [f"{session}.{signature}", f"9{session}.{signature}", without_time]
    clients = [Client(dashboard, {"Cookie": f"embedq_session={each}"}) for each in cookies]
    assert [each.get("/").status_code for each in clients] == [200, 401, 401]


def test_sign_in_redirects_only_to_dashboard_pages(anonymous):
    url = f"http://localhost//example.invalid?token={TOKEN}"
    assert anonymous.request("GET", url, follow_redirects=False).headers["location"] == "/"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("result", "status"),
    [(True, 200), (False, 403), (None, 403), ("denied", 403), (PlainTextResponse("", 418), 418)],
)
def test_auth_function_must_return_true(broker, result, status, is_async):
    async def check(request):
        return result

    app = embedq.web.app(broker, auth=check if is_async else lambda request: result)
    assert Client(app).get("/").status_code == status


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("localhost:8080", 200),
        ("[::1]:8080", 200),
        ("Queues.example.org", 200),
        ("badexample.org", 400),
        ("localhost.example.com", 400),
        ("example.com/.example.org", 400),
        ("", 400),
    ],
)
def test_host_header(broker, host, status):
    app = embedq.web.app(broker, auth="none", allowed_hosts=["*.example.org"])
    assert Client(app, headers={"Host": host}).get("/").status_code == status


@pytest.mark.parametrize(
    ("headers", "fields", "allowed"),
    [
        ({"Origin": "http://localhost", "Sec-Fetch-Site": "same-origin"}, {}, True),
        ({"Origin": "http://localhost:9"}, {}, False),
        ({"Origin": "null"}, {}, False),
        ({"Sec-Fetch-Site": "same-site"}, {}, False),
        ({}, {"csrf": ""}, False),
        ({}, {"csrf": "0" * 32}, False),
    ],
)
def test_actions_need_the_same_origin_and_csrf_token(anonymous, orders, headers, fields, allowed):
    page = anonymous.page("/queue", name="orders", token=TOKEN)
    anonymous.http.headers.update(headers)
    assert anonymous.submit(page, **fields).status_code == (200 if allowed else 403)
    assert orders.paused is allowed


def test_all_responses_have_a_strict_policy(client, anonymous):
    for response in [client.get("/"), client.get("/missing"), anonymous.get("/")]:
        policy = response.headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "unsafe" not in policy
        assert response.headers["cache-control"] == "no-store"


def test_malformed_and_oversized_forms_are_rejected(client):
    assert client.request("POST", "/queue/pause", content=b"queue=\xff").status_code == 400
    assert client.request("POST", "/queue/pause", content=bytes(2 << 20)).status_code == 413


@pytest.mark.slow
def test_read_only_mode_hides_and_rejects_all_actions(broker):
    fill_every_field(broker, "orders", "text")
    client = Client(embedq.web.app(broker, token=TOKEN, read_only=True))
    pages = "".join(crawl(client).values())
    for url in ACTIONS:
        assert f'"{url}' not in pages
        assert client.post(url, queue="orders", number=1).status_code == 403


@pytest.mark.slow
def test_mounted_links_stay_under_the_prefix_and_change_nothing(broker, dashboard):
    fill_every_field(broker, "../a/b?c=d&e#f %20", "text")
    app = FastAPI()
    app.mount("/admin/queues", dashboard)
    before = [(queue.stored, queue.dead) for queue in broker.stats().queues]
    pages = crawl(Client(app, headers={}), f"/admin/queues?token={TOKEN}")
    visited = {url.partition("?")[0].removeprefix("/admin/queues") for url in pages}
    assert PAGES.keys() - visited <= {"/search", "/metrics"}
    assert [(queue.stored, queue.dead) for queue in broker.stats().queues] == before


@pytest.mark.slow
def test_redaction_covers_data_that_was_stored_without_it(path):
    with Broker(path, durability="normal") as broker:
        fill_every_field(broker, "orders", "sk_hunter2")
        dead_letter(broker.queue("long"), "x" * 112 + "sk_hunter2")  # crosses the preview's end
    with Broker(path, redact=["sk_hunter2"]) as broker:
        client = Client(embedq.web.app(broker, token=TOKEN))
        pages = crawl(client)
        assert [url for url, page in pages.items() if "sk_hu" in page] == []
        assert "[hidden]" in pages["/dead"]
        assert client.get("/dead/edit", queue="orders", number=1).status_code == 409


def test_data_is_hidden_if_the_redaction_rules_cannot_be_read(path, monkeypatch):
    def fail(_reader):
        raise StoreClosed("closed")

    with Broker(path) as broker:
        receipt = broker.queue("orders").put("sk_hunter2")
        client = Client(embedq.web.app(broker, token=TOKEN))
        assert "sk_hunter2" in client.page(f"/message?id={receipt.id}")
        monkeypatch.setattr(DatabaseReader, "redaction_rules", fail)
        assert "sk_hunter2" not in client.page(f"/message?id={receipt.id}")
