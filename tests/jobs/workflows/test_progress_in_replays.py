"""A replay does not report the progress that an earlier run has reported."""

import pytest

from embedq import asleep, current_job, sleep, step
from embedq.broker.admin import Admin
from tests.jobs.workflows.conftest import Service


@pytest.fixture
def reports(monkeypatch):
    stored, save = [], Admin.job_save_progress

    def record(*args):
        stored.append(args[-1].done)
        return save(*args)

    monkeypatch.setattr(Admin, "job_save_progress", record)
    return stored


def pages():
    for page in range(4):
        current_job().progress(page, 4)
        sleep(f"page-{page}", 1)
    current_job().progress(4, 4)


async def async_pages():
    for page in range(4):
        await current_job().aprogress(page, 4)
        await asleep(f"page-{page}", 1)
    await current_job().aprogress(4, 4)


@pytest.mark.parametrize("function", [pages, async_pages])
def test_each_report_is_stored_once(app, box, reports, function):
    app.job(function).enqueue().result()
    assert reports == [0, 1, 2, 3, 4]


def test_retry_reports_from_its_first_new_step_on(app, box, reports):
    services = [Service(), Service(), Service(1), Service()]

    @app.job
    def job():
        for number, service in enumerate(services):
            current_job().progress(number)
            step(f"step-{number}", service)

    job.enqueue().result()
    assert reports == [0, 1, 2, 2, 3]


def test_run_that_skips_stored_steps_reports_after_a_new_one(app, box, reports):
    unsent, flaky = [1, 2, 3], Service(1)

    def send(number):
        if number == 2:
            flaky()
        unsent.remove(number)

    @app.job
    def job():
        for number in unsent.copy():
            step(f"send-{number}", send, number)
            current_job().progress(number)

    job.enqueue().result()
    assert reports == [1, 2, 3]
