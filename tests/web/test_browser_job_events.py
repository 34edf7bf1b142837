"""The job page follows its job, in headless Chromium."""

import threading

import pytest

import embedq
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import open_page

pytestmark = [pytest.mark.slow, pytest.mark.system]

MARKUP = "<img data-injected src=x>"


def without_periodic_updates(route):
    """Leave only the events to update the page."""
    response = route.fetch()
    body = response.text().replace('data-refresh="2000"', 'data-refresh="86400000"')
    route.fulfill(response=response, body=body)


def test_progress_children_and_state_change_while_the_user_types(broker, dashboard):
    proceed = threading.Semaphore(0)
    child = broker.job(lambda: embedq.wait_for("go"), name="child")

    @broker.job(name="report")
    def report():
        def work():
            for done in (1, 2):
                embedq.current_job().progress(done, 4, MARKUP)
                assert proceed.acquire(timeout=2 * TIMEOUT_S)

        embedq.step("work", work)
        embedq.gather("all", [child.call(), child.call()])

    handle = report.enqueue()
    wait_until(lambda: handle.status().progress)
    with open_page(dashboard) as page:
        page.route("**/queues/job?id=*", without_periodic_updates)
        page.goto(f"job?id={handle.id}")
        page.locator("progress[value='1']").wait_for()
        page.locator("#search").fill("half a wo")
        proceed.release()
        page.locator("progress[value='2']").wait_for()
        proceed.release()
        page.locator(".note", has_text="0 of 2 succeeded").wait_for()
        first, second = (broker.get_job(each.id) for each in broker.jobs.list(name="child"))
        first.signal("go")
        page.locator(".note", has_text="1 of 2 succeeded").wait_for()
        second.signal("go")
        page.locator(".heading").get_by_text("succeeded").wait_for()
        page.keyboard.type("rd")
        assert page.locator("#search").input_value() == "half a word"
        assert page.locator("[data-injected]").count() == 0


def test_counts_and_the_end_of_a_batch_appear(broker, dashboard):
    call = broker.job(lambda: None, name="call").using(delay="1h")
    batch = broker.jobs.enqueue_batch([call.call(), call.call()])
    first, second = (broker.get_job(each.id) for each in broker.jobs.list(name="call"))
    with open_page(dashboard) as page:
        page.route("**/queues/job?id=*", without_periodic_updates)
        page.goto(f"job?id={batch.id}")
        page.locator(".note", has_text="0 of 2 succeeded").wait_for()
        first.run_now()
        page.locator(".note", has_text="1 of 2 succeeded").wait_for()
        second.run_now()
        page.locator(".heading").get_by_text("succeeded").wait_for()
