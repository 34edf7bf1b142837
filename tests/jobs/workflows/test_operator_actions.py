"""Reopening and cancelling with cleanup, in a client, on the command line and on the dashboard."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

import embedq.web
from embedq import (
    Broker,
    InvalidOption,
    JobCancelled,
    Reject,
    gather,
    step,
    wait_for,
)
from embedq.cli.exits import Exit
from tests.cli.conftest import Command
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, links, text_of

MARKUP = '"><script>alert(1)</script>'
ONCE = embedq.RetryPolicy(max_attempts=1)


@pytest.fixture
def broker(location):
    options = {"redact": [r"card-\d+"], "redact_args": ["password"]}
    with Broker(location, durability="normal", **options) as running:
        yield running


@pytest.fixture
def run(location):
    return Command(location)


@pytest.fixture
def client(broker):
    return Client(embedq.web.app(broker, token=TOKEN))


@pytest.fixture
def alerted(broker):
    """Returns the handle of a job that has failed after an alert for its failed step."""
    services = {}

    @broker.job(name="alerted")
    def job(name: str, password: str) -> int:
        service = services.setdefault(embedq.current_job().id, Service(failures=1))
        with suppress(ConnectionError):
            return step.using(retry=embedq.RetryPolicy(1))(name, service)
        step("alert", int)
        raise Reject("the step has failed")

    return lambda name="work": in_state(job.enqueue(name, "hunter2"), "failed")


@pytest.fixture
def saga(broker):
    """Returns the handle of a suspended job. `saga.undone` has the depths that compensated."""

    @broker.job(name="saga")
    def job(depth: int) -> None:
        try:
            gather("child", [job.call(depth - 1)]) if depth else wait_for("never")
        except JobCancelled:
            step("undo", begin.undone.append, depth)
            raise

    def begin(depth=0):
        handle = job.enqueue(depth)
        wait_until(lambda: any(j.args == [0] for j in broker.jobs.list(state="suspended")))
        return in_state(handle, "suspended")

    begin.undone = []
    return begin


def in_state(handle, state):
    wait_until(lambda: handle.status().state == state)
    return handle


def test_client_reopens_a_step(location, alerted):
    handle = alerted()
    with Broker(location) as other:
        assert other.backend.local_engine is None
        with pytest.raises(InvalidOption, match="'work'"):
            other.jobs.redrive([handle.id], reopen=["typo"])
        assert asyncio.run(other.jobs.aredrive([handle.id], reopen=["work"])) == [handle.id]
    assert handle.result(TIMEOUT_S) == 2


def test_client_and_command_repeat_a_finished_step(location, broker, run):
    sign = Service()
    job = broker.job(lambda: 1 / (step("sign", sign) // 3), name="job", retry=ONCE)
    handle = in_state(job.enqueue(), "failed")
    with Broker(location) as other:
        assert other.jobs.redrive([handle.id], reopen=["sign"]) == [handle.id]
    in_state(handle, "failed")
    assert run.json("jobs", "redrive", handle.id, "--reopen", "sign")["changed"] == [handle.id]
    assert (handle.result(TIMEOUT_S), sign.calls) == (1, 3)


ORDER = """
import contextlib, embedq
once = embedq.RetryPolicy(max_attempts=1)
check = broker.job(lambda: 1 / outage[-1], name="check", retry=once)

@broker.job(name="order", retry=once)
def order():
    link = embedq.step("sign", len, outage)
    with contextlib.suppress(embedq.JobFailed):
        return embedq.gather("check", [check.call()])
    embedq.step("mail", lambda: 1 / outage.pop())
    return link
"""
FAIL_ORDER = f"""
import embedq
broker, outage = embedq.Broker("q.db"), [1, 1, 0]
{ORDER}
order.enqueue()
broker.run(burst=True)
"""


@pytest.mark.slow
def test_stored_data_of_0_5_0_keeps_a_handled_failure_and_repeats_a_step(release_envs, path):
    command, env = [sys.executable, "-c", FAIL_ORDER], release_envs["0.5.0"]
    subprocess.run(command, cwd=path.parent, env=env, timeout=TIMEOUT_S, check=True)
    broker = Broker(path)
    exec(ORDER, {"broker": broker, "outage": [1, 1]})
    with broker:
        (order,) = broker.jobs.list(name="order", state="failed")
        broker.jobs.redrive([order.id], reopen=["sign"])
        assert broker.get_job(order.id).result(TIMEOUT_S) == 2


@pytest.mark.slow
def test_command_lists_and_reopens_failures(run, alerted):
    handle = alerted()
    notes = run("jobs", "redrive", handle.id).stderr
    assert "'work'" in notes
    assert "--reopen" in notes
    in_state(handle, "failed")
    assert run.json("jobs", "redrive", handle.id)["reopenable"] == {handle.id: ["work"]}
    before = in_state(handle, "failed").status()
    code, error = run.error("jobs", "redrive", handle.id, "--reopen", "work", "--reopen", "typo")
    assert (code, "'work'" in error["message"], handle.status()) == (Exit.USAGE, True, before)
    result = run("jobs", "redrive", "--name", "alerted", "--reopen", "work")
    assert (result.exit_code, result.stderr, handle.result(TIMEOUT_S)) == (0, "", 2)


def test_redrive_that_reopens_the_cause_lists_nothing(run, broker, client):
    @broker.job
    def job():
        with suppress(TimeoutError):
            wait_for("handled", timeout=0)
        wait_for("raised", timeout=0)

    handle = in_state(job.enqueue(), "failed")
    assert run.json("jobs", "redrive", handle.id) == {"changed": [handle.id], "skipped": []}
    in_state(handle, "failed")
    page = client.submit(client.page("/jobs/redrive", id=handle.id)).text
    assert ("1 job redriven" in page, "Nothing was reopened" in page) == (True, False)


@pytest.mark.parametrize("source", ["job", "list"])
def test_dashboard_lists_failures_as_redacted_text(run, client, alerted, source):
    handle = alerted(f"{MARKUP} card-4111 hunter2")
    outputs = [run("jobs", "redrive", handle.id, "--reopen", "typo").stderr]
    outputs.append(run("jobs", "redrive", handle.id).stderr)
    in_state(handle, "failed")
    if source == "job":
        form = client.follow(client.page("/job", id=handle.id), "/dead/redrive")
    else:
        form = client.page("/jobs/redrive", id=handle.id)
    page = client.submit(form).text
    assert "Nothing was reopened in alerted" in text_of(page)
    assert "<script>alert" not in page
    assert not any("unreopened" in each for each in links(page, "/jobs"))
    for text in (*outputs, text_of(page)):
        assert f"{MARKUP} [hidden] [hidden]" in text


@pytest.mark.parametrize("value", ["", MARKUP, "9" * 40, "0-1-2"])
def test_notice_ignores_other_values(client, saga, value):
    saga()
    assert "Nothing was" not in client.page("/jobs", done="jobs-redriven", unreopened=value)


def test_command_cancels_one_job_with_cleanup(run, saga):
    handle = saga()
    assert run("jobs", "cancel", handle.id, "--cleanup", "--force").exit_code == Exit.USAGE
    assert run.json("jobs", "cancel", handle.id, "--cleanup")["id"] == handle.id
    in_state(handle, "cancelled")
    assert saga.undone == [0]


def test_command_cancels_a_tree_by_filter_with_cleanup(run, broker, saga):
    saga(depth=2)
    result = run.json("jobs", "cancel", "--name", "saga", "--cleanup", "--yes")
    assert len(result["changed"]) == 3
    wait_until(lambda: len(broker.jobs.list(state="cancelled")) == 3)
    assert sorted(saga.undone) == [0, 1, 2]


def test_cleanup_refuses_a_finished_job(run, client, alerted):
    handle = alerted()
    assert "failed" in run.error("jobs", "cancel", handle.id, "--cleanup")[1]["message"]
    assert run.error("jobs", "cancel", "1", "--cleanup")[0] == Exit.NOT_FOUND
    assert "Not cancelled" in client.submit(client.page("/job/cleanup", id=handle.id)).text


@pytest.mark.parametrize("source", ["job", "list"])
def test_dashboard_cancels_with_cleanup(client, saga, source):
    handle = saga()
    if source == "job":
        form = client.follow(client.page("/job", id=handle.id), "/job/cleanup")
    else:
        form = client.page("/jobs/cleanup", id=handle.id)
    assert handle.status().state == "suspended"
    assert "Cancellation with cleanup requested" in client.submit(form).text
    in_state(handle, "cancelled")
    assert saga.undone == [0]


@pytest.mark.parametrize("action", ["/job/cleanup", "/jobs/cleanup"])
def test_cleanup_has_the_guards_of_other_actions(broker, saga, action):
    handle = saga()
    fields = {"id": handle.id, "ids": handle.id}
    dashboard = embedq.web.app(broker, token=TOKEN)
    read_only = Client(embedq.web.app(broker, token=TOKEN, read_only=True))
    assert "with cleanup" not in read_only.page("/job", id=handle.id) + read_only.page("/jobs")
    for client in (read_only, Client(dashboard, headers={})):
        client.get("/")
        csrf = client.http.cookies["embedq_csrf"]
        assert client.post(action, csrf=csrf, **fields).status_code in {401, 403}
    signed_in = Client(dashboard, headers={})
    signed_in.page("/", token=TOKEN)
    assert signed_in.post(action, csrf="wrong", **fields).status_code == 403
    assert handle.status().state == "suspended"


@pytest.mark.long
@pytest.mark.system
def test_cancel_with_cleanup_in_a_browser(broker, saga):
    handle = saga()
    dashboard = embedq.web.app(broker, token=TOKEN)
    with open_page(dashboard, viewport={"width": 375, "height": 700}) as page:
        for url in ("jobs", f"job?id={handle.id}"):
            page.goto(url)
            assert page.evaluate("document.documentElement.scrollWidth") <= 375
        page.get_by_role("link", name="Cancel with cleanup").click()
        page.get_by_role("button", name="Cancel with cleanup").click()
        page.get_by_text("Cancellation with cleanup requested.").wait_for()
    in_state(handle, "cancelled")
    assert saga.undone == [0]
