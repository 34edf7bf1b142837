"""An operator's tasks in Chromium, with a process pool, under a prefix and behind a TLS proxy."""

from contextlib import ExitStack

import httpx
import pytest
import trustme

from embedq import Broker
from tests.app.web_server import run_server
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import new_page
from tests.web.harness import TOKEN, dead_letter
from tests.web.nginx import run_nginx

pytestmark = [pytest.mark.slow, pytest.mark.system]

TLS_SERVER = """
listen 127.0.0.1:LISTEN ssl;
ssl_certificate server.pem;
ssl_certificate_key server.pem;
location /queues/ {
    proxy_pass UPSTREAM;
    proxy_set_header Host $host:$server_port;
    proxy_set_header X-Forwarded-Proto $scheme;
}
"""
APPLICATION = ["uvicorn", "--port", "PORT", "tests.web.operated_app:app"]
STANDALONE = ["embedq", "web", "--port", "PORT", "--root-path", "/queues"]


@pytest.fixture
def servers(location, tmp_path):
    """Run the application, `embedq web` and nginx. Yield a client and the dashboards' URLs."""
    with ExitStack() as stack:
        urls = {}
        for name, command in (("mounted", APPLICATION), ("standalone", STANDALONE)):
            (tmp_path / name).mkdir()
            variables = {"EMBEDQ_PATH": str(location), "EMBEDQ_WEB_TOKEN": TOKEN}
            _, port = stack.enter_context(run_server(tmp_path / name, command, **variables))
            urls[name] = f"http://127.0.0.1:{port}"
        yield stack.enter_context(Broker(location, role="client")), urls


def confirm(page, action):
    page.locator(f"a[href*='{action}?']").first.click()
    with page.expect_navigation():
        page.get_by_role("dialog").get_by_role("button").click()


def open_job(page, job):
    page.get_by_role("navigation", name="Main").get_by_role("link", name="Jobs").click()
    page.locator(f"a[href*='/job?id={job.id}']").first.click()


def wait_for_state(job, state):
    wait_until(lambda: job.status().state == state)


def operate(page, broker, folder):
    """Redrive, purge, cancel and signal, and compare the database after each action."""
    charge, approve = (broker.jobs.named(name, queue="charge") for name in ("charge", "approve"))
    failed, other = (charge.enqueue(order) for order in (4711, 4712))
    cancelled, waiting = (approve.enqueue() for _ in range(2))
    orders = broker.queue("orders")
    dead_letter(orders, "refused")
    orders.put("waiting")
    for job in (failed, other):
        wait_for_state(job, "failed")
    for job in (cancelled, waiting):
        wait_for_state(job, "suspended")

    open_job(page, failed)
    page.get_by_text("the bank is closed").first.wait_for()
    (folder / "bank-is-open").touch()
    confirm(page, "/redrive")
    wait_for_state(failed, "succeeded")
    assert (failed.result(TIMEOUT_S), other.status().state) == (4711, "failed")

    page.get_by_role("navigation", name="Main").get_by_role("link", name="Dead letters").click()
    page.locator("tr", has_text="orders").get_by_role("link", name="ValueError").click()
    confirm(page, "/dead/purge")
    assert (len(orders.dead), orders.stats().length, other.status().state) == (0, 1, "failed")

    open_job(page, cancelled)
    confirm(page, "/job/cancel")
    assert (cancelled.status().state, waiting.status().state) == ("cancelled", "suspended")

    open_job(page, waiting)
    page.get_by_role("link", name="Send signal").first.click()
    page.get_by_label("Value", exact=True).fill("250")
    with page.expect_navigation():
        page.get_by_role("button", name="Send signal").click()
    amount, pid = waiting.result(TIMEOUT_S)
    assert amount == 250
    assert pid not in {each.pid for each in broker.workers()}, "it ran outside the pool"


@pytest.mark.long
@pytest.mark.parametrize("upstream", ["mounted", "standalone"])
def test_main_tasks_behind_a_tls_proxy(servers, tmp_path, upstream):
    broker, urls = servers
    certificate = trustme.CA().issue_cert("127.0.0.1")
    certificate.private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    with (
        run_nginx(tmp_path, TLS_SERVER.replace("UPSTREAM", urls[upstream])) as port,
        new_page(f"https://127.0.0.1:{port}/queues/", ignore_https_errors=True) as page,
    ):
        page.goto("jobs")
        page.get_by_label("Access token").fill(TOKEN)
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("navigation", name="Main").wait_for()
        assert page.url == f"https://127.0.0.1:{port}/queues/jobs"
        cookies = page.context.cookies()
        assert {(each["path"], each["secure"]) for each in cookies} == {("/queues", True)}

        operate(page, broker, tmp_path / "mounted")

        def statuses_of_copied_cookies():
            copied = "; ".join(f"{each['name']}={each['value']}" for each in cookies)
            headers = {"Host": f"127.0.0.1:{port}", "Cookie": copied}
            options = {"headers": headers, "timeout": TIMEOUT_S}
            return [httpx.get(f"{url}/queues/", **options).status_code for url in urls.values()]

        assert statuses_of_copied_cookies() == [200, 200]
        page.get_by_role("button", name="Sign out").click()
        page.get_by_label("Access token").wait_for()
        assert statuses_of_copied_cookies() == [401, 401]
        page.context.add_cookies(cookies)
        assert page.goto("jobs").status == 401
