"""The dashboard in headless Chromium."""

import logging
import os
import threading

import pytest

from tests.polling import wait_until
from tests.web.browser import open_page
from tests.web.harness import TOKEN, crawl, dead_letter, fill_every_field

pytestmark = [pytest.mark.slow, pytest.mark.system]

MARKUP = "\"'></title></textarea></pre><img data-injected src=x onerror=alert(1)>{{7*7}}"


def test_find_a_failure_read_its_traceback_and_redrive_it(dashboard, orders):
    for number in range(3):
        dead_letter(orders, f"\norder\xa0{number}\n")
    with open_page(dashboard) as page:
        assert TOKEN not in page.url
        page.get_by_label("3 dead letters in orders").click()
        page.get_by_role("link", name="ValueError").click()
        page.locator("tr", has_text="order 2").get_by_role("link").click()
        traceback = page.locator(".attempt .traceback").inner_text()
        assert "in charge_card\n    raise error\nValueError: card declined" in traceback

        page.get_by_role("link", name="Purge").click()
        page.get_by_role("dialog").wait_for()
        page.keyboard.press("Enter")  # the focus starts on Back
        page.get_by_role("dialog").wait_for(state="hidden")
        assert len(orders.dead) == 3

        page.get_by_role("link", name="Edit body").click()
        page.locator("#body").fill(page.locator("#body").input_value() + "fixed")
        page.get_by_role("button", name="Redrive with this body").click()
        page.get_by_text("1 dead letter redriven").wait_for()
        assert orders.get(timeout=0, auto_ack=True).body == "\norder\xa02\nfixed"

        page.get_by_role("link", name="Redrive").click()
        page.get_by_role("dialog", name="Redrive 2 dead letters?").get_by_role("button").click()
        page.get_by_text("No dead letters").wait_for()
    assert (orders.stats().length, len(orders.dead)) == (2, 0)


@pytest.mark.long
def test_markup_stays_text_and_fits_a_phone_on_every_page(broker, dashboard, client):
    fill_every_field(broker, MARKUP, MARKUP)
    pages = crawl(client, "/") | {"/?filter=" + MARKUP: client.page("/", filter=MARKUP)}
    assert [url for url, source in pages.items() if "<img data-injected" in source] == []
    # For each kind of page, open the one that shows the most user-supplied fields.
    ranked = sorted(pages, key=lambda url: pages[url].count("data-injected"))
    urls = {url.partition("?")[0]: url for url in ranked}
    with open_page(dashboard, viewport={"width": 375, "height": 700}) as page:
        for kind, url in urls.items():
            page.goto(f".{url}")
            assert page.evaluate("refresh()") == ""
            assert page.locator("[data-injected]").count() == 0, url
            assert MARKUP in page.inner_text("main") or kind == "/message/cancel", url
            assert page.evaluate("document.documentElement.scrollWidth") == 375, url


def test_live_updates_keyboard_and_theme(broker, dashboard, orders):
    broker.queue("audit")
    background = "getComputedStyle(document.body).backgroundColor"
    with open_page(dashboard, color_scheme="dark") as page:
        page.keyboard.type("jj")
        receipt = orders.put("hello")
        page.locator("tr:first-child", has_text="No consumer").wait_for()
        assert page.locator(":focus").inner_text() == "orders"  # although its row has moved

        dark = page.evaluate(background)
        page.get_by_label("Switch theme").click()
        page.keyboard.type("gw")
        page.wait_for_url("**/workers")
        assert page.evaluate(background) != dark

        page.keyboard.type(f"/{receipt.id}\n")
        page.get_by_text("hello").wait_for()
        orders.get().ack()
        page.get_by_text("no longer stored").wait_for()
        assert page.get_by_text("hello").is_visible()


def test_find_why_a_job_waits_and_what_the_workers_do(broker, dashboard):
    finish = threading.Event()
    proceed, log = threading.Event(), logging.getLogger("shop")

    @broker.job(name="charge", concurrency=2, job_logs="info")
    def job(order):
        log.info("charging %s", MARKUP)
        proceed.wait()
        log.warning("the bank is slow")
        finish.wait()

    first, second = (job.using(ordering_key="account").enqueue(order) for order in (1, 2))
    try:
        wait_until(lambda: first.status().state == "running")
        with open_page(dashboard) as page:
            page.get_by_role("link", name="Jobs", exact=True).click()
            page.locator("tr", has_text="order=2").get_by_role("link").first.click()
            assert "has the same ordering key" in page.locator("#why").inner_text()
            page.locator("#why").get_by_role("link").click()
            page.wait_for_url(f"**/job?id={first.id}")
            page.get_by_text(f"host-{os.getpid()}").wait_for()
            page.locator("#log").get_by_text(f"charging {MARKUP}").wait_for()
            proceed.set()
            page.locator("#log").get_by_text("WARNING shop: the bank is slow").wait_for()
            assert page.locator("[data-injected]").count() == 0

            page.get_by_role("link", name="Workers").click()
            card = page.locator(".card", has_text=f"pid {os.getpid()} on {os.uname().nodename}")
            assert first.id[-8:] in card.locator(".running tbody").inner_text()
            finish.set()
            second.result(60)
            card.locator(".running").wait_for(state="detached")
    finally:
        proceed.set()
        finish.set()
