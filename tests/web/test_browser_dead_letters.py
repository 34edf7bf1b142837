"""Dead letters and bulk actions in headless Chromium, compared with the database."""

from collections import Counter
from contextlib import suppress

import pytest

from embedq import JobFailed, Reject, RetryPolicy
from tests.web.browser import open_page
from tests.web.harness import dead_letter

pytestmark = [pytest.mark.slow, pytest.mark.system]


def confirm(page, title):
    """Press the button of the open dialog, and return the level and the text of the result."""
    with page.expect_navigation():
        page.get_by_role("dialog", name=title).get_by_role("button").click()
    return result(page)


def result(page):
    notice = page.locator("main > .notice[role=status]").first
    return notice.get_attribute("class").removeprefix("notice "), notice.inner_text()


def test_actions_on_messages_change_what_the_dialog_counted(broker, dashboard):
    orders, mails = broker.queue("orders", str), broker.queue("mails")
    audit = broker.queue("audit")

    @orders.consumer(retry=RetryPolicy(1))
    def ship(problem: str):
        raise (Reject if problem.startswith("no ") else ValueError)(problem)

    def fail(problem, count):
        orders.put_many([f"{problem} {number}" for number in range(count)])
        orders.join(60)

    def stored():
        errors = (letter.attempts[-1].error for letter in orders.dead.list())
        return Counter(error.message.rpartition(" ")[0] for error in errors)

    sizes = {"card declined": 5, "test order": 4, "no address": 3, "no stock": 2}
    for problem, count in sizes.items():
        fail(problem, count)
    with open_page(dashboard) as page:
        page.goto("dead")
        rows = {problem: page.locator("tbody tr", has_text=problem) for problem in sizes}
        shown = {
            key: int(row.locator("[data-label=Count]").inner_text()) for key, row in rows.items()
        }
        assert shown == stored() == sizes

        rows["test order"].get_by_role("link", name="Purge").click()
        page.get_by_role("dialog").wait_for()
        fail("test order", 6)
        assert confirm(page, "Purge 4 dead letters?") == ("ok", "4 dead letters purged.")
        assert stored() == sizes | {"test order": 6}

        before = {letter.id: letter.detail for letter in orders.dead.list()}
        rows["no stock"].get_by_role("link", name="Redrive").click()
        assert confirm(page, "Redrive 2 dead letters?") == ("ok", "2 dead letters redriven.")
        orders.join(60)
        moved = before.keys() - {letter.id for letter in orders.dead.list()}
        assert sorted(before[id] for id in moved) == ["no stock 0", "no stock 1"]

        mails.put_many(range(5))
        page.goto("queue?name=mails")
        page.get_by_role("link", name="Purge").click()
        page.get_by_role("dialog").get_by_text("the 5 messages").wait_for()
        later = [receipt.id for receipt in mails.put_many(range(40))]
        assert confirm(page, "Purge mails?") == ("ok", "5 messages purged.")
        assert [message.id for message in mails.peek(100)] == later

        page.goto(f"message?id={later[0]}")
        page.get_by_role("link", name="Cancel message").click()
        page.get_by_role("dialog").wait_for()
        assert mails.cancel(later[0])
        level, text = confirm(page, "Cancel this message?")
        assert (level, "already cancelled" in text, mails.stats().length) == ("warning", True, 39)

        for name in ("default", "archive"):
            audit.group(name, start="end")
        dead_letter(audit, "old")
        audit.get(timeout=0, group="archive").ack()
        page.goto(f"dead/edit?queue=audit&number={audit.dead.list()[0].number}")
        assert "goes only to the group default of audit" in page.inner_text("main")
        page.locator("#body").fill("new")
        page.get_by_role("button", name="Redrive with this body").click()
        page.get_by_text("1 dead letter redriven").wait_for()
        assert audit.get(timeout=0, auto_ack=True).body == "new"
        assert audit.get_many(1, timeout=0, group="archive") == []


def test_redrives_of_jobs_say_what_happened_and_return_to_the_job(broker, dashboard):
    is_repaired = False

    @broker.job(name="charge", retry=RetryPolicy(1))
    def charge(amount: int):
        if not is_repaired or amount < 0:
            raise ValueError("card declined")
        return amount

    def fail(amount, key):
        handle = charge.using(unique_key=key).enqueue(amount)
        with suppress(JobFailed):
            handle.result(60)
        return handle

    blocked, free = fail(1, "a"), fail(2, "b")
    holder = charge.using(unique_key="a", delay="1d").enqueue(3)
    is_repaired = True
    held = "1 skipped: another call holds the unique key."
    with open_page(dashboard) as page:
        page.goto("jobs?state=failed")
        page.get_by_label("Select page").check()
        page.get_by_role("button", name="Redrive").click()
        level, text = confirm(page, "Redrive 2 jobs?")
        assert (level, text.startswith(f"1 job redriven. {held}")) == ("warning", True)
        assert "skipped" not in page.url
        assert broker.get_job(free.id).result(60) == 2

        page.goto("dead")
        page.get_by_role("link", name="Redrive").click()
        level, text = confirm(page, "Redrive 1 dead letter?")
        assert (level, text.startswith(f"0 dead letters redriven. {held}")) == ("warning", True)
        assert [job.id for job in broker.jobs.list(state="failed")] == [blocked.id]

        holder.cancel()
        page.goto(f"job?id={blocked.id}")
        page.get_by_role("link", name="Redrive").click()
        assert confirm(page, "Redrive 1 dead letter?") == ("ok", "1 job redriven.")
        assert page.url.endswith(f"/job?id={blocked.id}")
        assert broker.get_job(blocked.id).result(60) == 1

        negative = fail(-4, "c")
        page.goto(f"job?id={negative.id}")
        page.get_by_role("link", name="Edit arguments").click()
        assert page.get_by_role("link", name="Back").get_attribute("href").endswith(negative.id)
        page.locator("#body").fill(page.locator("#body").input_value().replace("-4", "4"))
        with page.expect_navigation():
            page.get_by_role("button", name="Redrive with this body").click()
        assert result(page) == ("ok", "1 job redriven.")
        assert page.url.endswith(f"/job?id={negative.id}")
        page.locator(".heading").get_by_text("Succeeded").wait_for()
        assert broker.get_job(negative.id).result(60) == 4
