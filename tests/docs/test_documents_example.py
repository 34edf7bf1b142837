"""The document service in examples/documents."""

import asyncio
import json
import re
import runpy
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from types import SimpleNamespace

import httpx
import pytest

from tests.checkout import ROOT
from tests.docs import console
from tests.platforms import require
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import new_page
from tests.web.harness import serve

pytestmark = [pytest.mark.slow, pytest.mark.system]

FOLDER = ROOT / "examples" / "documents"
MARKUP = "<img data-injected src=x>"


@pytest.fixture
def api():
    """The mock API. It sends one summary for each `api.answers.release()`."""
    mock = runpy.run_path(str(FOLDER / "mock_api.py"))["MockApi"]()
    mock.overload_every = 1000
    mock.answers = threading.Semaphore(0)

    async def summarize(text):
        assert await asyncio.to_thread(mock.answers.acquire, timeout=TIMEOUT_S)
        return text.upper()

    mock.summarize = summarize
    return mock


@pytest.fixture
def service(api, load, monkeypatch):
    """The running service, with its sign-in links and a signed-in client for each tenant."""
    with ExitStack() as stack:
        monkeypatch.setenv("SUMMARY_API_URL", stack.enter_context(serve(api.app)))
        module = load((FOLDER / "service.py").read_text("utf-8"))
        module.__file__ = str(FOLDER / "service.py")  # index.html is next to it
        url = stack.enter_context(serve(module.app))
        stack.callback(api.answers.release, 1000)
        links = {name: f"{url}/sign-in/{token}" for token, name in module.TENANTS_BY_TOKEN.items()}
        clients = {name: stack.enter_context(new_client(url)) for name in [*links, "anonymous"]}
        for name, link in links.items():
            clients[name].get(link).raise_for_status()
        yield SimpleNamespace(
            url=url, links=links, broker=module.broker, vendor=module.vendor, **clients
        )


def new_client(url):
    return httpx.Client(base_url=url, follow_redirects=True, timeout=TIMEOUT_S, trust_env=False)


def submit(client, *pages):
    return client.post("/documents", content="\n\n".join(pages)).raise_for_status().json()["id"]


def last_event(client, document):
    stream = client.get(f"/documents/{document}/events").raise_for_status().text
    return json.loads(stream.rpartition("data: ")[2])


def test_progress_bar_advances_and_a_429_is_obeyed_without_a_failed_attempt(api, service):
    api.overload_every = 4
    pages = ["one", MARKUP, "three", "four", "five", "six"]
    with new_page(service.url) as page:
        page.set_default_timeout(TIMEOUT_S * 1000)
        page.goto(service.links["globex"])
        page.get_by_label("Document").fill("\n\n".join(pages))
        page.get_by_role("button", name="Summarize").click()
        for done in range(6):
            page.locator(f"progress[value='{done}'][max='6']").wait_for()
            assert page.get_by_role("status").inner_text() == f"{done} of 6 pages: in progress"
            if done == 2:
                page.reload()
                page.locator("progress[value='2'][max='6']").wait_for()
            api.answers.release()
        page.get_by_text("6 of 6 pages: succeeded").wait_for()
        assert page.locator("progress").evaluate("bar => bar.position") == 1
        assert page.locator("li").all_inner_texts() == [text.upper() for text in pages]
        page.locator("td", has_text="succeeded").nth(5).wait_for()
        assert page.locator("td:first-child").all_inner_texts() == pages[::-1]
        assert page.locator("[data-injected]").count() == 0

    # The mock also refuses each request that arrives before Retry-After has passed.
    assert [record.status for record in api.records] == [200, 200, 200, 429, 200, 200, 200]
    assert sorted(record.text for record in api.records) == sorted([*pages, "four"])
    jobs = [service.broker.get_job(job.id).status() for job in service.broker.jobs.list()]
    assert [job.args[1] for job in jobs if job.snoozes] == ["four"]
    assert {(job.attempts, len(job.failures)) for job in jobs if job.parent_id} == {(1, 0)}


def test_tenant_cannot_see_the_jobs_of_another(api, service):
    api.answers.release(2)
    document = submit(service.acme, "secret")
    assert last_event(service.acme, document)["summaries"] == ["SECRET"]
    assert last_event(service.globex, submit(service.globex, "own"))["summaries"] == ["OWN"]
    for client, text in ((service.acme, "secret"), (service.globex, "own")):
        assert [job["text"] for job in client.get("/jobs").json()["jobs"]] == [text]

    [job] = service.broker.jobs.list(parent=document)
    ids = (document, job.id, "unknown")
    responses = [service.globex.get(f"/documents/{each}/events") for each in ids]
    assert [response.status_code for response in responses] == [404, 404, 404]
    assert len({response.text for response in responses}) == 1

    for path in ("/", "/jobs", f"/documents/{document}/events", "/sign-in/wrong"):
        assert service.anonymous.get(path).status_code == 401
    assert service.anonymous.post("/documents", content="text").status_code == 401


def test_paid_tenant_runs_three_pages_at_once_and_free_tenant_one(api, service):
    for client in (service.globex, service.acme):
        submit(client, "a", "b", "c", "d")
    wait_until(lambda: len(api.records) >= 4)
    assert sorted(record.user for record in api.records) == ["acme", "acme", "acme", "globex"]
    waiting = service.broker.jobs.list(state="queued", limit_key="acme")
    assert [service.broker.get_job(job.id).status().quota for job in waiting] == ["vendor"]


def test_page_waits_when_the_tokens_of_the_minute_are_used(api, service):
    api.answers.release(2)
    last_event(service.acme, submit(service.acme, "x" * 4 * 9000))
    [job] = service.broker.jobs.list(parent=submit(service.globex, "short"))
    wait_until(lambda: service.broker.get_job(job.id).status().quota == "vendor")
    assert [record.tokens for record in api.records] == [9000]
    assert len(service.acme.get("/jobs").json()["jobs"]) == 1


def test_invalid_document_stores_no_job(service):
    for text, status in ((" \n\n", 422), ("a\n\n" * 101, 422), ("a\n\n" + "x" * 36_001, 413)):
        assert service.acme.post("/documents", content=text).status_code == status
    assert service.broker.jobs.list() == []


def test_one_command_serves_the_example_until_ctrl_c(tmp_path):
    require("a POSIX shell")  # Windows cannot send SIGINT.
    command = [sys.executable, "-W", "error", str(FOLDER / "run.py")]
    options = {"cwd": tmp_path, "env": console.environment(), "text": True}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options
    ) as process:
        try:
            line = process.stdout.readline()
            link = re.fullmatch(r"acme \(paid\): (http://127\.0\.0\.1:\d+)(/sign-in/\S+)\n", line)
            assert link, line
            with new_client(link[1]) as client:
                assert "<progress" in client.get(link[2]).text
                document = submit(client, "First. Second.", "Third. Fourth.")
                assert last_event(client, document)["summaries"] == ["First", "Third"]
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 0
            assert process.stdout.read().splitlines()[1:] == ["Press Ctrl-C to stop"]
        finally:
            process.kill()
