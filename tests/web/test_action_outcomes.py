"""A signal or cancel of one job says what it has done, and the job's status stays true."""

import re
import threading
from contextlib import contextmanager

import pytest

import embedq
import embedq.web
from embedq import Broker, JobCancelled, RetryPolicy, first, step, wait_for
from embedq.errors import InvalidOption
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.api_harness import Api, assert_problem
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, text_of

ONCE = RetryPolicy(max_attempts=1)
DAILY = RetryPolicy(base="1d", cap="1d", jitter="none")


@pytest.fixture
def broker(location):
    with Broker(location, durability="normal") as running:
        yield running


@pytest.fixture
def api(broker):
    return Api.asgi(broker)


def in_state(handle, state):
    wait_until(lambda: handle.status().state == state)
    return handle


def signals(handle):
    return {each.name: each.value for each in handle.status().signals}


def failed_payment(broker, key=None):
    """Return a job that has received a payment of 10000 and has failed to book it."""

    @broker.job(name="shop.collect", retry=ONCE)
    def collect():
        return step("book", divmod, wait_for("payment", int), 0)

    handle = collect.enqueue()
    assert handle.signal("payment", 10_000, dedup_key=key)
    return in_state(handle, "failed")


def review(broker):
    @broker.job(name="shop.review")
    def job():
        decision, _ = first("decision", signals=["approved", "rejected"])
        wait_for("archived")
        return decision

    return in_state(job.enqueue(), "suspended")


def awaits(handle, name):
    wait_until(lambda: [each.name for each in handle.status().waits] == [name])


@contextmanager
def running(broker, then=lambda: None, name="shop.export", **options):
    """Yield a job whose function continues with `then` when the block ends."""
    started, finish = threading.Event(), threading.Event()

    @broker.job(name=name, queue=name, **options)
    def job():
        started.set()
        finish.wait(TIMEOUT_S)
        then()

    handle = job.enqueue()
    try:
        assert started.wait(TIMEOUT_S)
        yield handle
    finally:
        finish.set()


def test_api_replaces_a_confirmed_signal_only_on_request(broker, api):
    handle = failed_payment(broker, "event-1")
    for key in (None, "event-1", "event-2"):
        refused = api.signal(handle.id, "payment", 5, key)
        assert_problem(refused, 409)
        assert "add ?replace=true" in refused.json()["detail"]
    assert api.signal(handle.id, "payment", 10_000).json()["outcome"] == "duplicate"
    assert signals(handle) == {"payment": 10_000}
    for value, key in [(5, "event-1"), (6, "event-2"), (7, None)]:
        response = api.signal(handle.id, "payment", value, key, "?replace=true")
        assert (response.json()["outcome"], signals(handle)) == ("replaced", {"payment": value})
    refused = api.signal(handle.id, "payment", 5, "event-1", "?replace=true")
    assert_problem(refused, 422, "Idempotency-Key")
    assert "?replace" not in refused.json()["detail"]
    assert api.signal(handle.id, "note", 1).json()["outcome"] == "kept_for_redrive"


def test_python_and_the_command_replace_a_confirmed_signal_only_on_request(broker, location):
    handle, run = failed_payment(broker, "event-1"), Command(location)
    assert not handle.signal("payment", 5)
    assert not handle.signal("payment", 5, dedup_key="event-1")
    assert "--replace" in run.error("jobs", "signal", handle.id, "payment", "5")[1]["hint"]
    with pytest.raises(InvalidOption, match="replace must be True or False"):
        handle.signal("payment", 5, replace="false")
    assert signals(handle) == {"payment": 10_000}
    assert handle.signal("payment", 5, replace=True)
    assert signals(handle) == {"payment": 5}
    result = run.json("jobs", "signal", handle.id, "payment", "6", "--replace")
    assert (result["outcome"], signals(handle)) == ("replaced", {"payment": 6})


def test_api_says_whether_a_wait_has_received_a_signal(broker, api):
    def outcome(name):
        return api.signal(handle.id, name, True).json()["outcome"]

    handle = review(broker)
    assert_problem(api.signal(handle.id, "approved%20", True), 422, "name")
    assert (outcome("aproved"), outcome("approved")) == ("kept", "received")
    awaits(handle, "archived")
    assert outcome("rejected") == "late"
    for name, reason in [("approved", "another value"), ("decision", "has used this name")]:
        refused = api.signal(handle.id, name, False)
        assert_problem(refused, 409)
        assert reason in refused.json()["detail"]
    assert (outcome("archived"), handle.result(TIMEOUT_S)) == ("received", "approved")


def test_name_with_whitespace_reaches_a_job_that_waits_for_it(broker, api):
    handle = in_state(broker.job(name="shop.odd")(lambda: wait_for("ok ")).enqueue(), "suspended")
    assert api.signal(handle.id, "ok%20", 7).json()["outcome"] == "received"
    assert handle.result(TIMEOUT_S) == 7


def test_signal_after_a_timeout_is_refused_with_that_reason(broker, api):
    @broker.job(name="shop.impatient")
    def job():
        with pytest.raises(TimeoutError):
            wait_for("approved", timeout="1ms")
        wait_for("archived")

    awaits(handle := job.enqueue(), "archived")
    assert "ended without a signal" in api.signal(handle.id, "approved", 1).json()["detail"]


def test_api_says_what_a_cancel_has_done(broker, api):
    handle = review(broker)
    outcomes = [api.cancel(handle.id).json()["outcome"] for _ in range(2)]
    assert outcomes == ["cancelled", "already_cancelled"]
    with running(broker) as handle:
        assert "it is running" in api.cancel(handle.id).json()["detail"]
        assert api.cancel(handle.id, cleanup=True).json()["outcome"] == "cleanup_pending"
    status = api.status(handle.id, wait=60)
    assert (status["state"], status["cleanup_requested"]) == ("succeeded", True)
    assert "reached no further wait" in handle.status().warnings[0]
    assert "its state is succeeded" in api.cancel(handle.id, cleanup=True).json()["detail"]


@pytest.mark.parametrize("worker", ["host", "client", "abandoned thread"])
def test_cancelled_job_is_still_running_until_its_function_returns(broker, location, api, worker):
    def is_listed():
        return "cancelled (still running)" in Command(location).ok("jobs", "list")

    broker.wait_until_served()
    with Broker(location, durability="normal") as client:
        owner = client if worker == "client" else broker
        with running(owner, interruptible=worker == "abandoned thread") as handle:
            assert handle.cancel(force=True)
            if worker == "abandoned thread":
                processes = broker.backend.admin.processes
                wait_until(lambda: any(c.stuck for each in processes() for c in each.consumers))
            wait_until(lambda: api.status(handle.id).get("still_running"))
            assert "still running" in handle.status().warnings[0]
            assert is_listed()
        wait_until(lambda: "still_running" not in api.status(handle.id))
        assert (handle.status().warnings, is_listed()) == ([], False)


def test_failed_attempt_ends_a_job_that_was_asked_to_clean_up(broker):
    with running(broker, then=lambda: 1 / 0, retry=DAILY) as handle:
        assert handle.cancel(cleanup=True)
        broker.queue("shop.export").pause()  # no further delivery can end the job
    with pytest.raises(JobCancelled):
        handle.result(TIMEOUT_S)
    status = handle.status()
    assert (status.attempts, status.warnings) == (1, [])
    assert [each.error.type for each in status.failures] == ["ZeroDivisionError"]


def test_retry_of_a_job_with_work_to_undo_is_explained_as_its_cleanup(broker):
    @broker.job(retry=DAILY)
    def job():
        step("reserve", int)
        broker.get_job(embedq.current_job().id).cancel(cleanup=True)
        raise ConnectionError

    handle = in_state(job.enqueue(), "retrying")
    assert review(broker).cancel()  # the host has then processed all pending cancellations
    assert "cancellation with cleanup is due" in handle.why_waiting()
    assert handle.status().attempts == 1


def test_api_shows_the_cause_of_a_spark_error(broker, api):
    error = type("Py4JJavaError", (Exception,), {"__module__": "py4j.protocol"})

    @broker.job(name="shop.load", retry=ONCE)
    def load():
        raise error(
            "An error occurred while calling o42.save.\n"
            ": org.apache.spark.SparkException: Job aborted.\n"
            "Caused by: java.io.IOException: No space left on device"
        )

    message = api.status(load.enqueue().id, wait=60)["error"]["message"]
    assert message == "java.io.IOException: No space left on device"


def test_notices_name_the_reason_and_a_link_cannot_choose_their_text(broker):
    def notices(page):
        return [text_of(each) for each in re.findall('role="status">(.*?)</p>', page)]

    def result(path, handle):
        [notice] = notices(client.post(path, id=handle.id).text)
        return notice

    client = Client(embedq.web.app(broker, token=TOKEN))
    failed, waiting = failed_payment(broker), review(broker)
    assert result("/job/cancel", failed) == "Not cancelled: the job has already failed."
    assert result("/job/run", failed) == "Not changed: the job has already finished."
    assert "waits for a signal" in result("/job/run", waiting)
    assert result("/job/cancel", waiting) == "Cancelled."
    assert result("/job/cleanup", waiting) == "Not changed: the job was already cancelled."
    with running(broker) as handle:
        assert "had started running" in result("/job/cancel", handle)
        assert handle.status().state == "running"
    for done in ("job-Call 555-0100", "job-is_as_requested", "job-"):
        assert notices(client.page("/job", id=failed.id, done=done)) == []


@pytest.mark.long
@pytest.mark.system
def test_signals_in_a_browser(broker):
    def send(handle, name, value, role="status", *, replace=False):
        page.goto(f"job/signal?id={handle.id}")
        page.get_by_label("Name", exact=True).fill(name)
        page.get_by_label("Value", exact=True).fill(value)
        if replace:
            page.get_by_label("Replace the stored value").check()
        page.get_by_role("button", name="Send signal").click()
        return page.get_by_role(role).inner_text()

    waiting, failed = review(broker), failed_payment(broker)
    with open_page(embedq.web.app(broker, token=TOKEN)) as page:
        assert "whitespace" in send(waiting, "approved ", "1", "alert")
        assert signals(waiting) == {}
        assert "not received" in send(waiting, "aproved", "1")
        awaits(waiting, "decision")
        assert "has received it" in send(waiting, "approved", "2")
        awaits(waiting, "archived")
        assert "too late" in send(waiting, "rejected", "3")
        assert "warning" in page.get_by_role("status").get_attribute("class")
        assert [each.winner for each in waiting.status().steps] == ["approved"]

        assert "Replace the stored value" in send(failed, "payment", "5", "alert")
        assert signals(failed) == {"payment": 10_000}
        assert "Signal replaced" in send(failed, "payment", "5", replace=True)
        assert signals(failed) == {"payment": 5}


@pytest.mark.long
@pytest.mark.system
def test_cancels_in_a_browser(broker):
    def press(handle, label):
        page.goto(f"job?id={handle.id}")
        page.get_by_role("link", name=label).click()
        page.get_by_role("button", name=label).click()
        return page.get_by_role("status").inner_text()

    with open_page(embedq.web.app(broker, token=TOKEN)) as page:
        badge = page.get_by_text("Still running", exact=True)
        with running(broker) as handle:
            assert "Cancelled while it was running" in press(handle, "Cancel job")
            assert handle.status().state == "cancelled"
            badge.wait_for()  # a client reports its running calls periodically
            for url in ("jobs", f"job?id={handle.id}"):
                page.goto(url)
                assert badge.count() == 1
        badge.wait_for(state="detached")  # the page continues to update itself
        assert handle.status().warnings == []

        with running(broker, name="shop.report") as handle:
            assert "not cancelled yet" in press(handle, "Cancel with cleanup")
            assert handle.status().state == "running"
        page.get_by_text("it reached no further wait").wait_for()
        assert handle.status().state == "succeeded"

        with running(broker, then=lambda: 1 / 0, name="shop.sync", retry=DAILY) as handle:
            press(handle, "Cancel with cleanup")
        page.locator(".heading").get_by_text("Cancelled", exact=True).wait_for()
        assert (handle.status().state, badge.count()) == ("cancelled", 0)
