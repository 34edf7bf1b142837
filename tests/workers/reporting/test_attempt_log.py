"""Logging of attempts."""

import asyncio
import io
import logging
import re

import pytest

from embedq import Broker, Reject, RetryPolicy, current_job, wait_for
from embedq.workers.reporting.attempt_log import MAX_RECORDS, WINDOW_S, AttemptLog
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
    assert [record.levelno for record in records] == [logging.WARNING, logging.ERROR]
    for record in records:
        first, *traceback, last = logging.Formatter().format(record).splitlines()
        assert "'jobs'" in first
        assert receipt.id in first
        assert traceback[1].endswith("in work")
        assert last.startswith("ValueError: [hidden]")
        assert "\x1b" not in last
    assert "secret-123" not in caplog.text


def test_rate_limit_counts_suppressed_failures(clock, caplog):
    with Broker(":memory:", clock=clock) as broker:
        queue = broker.queue("jobs", retry=RetryPolicy(base="1d", cap="1d", jitter="none"))
        queue.consumer(lambda number: 1 / number)
        for excess in (7, 3):
            queue.put_many([0, 1] * (MAX_RECORDS + excess))
            until(
                lambda: (
                    (group := queue.stats().groups[0]).waiting == group.delayed
                    and not group.leased
                )
            )
            clock.advance(WINDOW_S + 1)
    fields = [record.embedq for record in attempt_records(caplog)]
    assert sum("id" in each for each in fields) == 2 * MAX_RECORDS
    assert [each["suppressed"] for each in fields if "suppressed" in each] == [7, 3]


def fail_twice():
    """Return the events of a message that fails both of its attempts."""
    notices = []
    with Broker(":memory:") as broker:
        broker.on("*", notices.append)
        queue = broker.queue("q", retry=RetryPolicy(max_attempts=2, base=0, cap=0))
        queue.consumer(lambda number: 1 / number)
        queue.put(0)
        broker.join(60)
    return [each for each in notices if each.name in ("handler_failed", "dead")]


def test_each_event_of_a_failure_has_one_record_on_the_embedq_logger(caplog):
    caplog.set_level(logging.INFO)
    notices = fail_twice()
    records = [each for each in caplog.records if each.event in ("handler_failed", "dead")]
    assert [(each.name, each.event, each.levelname) for each in records] == [
        ("embedq", "handler_failed", "INFO"),
        ("embedq", "handler_failed", "INFO"),
        ("embedq", "dead", "WARNING"),
    ]
    assert [each.embedq for each in records] == [each.fields for each in notices]


@pytest.mark.parametrize(
    ("template", "filters", "expected"),
    [
        ("> %(levelname)s", [], ["ERROR", "WARNING"]),
        ("> %(levelname)s%(event)s", [], ["ERROR", "WARNING", "WARNINGdead"]),
        ("> %(levelname)s", [lambda record: record.event == "dead"], ["WARNING"]),
    ],
)
def test_stream_handler_prints_events_only_if_it_can_read_them(
    monkeypatch, template, filters, expected
):
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(logging.Formatter(template))
    handler.filters = filters
    monkeypatch.setattr(logging.getLogger("embedq"), "handlers", [handler])
    fail_twice()
    assert sorted(re.findall("(?m)^> (.*)", handler.stream.getvalue())) == expected


@pytest.mark.parametrize(
    ("attribute", "value"),
    [
        ("propagate", False),
        ("disabled", True),
        ("filters", [lambda _: False]),
        ("level", logging.CRITICAL),
    ],
)
def test_main_log_has_the_events_if_it_lacks_the_attempts(monkeypatch, attribute, value):
    handler = logging.StreamHandler(io.StringIO())
    monkeypatch.setattr(logging.getLogger("embedq"), "handlers", [handler])
    attempts = logging.getLogger("embedq.attempts")
    monkeypatch.setattr(attempts, "_cache", {})
    monkeypatch.setattr(attempts, attribute, value)
    with Broker(":memory:") as broker:
        queue = broker.queue("q", retry=RetryPolicy(max_attempts=2, base=0, cap=0))

        @queue.consumer(timeout=0.01)
        async def hang(_body):
            await asyncio.Event().wait()

        queue.put(0)
        broker.join(60)
    text = handler.stream.getvalue()
    assert (text.count("exceeded its timeout"), text.count("was dead-lettered")) == (2, 1)


@pytest.mark.parametrize(
    ("options", "statement", "level"),
    [
        ("", "raise embedq.Reject('spam')", "WARNING"),
        ("", "raise embedq.Reject('spam') from ValueError()", "WARNING"),
        ("", "return embedq.Reject", "WARNING"),
        ("", "raise ExceptionGroup('', [embedq.Reject()])", "WARNING"),
        pytest.param("pool='process'", "raise embedq.Reject()", "WARNING", marks=pytest.mark.slow),
        ("retry=RetryPolicy(max_attempts=1)", "raise embedq.Retry", "ERROR"),
        ("", "embedq.step('a', object)", "ERROR"),
        ("", "embedq.wait_for('a', timeout=0)", "ERROR"),
    ],
)
def test_only_a_deliberate_rejection_is_no_error(tmp_path, caplog, options, statement, level):
    source = f"""
import embedq
broker = Broker(FOLDER / "app.db")

@broker.job(name="work", {options})
def work():
    {statement}
"""
    with App(tmp_path, source) as app:
        handle = app.module.work.enqueue()
        until(lambda: handle.status().finished and attempt_records(caplog))
    assert [each.levelname for each in attempt_records(caplog)] == [level]
    assert sum(each.levelname == "ERROR" for each in caplog.records) == (level == "ERROR")


@pytest.mark.slow
def test_crashes_keep_the_records_of_their_events(tmp_path, caplog):
    source = FAILING.format(keyword="def", options="pool='process'")
    with App(tmp_path, source.replace("raise ValueError", "os._exit(1); ")) as app:
        app.module.jobs.put(1)
        app.wait("jobs")
    found = [(each.name, each.levelname, getattr(each, "event", "")) for each in caplog.records]
    assert found.count(("embedq", "WARNING", "dead")) == 1
    assert ("embedq", "WARNING", "suspect") in found
    assert ("embedq", "WARNING", "crashed_delivery") in found
    assert ("embedq", "WARNING", "") not in found


def test_each_job_logs_its_outcome_at_info(caplog):
    caplog.set_level(logging.INFO)
    with Broker(":memory:") as broker:

        @broker.job(name="work", retry=RetryPolicy(max_attempts=2, base=0, cap=0))
        def work(how):
            if how == "cancel":
                broker.get_job(current_job().id).cancel(force=True)
            elif how == "reject":
                raise Reject("no")
            elif how == "retry" and current_job().attempt == 1:
                raise ValueError(how)

        for how in ["cancel", "reject"] + ["retry"] * (MAX_RECORDS + 5):
            work.enqueue(how)
        broker.join(60)
    fields = [each.embedq for each in caplog.records if "duration_s" in each.embedq]
    assert {each["handler"] for each in fields} == {"work"}
    outcomes = ["cancelled", "failed"] + ["retrying", "succeeded"] * (MAX_RECORDS + 5)
    assert sorted(each["outcome"] for each in fields) == sorted(outcomes)


def test_suspension_is_an_outcome_and_no_failure(caplog):
    caplog.set_level(logging.INFO)
    with Broker(":memory:") as broker:
        handle = broker.job(lambda: wait_for("go", int), name="work").enqueue()
        until(lambda: "job work was suspended" in caplog.text)
        handle.signal("go", 1)
        assert handle.result(60) == 1
    records = [each for each in caplog.records if "outcome" in each.embedq]
    assert [each.embedq["outcome"] for each in records] == ["suspended", "succeeded"]
    assert attempt_records(caplog) == []


def test_no_record_is_built_while_info_is_disabled(monkeypatch):
    calls = []
    monkeypatch.setattr(AttemptLog, "record", lambda *args: calls.append(args))
    with Broker(":memory:") as broker:
        assert broker.job(lambda: 1, name="work").enqueue().result(60) == 1
    assert calls == []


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
