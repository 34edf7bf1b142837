"""The timeline and the named arguments of a job, in `embedq jobs show` and on its page."""

import asyncio
import re
from contextlib import suppress

import pytest

import embedq
import embedq.web
from embedq import JobFailed, RetryPolicy, gather, step, wait_for
from embedq.jobs.inspection.parameters import format_arguments
from embedq.storage.read import timeline
from embedq.storage.read.jobs import JobRecord
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client, text_of

pytestmark = pytest.mark.broker(file=True, durability="normal", redact_args=["password"])


def page_of(broker, handle):
    return text_of(Client(embedq.web.app(broker, token=TOKEN)).page("/job", id=handle.id))


def fail(text):
    raise ValueError(text)


def test_outcomes_agree_on_the_page_and_the_command_line(broker, path):
    child = broker.job(lambda n: 1 / n, name="child", retry=RetryPolicy(1))
    errors = [OSError("once")]

    def flaky():
        if errors:
            raise errors.pop()

    @broker.job(name="flow")
    def flow(order: int, password: str) -> None:
        step.using(retry=RetryPolicy(base=0))("retried", flaky)
        with suppress(ValueError):
            step("caught", fail, f"bad {password}")
        gather("good", [child.call(1)])
        with suppress(JobFailed):
            gather("poor", [child.call(1), child.call(0)])
        with suppress(TimeoutError):
            wait_for("late", timeout=0.01)
        embedq.sleep("nap", 0.01)
        try:
            wait_for("never")
        except embedq.JobCancelled:
            step.using(retry=RetryPolicy(base="1h", jitter="none"))("undo", fail, "down")

    handle, run = flow.enqueue(4711, "hunter2"), Command(path)
    wait_until(lambda: (wait := handle.status().waiting_for) and wait.name == "never")
    handle.cancel(cleanup=True)
    wait_until(lambda: (wait := handle.status().waiting_for) and wait.name == "undo")
    expected = {
        "retried": "succeeded",
        "caught": "failed",
        "good": "succeeded",
        "poor": "failed",
        "late": "timed_out",
        "nap": "ended",
        "never": "cancelled",
        "undo": "retrying",
    }
    entries = run.json("jobs", "show", handle.id)["timeline"]["entries"]
    assert [(each["name"], each["outcome"]) for each in entries] == list(expected.items())
    assert [each["outcome"] for each in entries[3]["children"]] == ["succeeded", "failed"]
    assert entries[0]["duration_s"] is not None
    shown, page = run.ok("jobs", "show", handle.id), page_of(broker, handle)
    for name, outcome in expected.items():
        label = outcome.replace("_", " ")
        assert re.search(rf" {name} +{label} ", shown)
        badge = re.search(
            rf" {name} .*?(Succeeded|Failed|Timed out|Ended|Cancelled|Retrying)", page
        )
        assert badge[1].lower() == label
    for text in (shown, page):
        assert "hunter2" not in text
        for part in ("1 failed attempt", "ValueError: bad", "ZeroDivision", "Cancellation was"):
            assert part in text
    assert "flow(order=4711, password=" in shown
    assert '"order": 4711' in page


def test_long_timeline_is_bounded_and_keeps_earlier_failures(broker, path, monkeypatch):
    monkeypatch.setattr(timeline, "LATEST_ENTRIES", 4)
    child = broker.job(lambda n: 1 / n, name="child", retry=RetryPolicy(1))

    @broker.job(name="flow")
    def flow() -> None:
        step("first", int)
        with suppress(JobFailed):
            gather("many", [child.call(n) for n in range(19, -1, -1)])
        for n in range(10):
            step(str(n), int)

    (handle := flow.enqueue()).result(TIMEOUT_S)
    shown = Command(path).json("jobs", "show", handle.id)["timeline"]
    assert [each["name"] for each in shown["entries"]] == ["many", *"6789"]
    assert shown["omitted"] == 7
    outcomes = [each["outcome"] for each in shown["entries"][0]["children"]]
    assert outcomes == ["succeeded"] * 4 + ["failed"]
    assert "15 more" in page_of(broker, handle)


def test_warnings_are_shown_as_text_without_secrets(broker, path):
    @broker.job(name="flow")
    async def flow(password: str) -> None:
        approval = asyncio.wait_for(embedq.await_for("approved"), 3600)
        await asyncio.create_task(approval, name=f"<b>{password}</b>")

    handle = flow.enqueue("hunter2-secret")
    wait_until(lambda: handle.status().state == "suspended")
    shown, page = Command(path).json("jobs", "show", handle.id), page_of(broker, handle)
    (warning,) = shown["warnings"]
    assert warning.startswith("the asyncio timeout of task '<b>")
    assert shown["timeline"]["warnings"] == [warning]
    assert warning in shown["why_waiting"]
    assert warning in Command(path).ok("jobs", "show", handle.id)
    assert page.count(warning) == 2
    assert "hunter2" not in f"{shown}{page}"


def test_each_attempt_names_its_worker(broker, path):
    handle = broker.job(fail, name="fail", retry=RetryPolicy(2, base=0)).enqueue("down")
    wait_until(lambda: handle.status().finished)
    shown = Command(path).json("jobs", "show", handle.id)
    assert shown["worker"].startswith("host-")
    assert [each["worker"] for each in shown["failures"]] == [shown["worker"]] * 2
    assert page_of(broker, handle).count(f"· on {shown['worker']}") == 2


@pytest.mark.parametrize(
    ("call", "parameters", "expected"),
    [
        ('"args":[1],"kwargs":{"c":3}', "a b", "a=1, c=3"),
        ('"args":[1,2,3]', "a *rest", "a=1, *rest=[2, 3]"),
        ('"args":[1]', "a *rest", "a=1"),
        ('"args":[1,2]', "*args", "1, 2"),
        ('"args":[1,2]', "a", "1, 2"),
        ('"args":[1]', "", "1"),
        ('"args":[1],"offset":1', "session a", "a=1"),
        ('"args":[1],"kwargs":{"a":2}', "a", "1, a=2"),
        ('"args":1', "a", ""),
    ],
)
def test_arguments_are_named_if_the_call_fits(call, parameters, expected):
    body = f"{{{call}}}".encode()
    record = JobRecord(1, "job", "q", "queued", 0, None, body, 0, 0, None, None, None, "")
    assert format_arguments(record, parameters.split()) == expected
