"""The open waits, the backoff of a step, the log and the links on the page of a job."""

import asyncio
import logging
import re

import pytest

import embedq
import embedq.web
from embedq import RetryPolicy
from embedq.storage.read import timeline
from tests.polling import wait_until
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, links, text_of

DAILY = RetryPolicy(max_attempts=None, base="1d", cap="1d", jitter="none")


def suspended(handle, waits):
    wait_until(
        lambda: handle.status().state == "suspended" and len(handle.status().waits) == waits
    )
    return handle


def timeline_of(page):
    return re.search(r'(?s)<table class="timeline">.*?</table>', page)[0]


@pytest.fixture
def in_backoff(broker):
    """A job whose step has failed once, and will succeed."""
    errors = [OSError("connection reset")]

    def upload():
        if errors:
            raise errors.pop()
        return "uploaded"

    job = broker.job(lambda: embedq.step.using(retry=DAILY)("upload", upload), name="job")
    return suspended(job.enqueue(), 1)


@pytest.mark.parametrize("names", [["approved", "paid", "packed"], ["approved"]])
@pytest.mark.parametrize("timeline_length", [100, 1])
def test_each_open_wait_is_stated_once(broker, client, monkeypatch, names, timeline_length):
    monkeypatch.setattr(timeline, "LATEST_ENTRIES", timeline_length)

    @broker.job(name="job")
    async def job():
        await asyncio.gather(*(embedq.await_for(name, timeout="1d") for name in names))

    page = client.page("/job", id=suspended(job.enqueue(), len(names)).id)
    assert [text_of(page).count(name) for name in names] == [1] * len(names)
    assert ". The timeline shows" in text_of(page)
    assert ('href="#open-wait"' in page, page.count('id="open-wait"')) == (True, 1)


def test_backoff_is_stated_once_and_ended_by_its_button(client, in_backoff):
    page = client.page("/job", id=in_backoff.id)
    assert [text_of(page).count(text) for text in ("upload", "connection reset")] == [1, 1]
    assert "Run now" in timeline_of(page)
    assert "is due now" in client.submit(timeline_of(page)).text
    assert in_backoff.result(60) == "uploaded"
    assert "Run now" not in client.page("/job", id=in_backoff.id)


def test_button_of_a_backoff_has_the_guards_of_other_actions(broker, dashboard, in_backoff):
    read_only = Client(embedq.web.app(broker, token=TOKEN, read_only=True))
    assert "Run now" not in read_only.page("/job", id=in_backoff.id)
    signed_in = Client(dashboard, headers={})
    signed_in.page("/", token=TOKEN)
    form = timeline_of(signed_in.page("/job", id=in_backoff.id))
    assert read_only.submit(form).status_code == 403
    assert Client(dashboard, headers={}).submit(form).status_code in {401, 403}
    assert signed_in.submit(form, csrf="wrong").status_code == 403
    assert in_backoff.status().waits[0].kind == "retry"
    assert signed_in.submit(form).status_code == 200
    assert in_backoff.result(60) == "uploaded"


@pytest.mark.slow
@pytest.mark.system
def test_log_shows_the_latest_attempt_until_the_reader_scrolls(broker, dashboard):
    @broker.job(retry=DAILY, job_logs="info")
    def job():
        for row in range(60):
            logging.getLogger("shop").info("row %d", row)
        raise OSError("connection reset")

    def wait_for_attempt(number):
        wait_until(lambda: (number, "row 59") in [(r.attempt, r.message) for r in handle.logs()])
        wait_until(lambda: handle.status().state == "retrying")

    def run_attempt(number):
        broker.jobs.run_now([handle.id])
        wait_for_attempt(number)

    def offset_of(number):
        """Return the distance in pixels from the top of the log to the heading of an attempt."""
        heading = page.locator("pre.log").get_by_text(f"Attempt {number}", exact=True)
        return heading.bounding_box()["y"] - page.locator("pre.log").bounding_box()["y"]

    handle = job.enqueue()
    wait_for_attempt(1)
    run_attempt(2)
    with open_page(dashboard) as page:
        page.goto(f"job?id={handle.id}")
        page.get_by_role("button", name="Live").click()  # only this test updates the page
        assert 0 <= offset_of(2) < 30
        run_attempt(3)
        assert page.evaluate("refresh()") == ""
        assert 0 <= offset_of(3) < 30
        page.locator("pre.log").evaluate("log => { log.scrollTop = 0; }")
        run_attempt(4)
        assert page.evaluate("refresh()") == ""
        assert 0 <= offset_of(1) < 30 < offset_of(4)


@pytest.mark.slow
@pytest.mark.system
def test_actions_for_a_suspended_job_fit_a_phone(dashboard, in_backoff):
    with open_page(dashboard, viewport={"width": 375, "height": 700}) as page:
        for url in ("jobs", f"job?id={in_backoff.id}"):
            page.goto(url)
            boxes = [each.bounding_box() for each in page.locator(".button:visible").all()]
            assert max(box["x"] + box["width"] for box in boxes) <= 375, url


def failed_division(broker, divisor):
    job = broker.job(lambda divisor: 6 // divisor, name="divide", retry=RetryPolicy(1))
    handle = job.enqueue(divisor)
    wait_until(lambda: handle.status().state == "failed")
    return handle


def test_failed_job_links_to_editing_its_arguments(broker, client):
    handle = failed_division(broker, 0)
    form = client.follow(client.page("/job", id=handle.id), "/dead/edit")
    assert client.submit(form, body='{"job": "divide", "args": [2]}').status_code == 200
    [job] = wait_until(lambda: broker.jobs.list(state="succeeded"))
    assert broker.get_job(job.id).result() == 3
    assert links(client.page("/job", id=job.id), "/dead/edit") == []


@pytest.mark.parametrize(("size", "read_only"), [(1, True), (70_000, False)])
def test_job_page_has_no_link_to_an_edit_that_is_refused(broker, size, read_only):
    client = Client(embedq.web.app(broker, token=TOKEN, read_only=read_only))
    page = client.page("/job", id=failed_division(broker, "x" * size).id)
    assert links(page, "/dead/letter")
    assert links(page, "/dead/edit") == []
