"""Workflows that fail once, and the helpers that redrive them."""

from embedq import RetryPolicy, first, gather, sleep, step
from tests.jobs.workflows.conftest import Service

ONCE = RetryPolicy(max_attempts=1)


def redrive(app, box, handle, **options):
    assert app.jobs.redrive([handle.id], **options) == [handle.id]
    box.run_until_idle()
    return handle.status()


def flaky_job(app):
    """Return a job that fails once, and then returns its number of runs."""
    service = Service(failures=1)
    return app.job(lambda: service(), name="flaky", retry=ONCE)  # noqa: PLW0108


def failed(box, handle):
    box.run_until(lambda: handle.status().finished)
    assert handle.status().state == "failed"
    return handle


def caught_before_a_wait(service):
    try:
        return step("work", service)
    finally:
        sleep("pause", 1)


WORK = {
    "gather": lambda child, _: gather("work", [child.call()])[0],
    "first": lambda child, _: first("work", signals=["stop"], calls=[child.call()])[1],
    "final": lambda _, service: step.using(retry=ONCE)("work", service),
    "caught": lambda _, service: caught_before_a_wait(service),
}
