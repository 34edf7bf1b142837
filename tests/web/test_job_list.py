"""Search, filters, counts and selections on the Jobs page, and the outcomes of schedules."""

import re
from datetime import UTC, datetime

import pytest

import embedq.web
from embedq import Broker, RetryPolicy
from embedq.storage.read import job_scan, jobs as job_queries
from embedq.testing import Sandbox
from embedq.web.views import job_list
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, links, text_of

EVENING = datetime(2027, 1, 30, 21, 0, tzinfo=UTC)


@pytest.fixture
def box():
    with Sandbox(start=EVENING) as active:
        yield active


@pytest.fixture
def broker(box, path):
    return Broker(path, redact_args=["password"])


@pytest.fixture
def errors():
    """The exceptions that the next calls of `confirm` raise."""
    return []


@pytest.fixture
def confirm(broker, errors):
    retry = RetryPolicy(2, base="1h", cap="1h", jitter="none")

    @broker.job(name="confirm", retry=retry, result_ttl="2h")
    def job(order=0, password=""):
        if errors:
            raise errors.pop()

    return job


def rows(page):
    return re.findall(r'<tr data-id="(.*?)"', page)


def test_failure_of_last_night_is_found_after_its_result_has_expired(client, box, confirm, errors):
    errors.append(OSError("smtp down for hunter2"))
    flaky, _ = confirm.enqueue(4711, "hunter2"), confirm.enqueue(4712)
    box.advance("11h")
    late = confirm.enqueue(4713)
    page = client.page("/jobs", state="errors", period="12h")
    assert rows(page) == [flaky.id]
    assert "Succeeded 1 Failed 0 Cancelled 0 Had errors 1" in text_of(page)
    assert "Failed 11h ago : OSError: smtp down for [hidden]" in text_of(page)
    detail = text_of(client.follow(page, "/job"))
    assert all(text in detail for text in ("has expired", "Attempt 1", "raise errors.pop()"))
    assert "hunter2" not in page + detail
    assert rows(client.page("/jobs", period="1h")) == [late.id]
    assert rows(client.page("/jobs", until="2027-01-30T23:00+01:00")) == [flaky.id]
    assert "4711" not in (text_of(page) + detail).replace(flaky.id, "")
    for text in ("SMTP", f"…{flaky.id[-8:]}"):
        assert rows(client.page("/search", q=text)) == [flaky.id]
    assert rows(client.page("/jobs", search="hunter2")) == []


@pytest.mark.parametrize(
    "params",
    [
        {"since": "monday"},
        {"period": "2h"},
        {"search": "x" * 201},
        {"since": "2028-01-01", "until": "2027-01-01"},
    ],
    ids=range(4),
)
def test_invalid_filter_is_a_bad_request(client, params):
    assert client.get("/jobs", **params).status_code == 400


@pytest.mark.parametrize(
    ("params", "advice", "link"),
    [
        ({"name": "conf"}, "Did you mean confirm", "name=confirm"),
        ({"search": "number=4711"}, "Search for the value alone: 4711", "search=4711"),
    ],
)
def test_empty_result_links_to_a_filter_that_matches(client, confirm, params, advice, link):
    handle = confirm.enqueue(4711)
    page = client.page("/jobs", **params)
    assert advice in text_of(page)
    assert f'href="/jobs?{link}"' in page
    assert client.all_rows(f"/jobs?{link}") == [handle.id]


def test_search_box_finds_an_argument_that_looks_like_an_id(client, confirm):
    handle = confirm.enqueue("c0ffee00" * 4)
    assert rows(client.page("/search", q="c0ffee00" * 4)) == [handle.id]


def test_unfinished_search_has_a_link_that_continues_it(client, broker, confirm, monkeypatch):
    for module, name in ((job_scan, "_SCAN_S"), (job_list, "SEARCH_S"), (job_list, "_COUNT_S")):
        monkeypatch.setattr(module, name, 0)
    wanted = confirm.enqueue(4711)
    broker.jobs.enqueue_many(map(confirm.call, range(600)))
    assert "Continue searching" in client.page("/jobs", search="4711")
    assert client.all_rows("/jobs?search=4711") == [wanted.id]
    assert "Queued 256+" in text_of(client.page("/jobs"))


@pytest.mark.parametrize(
    ("action", "states"),
    [
        ("run", ["failed", "succeeded", "queued", "delayed"]),
        ("redrive", ["queued", "succeeded", "delayed", "delayed"]),
        ("cancel", ["failed", "succeeded", "cancelled", "delayed"]),
    ],
)
def test_action_changes_only_suitable_selected_jobs(client, box, confirm, errors, action, states):
    errors.append(OSError())
    handles = [confirm.using(max_attempts=1).enqueue(n) for n in range(2)]
    box.run_until_idle()
    handles += [confirm.using(delay="1d").enqueue(n) for n in range(2)]
    selected = "&".join(f"id={handle.id}" for handle in handles[:3])
    question = client.page(f"/jobs/{action}?{selected}&search=confirm")
    assert "skips 2 selected jobs" in question
    response = client.submit(question)
    assert response.url.params["search"] == "confirm"
    assert "1 job " in text_of(response.text)
    assert [handle.status().state for handle in handles] == states
    assert "Select at least one" in client.page(f"/jobs/{action}")


def test_all_pages_selects_the_jobs_that_the_confirmation_counted(client, broker, confirm):
    later = confirm.using(delay="1d")
    broker.jobs.enqueue_many(later.call(f"{'ab'[n % 2]}-region") for n in range(60))
    question = client.page("/jobs/run", all=1, search="a-region")
    later.enqueue("a-region")
    assert "30 jobs due now" in client.submit(question).text
    assert broker.jobs.counts()["delayed"] == 31


def test_run_now_on_the_page_of_a_job(client, broker, confirm):
    handle = confirm.using(delay="1d").enqueue()
    page = client.page("/job", id=handle.id)
    read_only = Client(embedq.web.app(broker, token=TOKEN, read_only=True))
    assert "Run now" not in read_only.page("/jobs") + read_only.page("/job", id=handle.id)
    assert read_only.post("/jobs/run", ids=handle.id).status_code == 403
    assert "is due now" in client.submit(page).text
    assert "Not changed" in client.submit(page).text
    assert handle.status().state == "queued"


def test_schedule_shows_the_outcome_of_its_last_run(client, box, broker, confirm, errors):
    errors += [OSError(), OSError()]
    broker.jobs.set_schedule("nightly", confirm, "0 3 * * *")
    box.advance("8h")
    page = client.page("/schedules")
    assert re.search("Failing .* Failed 2h ago", text_of(page))
    assert "OSError" in client.follow(page, "/job")
    box.advance("1d")
    box.advance("5h")
    page = client.page("/schedules")
    assert re.search("Active .* Succeeded 7h ago", text_of(page))
    assert links(page, "/job") == []


def test_schedule_shows_its_bounds_and_that_it_has_ended(client, box, broker, confirm):
    broker.jobs.set_schedule("past", confirm, "@daily", start=0, end=86_400)
    page = text_of(client.page("/schedules"))
    assert re.search("Ended .*from 1970-01-01 00:00:00 UTC.*until 1970-01-02 00:00:00 UTC", page)
    assert "Overdue" not in page


def test_schedules_page_reads_only_its_own_schedules(client, broker, confirm, monkeypatch):
    for name in "dcba":
        broker.jobs.set_schedule(f"run-{name}", confirm, "0 3 * * *")
    monkeypatch.setattr("embedq.web.views.schedules.PAGE_SIZE", 2)
    read, with_last_state = [], job_queries.with_last_state
    monkeypatch.setattr(
        job_queries,
        "with_last_state",
        lambda db, record, now: read.append(record.name) or with_last_state(db, record, now),
    )
    for offset, names in ((0, ["run-a", "run-b"]), (2, ["run-c", "run-d"])):
        read.clear()
        page = client.page(f"/schedules?offset={offset}")
        assert read == sorted(set(re.findall(r"run-[a-d]\b", text_of(page)))) == names
        assert (f"offset={offset + 2}" in page) == (offset == 0)


@pytest.mark.slow
@pytest.mark.system
def test_filter_selection_and_times_in_a_browser(dashboard, box, confirm, errors):
    errors += [OSError("smtp down")] * 2
    handles = [confirm.enqueue(order) for order in (4711, 4712)]
    box.advance("30m")
    with open_page(dashboard, timezone_id="Asia/Kolkata") as page:
        page.goto("jobs")
        page.get_by_label("Period").select_option("custom")
        for start, expected in (("2027-01-31T02:31", 0), ("2027-01-31T02:30", 2)):
            page.get_by_label("From").fill(start)
            with page.expect_navigation():
                page.get_by_role("button", name="Search").click()
            assert page.locator("tbody tr").count() == expected
            assert page.get_by_label("From").input_value() == start
        assert page.evaluate("refresh()") == ""
        assert page.get_by_label("From").input_value() == start
        enqueued = page.locator("tbody time").last
        assert enqueued.get_attribute("title") == "2027-01-31 02:30:00 GMT+5:30"

        page.get_by_label(f"Select job {handles[0].id[-8:]}").check()
        page.get_by_role("button", name="Run now").click()
        page.get_by_role("dialog", name="Run 1 job now?").get_by_role("button").click()
        page.get_by_text("1 job due now").wait_for()
        box.run_until_idle()
        assert [handle.status().state for handle in handles] == ["succeeded", "retrying"]

        page.goto(f"job?id={handles[1].id}")
        for _ in range(2):
            assert "2027-01-31 03:30:00 GMT+5:30" in page.inner_text("aside")
            assert page.evaluate("refresh()") == ""


def test_error_for_an_unknown_period_lists_the_named_periods(client):
    response = client.get("/jobs?period=day")
    assert response.status_code == 400
    assert "one of: 1h, 12h" in response.text


#: The elements whose text is cut off.
CLIPPED = """() => [...document.querySelectorAll("main .line")]
    .filter(e => e.scrollWidth > e.clientWidth || e.scrollHeight > e.clientHeight)
    .map(e => e.textContent)"""


@pytest.mark.slow
def test_names_and_errors_are_readable_on_a_phone_in_the_dark_scheme(broker, box, dashboard):
    @broker.schedule("0 3 * * *", tz="Europe/Berlin")
    @broker.job(name="shop.notifications.send_order_confirmation", retry=RetryPolicy(2, base=0))
    def send():
        raise ConnectionError("the mail server did not respond within 30 seconds")

    handle = send.enqueue()
    box.run_until_idle()
    broker.jobs.stats()  # saves the history
    with open_page(dashboard, color_scheme="dark", viewport={"width": 375, "height": 700}) as page:
        for url in (f"job?id={handle.id}", "jobs/stats", "jobs"):
            page.goto(url)
            assert page.locator("main .line").count() > 0, url
            assert page.evaluate(CLIPPED) == [], url
        color = "([css, part]) => getComputedStyle(document.querySelector(css), part).color"
        muted = page.evaluate(color, [".muted", None])
        assert page.evaluate(color, ["#filters [name=search]", "::placeholder"]) == muted
        page.set_viewport_size({"width": 1280, "height": 700})
        page.goto("schedules")
        height = "css => document.querySelector(css).offsetHeight"
        assert page.evaluate(height, "td[data-label=Runs] small") < 25  # one line
        overflow = "css => (e => e.scrollWidth - e.clientWidth)(document.querySelector(css))"
        assert page.evaluate(overflow, ".card") == 0
