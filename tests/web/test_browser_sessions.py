"""Typed text survives the end of a session in Chromium, with each kind of login."""

import pytest
from starlette.applications import Starlette
from starlette.responses import HTMLResponse, RedirectResponse
from starlette.routing import Mount, Route

import embedq.web
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import new_page, open_page
from tests.web.harness import TOKEN, dead_letter, serve

pytestmark = [pytest.mark.slow, pytest.mark.system]

TEXT = '\ncorrected </textarea> "ä"\n'


def submit_without_a_session(page):
    """Submit the form, and return the tab that the link in its notice opens."""
    typed = page.locator("textarea").input_value()
    page.locator("form:has(textarea)").get_by_role("button").click()
    with page.expect_popup() as popup:
        page.get_by_role("alert").get_by_role("link").click()
    assert page.locator("textarea").input_value() == typed
    return popup.value


def sign_in_and_submit(tab, page):
    tab.get_by_role("button", name="Sign in").click()
    tab.get_by_role("navigation", name="Main").wait_for()
    with page.expect_navigation():
        page.locator("form:has(textarea)").get_by_role("button").click()


def test_edit_and_signal_survive_the_end_of_a_token_session(
    broker, dashboard, orders, clock, monkeypatch
):
    monkeypatch.setattr("embedq.web.security.SystemClock", lambda: clock)
    dead_letter(orders, "wrong")

    @broker.job(name="approve")
    def approve() -> int:
        return embedq.wait_for("amount", int)

    job = approve.enqueue()
    wait_until(lambda: job.status().state == "suspended")
    with open_page(dashboard) as page:
        page.goto("dead/edit?queue=orders&number=1")
        page.locator("textarea").fill(TEXT)
        clock.advance(31 * 86_400)
        tab = submit_without_a_session(page)
        tab.get_by_label("Access token").fill(TOKEN)
        assert len(orders.dead) == 1
        sign_in_and_submit(tab, page)
        assert (orders.get(timeout=0, auto_ack=True).body, len(orders.dead)) == (TEXT, 0)

        page.goto(f"job/signal?id={job.id}")
        page.locator("textarea").fill("250")
        page.route("**/session", lambda route: route.fulfill(status=502), times=1)
        page.get_by_role("button", name="Send signal").click()
        page.get_by_role("alert").wait_for()
        page.context.clear_cookies()  # also the CSRF cookie
        tab = submit_without_a_session(page)
        tab.get_by_label("Access token").fill(TOKEN)
        assert job.status().state == "suspended"
        sign_in_and_submit(tab, page)
        assert job.result(TIMEOUT_S) == 250


def login(request):
    if request.method == "GET":
        return HTMLResponse('<form method="post"><button>Sign in</button></form>')
    response = RedirectResponse("/queues/", 303)
    response.set_cookie("user", "staff")
    return response


def behind_auth_function(broker):
    return embedq.web.app(
        broker, auth=lambda request: "user" in request.cookies or RedirectResponse("/login", 303)
    )


def behind_middleware(broker):
    dashboard = embedq.web.app(broker, auth="none")

    async def middleware(scope, receive, send):
        is_staff = b"user=staff" in dict(scope["headers"]).get(b"cookie", b"")
        await (dashboard if is_staff else RedirectResponse("/login", 303))(scope, receive, send)

    return middleware


@pytest.mark.parametrize("protect", [behind_middleware, behind_auth_function])
def test_edit_survives_the_login_of_an_application(broker, orders, protect):
    dead_letter(orders, "wrong")
    routes = [Route("/login", login, methods=["GET", "POST"]), Mount("/queues", protect(broker))]
    with serve(Starlette(routes=routes)) as url, new_page(f"{url}/queues/") as page:
        page.context.add_cookies([{"name": "user", "value": "staff", "url": url}])
        with_password = url.replace("//", "//staff:secret@")  # as for Basic authentication
        page.goto(f"{with_password}/queues/dead/edit?queue=orders&number=1")
        page.locator("textarea").fill(TEXT)
        page.context.clear_cookies()
        tab = submit_without_a_session(page)
        assert len(orders.dead) == 1
        sign_in_and_submit(tab, page)
    assert (orders.get(timeout=0, auto_ack=True).body, len(orders.dead)) == (TEXT, 0)
