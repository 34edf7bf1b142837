"""Queue statuses, charts and schedules agree with the database, also on a phone."""

import re
from datetime import UTC, datetime

import pytest

from embedq import Broker, RetryPolicy
from embedq.testing import Sandbox
from embedq.web.monitor import Monitor, rate
from tests.web.browser import open_page

EVENING = datetime(2027, 1, 30, 21, 0, tzinfo=UTC)
PHONE = {"width": 390, "height": 800}


@pytest.fixture
def box():
    with Sandbox(start=EVENING) as active:
        yield active


@pytest.fixture
def broker(box, path):
    return Broker(path)


@pytest.fixture
def status(broker, dashboard, clock):
    """Return a function that takes the dashboard's next sample, and returns a queue's labels."""
    monitor = dashboard.shared.monitor = Monitor(dashboard.shared.source, clock.monotonic)

    def sample(queue):
        clock.advance(2)
        snapshot = monitor.snapshot()
        return [each.label for each in monitor.alerts(snapshot, snapshot.stats.queue(queue.name))]

    return sample


def test_messages_that_leave_without_a_consumer_do_not_change_the_status(
    box, dashboard, orders, status
):
    orders.group(start="beginning")
    cancelled = orders.put("cancelled")
    orders.put("expired", ttl="1m")
    orders.put("waiting")
    assert status(orders) == ["No consumer"]
    assert orders.cancel(cancelled.id)
    assert status(orders) == ["No consumer"]
    box.advance("2m")
    assert len(orders.dead) == 1
    assert status(orders) == ["No consumer"]
    assert rate(dashboard.shared.monitor.history("orders"), "failed") == 0
    orders.purge()
    orders.put("waiting")
    assert status(orders) == ["No consumer"]


def test_external_reader_counts_as_a_consumer(broker, orders, status):
    receipts = [orders.put(number) for number in range(3)]
    admin = broker.backend.admin
    admin.feed_register("orders", "spark", "beginning", None)
    assert status(orders) == ["No consumer"]
    admin.feed_commit("orders", "spark", broker.backend.ids.decode(receipts[0].id))
    assert status(orders) == ["Active"]


def listed(page):
    return page.locator("tbody tr").evaluate_all("rows => rows.map(row => row.dataset.id)")


def check_queue_status(page, box, orders, status):
    orders.group(start="beginning")
    cancelled = orders.put("cancelled")
    orders.put_many(range(3), ttl="1m")
    orders.put("waiting")
    status(orders)
    page.goto(f"message?id={cancelled.id}")
    page.get_by_role("link", name="Cancel").click()
    with page.expect_navigation():
        page.get_by_role("dialog").get_by_role("button").click()
    for length, dead in ((4, 0), (1, 3)):
        status(orders)
        page.goto(".")
        row = page.locator("tr[data-id=orders]")
        assert (orders.stats().length, orders.stats().dead) == (length, dead)
        assert row.locator(".badge").all_inner_texts() == ["No consumer"]
        cells = [row.locator(f"[data-label='{name}']") for name in ("Backlog", "Failed/s", "Dead")]
        assert [cell.inner_text() for cell in cells] == [str(length), "0", str(dead)]
        box.advance("2m")


def check_chart(page, box, broker):
    @broker.job(name="broken", retry=RetryPolicy(1))
    def broken():
        raise OSError

    for pause in ("1m", "10m", "1m"):
        broken.enqueue()
        box.advance(pause)
    intervals = broker.jobs.history("broken")
    expected = [index for index, each in enumerate(intervals) if each.failures]
    page.goto("jobs/stats?name=broken")
    drawn = []
    for line in page.locator(".chart", has_text="Duration").locator("polyline").all():
        xs = map(int, re.findall(r"(\d+),", line.get_attribute("points")))
        drawn.append(sorted({round(x * (len(intervals) - 1) / 1000) for x in xs}))
        assert line.evaluate("line => getComputedStyle(line).stroke") != "none"
    assert drawn == [expected[:2], expected[2:]]


def check_schedules(page, box, broker):
    @broker.job(name="report")
    def report(region): ...

    for name in ("eu", "eu-west"):
        broker.jobs.set_schedule(name, report, "@hourly", args=[name])
    broker.jobs.set_schedule("past", report, "@daily", args=["past"], start=0, end=86_400)
    report.enqueue("by hand")
    box.advance("2h")
    page.goto("schedules")
    for schedule in broker.jobs.schedules():
        pause = page.locator(f"tr[data-id={schedule.name}]").get_by_role("button", name="Pause")
        assert pause.count() == (not schedule.ended)
    page.get_by_role("link", name="eu", exact=True).click()
    page.wait_for_url("**/jobs?*")
    runs = [job.id for job in broker.jobs.list() if job.args == ["eu"]]
    assert listed(page) == runs != []


@pytest.mark.slow
@pytest.mark.system
def test_statuses_charts_and_schedules_in_a_browser(box, broker, dashboard, orders, status):
    with open_page(dashboard) as page:
        check_queue_status(page, box, orders, status)
        check_chart(page, box, broker)
        check_schedules(page, box, broker)


@pytest.mark.slow
@pytest.mark.system
def test_statistics_can_be_sorted_and_times_are_exact_on_a_phone(box, broker, dashboard):
    @broker.job(name="frequent")
    def frequent(): ...

    @broker.job(name="broken", retry=RetryPolicy(1))
    def broken():
        raise OSError

    broker.jobs.enqueue_many(frequent.call() for _ in range(3))
    failed = broken.using(delay="5m").enqueue()
    box.advance("10m")
    stats = broker.jobs.stats()
    with open_page(dashboard, viewport=PHONE, has_touch=True, timezone_id="UTC") as page:
        page.goto("jobs/stats")
        for label, key in (("Attempts", "count"), ("Failures", "failures")):
            with page.expect_navigation():
                page.get_by_role("link", name=label, exact=True).tap()
            assert listed(page) == [s.name for s in sorted(stats, key=lambda s: -getattr(s, key))]
        assert page.locator("tbody td:visible").count() == page.locator("tbody td").count()

        page.goto("jobs?name=broken")
        after = "times => times.map(time => getComputedStyle(time, '::after').content)"
        shown = page.locator("tbody time:visible").evaluate_all(after)
        job = failed.status()
        for text, time in zip(shown, (job.finished_at, job.enqueued_at), strict=True):
            assert f"{time:%Y-%m-%d %H:%M:%S} UTC" in text
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]

        for width in (320, 390, 761, 961, 1000, 1121):
            page.set_viewport_size({"width": width, "height": 800})
            clipped = page.locator("#navigation").evaluate("n => n.scrollWidth - n.clientWidth")
            assert clipped == 0, width
