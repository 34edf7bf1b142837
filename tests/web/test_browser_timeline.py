"""The timeline and the duration of a job in Chromium, compared with the database."""

import asyncio
from contextlib import suppress

import pytest

import embedq
import embedq.web
from embedq import RetryPolicy, astep, step
from embedq.support.humanize import elapsed
from tests.cli.conftest import Command
from tests.jobs import deploy
from tests.jobs.conftest import deploy_pool, job_folder, job_location  # noqa: F401
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import open_page
from tests.web.harness import TOKEN

pytestmark = [pytest.mark.slow, pytest.mark.system]

#: The text before the outcome, and the outcome, of each row of the timeline.
ROWS = """() => [...document.querySelectorAll('.timeline tbody tr')].map(row => [
    row.querySelector('th').innerText.replace(/\\s+/g, ' ').trim(),
    row.querySelector('.status').innerText.trim()])"""


def charge():
    if not (deploy.folder() / "repaired").exists():
        raise ValueError("card <b>declined</b>")
    wait_until((deploy.folder() / "charged").exists)


def order():
    step("reserve", int)
    step("charge", charge)
    embedq.wait_for("shipped")
    with suppress(ValueError):
        step("notify", int, "x")


async def async_order():
    await astep("reserve", int)
    await astep("charge", asyncio.to_thread, charge)
    await embedq.await_for("shipped")
    with suppress(ValueError):
        await astep("notify", int, "x")


def declare(broker, pool):
    if pool == "asyncio":
        return broker.job(async_order, name="order", retry=RetryPolicy(1))
    return broker.job(order, name="order", pool=pool, retry=RetryPolicy(1))


def outcomes(page):
    return [outcome for _, outcome in page.evaluate(ROWS)]


@pytest.mark.long
@pytest.mark.parametrize("pool", ["process", "thread", "asyncio"])
def test_failed_and_running_steps_a_redrive_and_the_duration(deploy_pool, job_location, pool):  # noqa: F811
    broker, job = deploy_pool(declare, pool)
    broker.start()
    handle = job.enqueue()

    def listed():
        shown = Command(job_location).json("jobs", "show", handle.id)
        return [each["outcome"].capitalize() for each in shown["timeline"]["entries"]]

    wait_until(lambda: handle.status().state == "failed")
    with open_page(embedq.web.app(broker, token=TOKEN)) as page:
        page.goto(f"job?id={handle.id}")
        assert outcomes(page) == listed() == ["Succeeded", "Failed"]
        assert page.evaluate(ROWS)[1][0].endswith(
            "charge in attempt 1 of the job ValueError: card <b>declined</b>"
        )

        (deploy.folder() / "repaired").touch()
        broker.jobs.redrive([handle.id])
        page.reload()
        page.locator(".timeline .status", has_text="Running").wait_for()
        assert outcomes(page) == listed() == ["Succeeded", "Failed", "Redriven", "Running"]
        started = handle.status().started_at

        (deploy.folder() / "charged").touch()
        wait_until(lambda: handle.status().state == "suspended")
        handle.signal("shipped")
        handle.result(TIMEOUT_S)
        page.reload()
        ending = ["Redriven", "Succeeded", "Received", "Failed"]
        assert outcomes(page)[2:] == listed()[2:] == ending

        status = handle.status()
        assert status.started_at <= started < status.steps[1].finished_at
        assert status.duration_s == (status.finished_at - status.started_at).total_seconds()
        assert broker.jobs.stats()[0].total_s == pytest.approx(status.duration_s, abs=0.05)
        duration = elapsed(status.duration_s)
        assert page.locator("dt:text-is('Duration') + dd").inner_text() == duration
        assert duration in Command(job_location).ok("jobs", "list")
        page.goto("jobs")
        assert page.locator("td[data-label=Duration]").inner_text() == duration


worker = deploy.declare_in_worker()
