"""Logging of failed attempts."""

import logging

import pytest

from embedq import Broker
from embedq.workers.failure_log import MAX_RECORDS, WINDOW_S
from tests.workers.process_app import App, until

FAILING = """
broker = Broker(FOLDER / "app.db", redact=["secret-[0-9]+"])
jobs = broker.queue("jobs", retry=RetryPolicy(max_attempts=2, base=0.01, jitter="none"))

@jobs.consumer({options})
{keyword} work(body):
    raise ValueError("secret-123" + chr(27))
"""


def attempt_records(caplog):
    return [record for record in caplog.records if record.name == "embedq.attempts"]


@pytest.mark.parametrize(
    ("keyword", "options"),
    [
        ("def", ""),
        ("async def", ""),
        ("def", "batch=2"),
        pytest.param("def", "pool='process'", marks=pytest.mark.slow),
    ],
)
def test_each_failed_attempt_is_logged_in_the_application(tmp_path, caplog, keyword, options):
    with App(tmp_path, FAILING.format(keyword=keyword, options=options)) as app:
        receipt = app.module.jobs.put(1)
        app.wait("jobs")
    records = attempt_records(caplog)
    assert [(r.embedq["attempt"], r.embedq["delay_s"]) for r in records] == [(1, 0.01), (2, None)]
    for record in records:
        first, *traceback, last = record.getMessage().splitlines()
        assert record.levelno == logging.WARNING
        assert "'jobs'" in first
        assert receipt.id in first
        assert traceback[1].endswith("in work")
        assert last.startswith("ValueError: [hidden]")
        assert "\x1b" not in last
    assert "secret-123" not in caplog.text


def test_rate_limit_counts_suppressed_failures(clock, caplog):
    with Broker(":memory:", clock=clock) as broker:
        queue = broker.queue("jobs", max_attempts=1)
        queue.consumer(lambda number: 1 / number)
        for excess in (7, 3):
            queue.put_many([0, 1] * (MAX_RECORDS + excess))
            until(lambda: not queue.stats().stored)
            clock.advance(WINDOW_S + 1)
    fields = [record.embedq for record in attempt_records(caplog)]
    assert sum("id" in each for each in fields) == 2 * MAX_RECORDS
    assert [each["suppressed"] for each in fields if "suppressed" in each] == [7, 3]


def test_failure_of_a_lost_lease_is_not_logged(env, caplog):
    def handle(number: int, delivery):
        if number == 1:
            env.engine.settle_by_id(env.group, delivery.seq)
            env.until(lambda: not delivery.lease.is_held)
        if delivery.attempt == 1:
            raise ValueError(f"failure {number}")

    env.put(b"1", b"2")
    env.consume(handle)
    env.until(env.drained)
    (record,) = [each for each in caplog.records if each.name == "embedq.attempts"]
    assert "failure 2" in record.getMessage()
