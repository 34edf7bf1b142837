"""Waits, parents, children and signals in `embedq jobs` and on the dashboard."""

import json
import re

import pytest

import embedq.web
from embedq import Broker, JobNotFound, Reject, gather, sleep, wait_for
from embedq.cli.exits import Exit
from embedq.limits import LIMITS
from embedq.storage.read import job_scan
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, crawl, links, text_of

MARKUP = '</textarea></pre><script>alert("x")</script>\x1b[2J'


@pytest.fixture
def broker(path):
    options = {"redact": [r"card-\d+", r'"pin": ?\d+'], "redact_args": ["password"]}
    with Broker(path, durability="normal", **options) as running:
        yield running


@pytest.fixture
def run(path):
    return Command(path)


@pytest.fixture
def client(broker):
    return Client(embedq.web.app(broker, token=TOKEN))


@pytest.fixture
def backfill(broker):
    """A job that gathers a child per day. Day 0 fails, and a negative day sleeps."""

    @broker.job(name="load", queue="q")
    def load(day: int) -> int:
        if day < 0:
            sleep("later", "1d")
        if day == 0:
            raise Reject("no data")
        return day

    @broker.job(name="backfill", queue="q")
    def job(days: list[int]) -> int:
        return sum(gather("days", map(load.call, days), timeout="6h"))

    return lambda *days: settled(broker, job.enqueue(list(days)))


@pytest.fixture
def approval(broker):
    """A job that returns the number of characters in a signal."""

    @broker.job(name="approval")
    def job(name: str) -> int:
        return len(json.dumps(wait_for(name, timeout="3d"), ensure_ascii=False))

    return lambda name="approved": settled(broker, job.enqueue(name))


def settled(broker, handle):
    broker.join(TIMEOUT_S)
    return handle


def listed(run, *filters):
    return run.json("jobs", "list", *filters)["jobs"]


@pytest.mark.slow
def test_commands_show_the_wait_the_parent_and_the_children(run, backfill):
    parent, _ = backfill(1, 0, -1, 2), backfill(7)
    shown = run.ok("jobs", "show", parent.id)
    assert re.search('waiting for +gather "days": 2/4 succeeded, 1 failed or cancelled\n', shown)
    assert re.search(
        "children +2/4 succeeded, 1 failed or cancelled\n.*times out", shown, re.DOTALL
    )
    children = listed(run, "--parent", parent.id)
    assert [each["args"] for each in children] == [[2], [-1], [0], [1]]
    assert re.search(f"parent +{parent.id}", run.ok("jobs", "show", children[0]["id"]))
    assert 'sleep "later"' in run.ok("jobs", "list", "--parent", parent.id)
    assert run.error("jobs", "list", "--parent", "1")[0] == Exit.NOT_FOUND
    assert run.error("jobs", "cancel", "--parent", "", "--yes")[0] == Exit.NOT_FOUND
    assert run.json("jobs", "cancel", "--parent", parent.id, "--yes")["changed"] == [
        children[1]["id"]
    ]


def test_parent_filter_of_the_api(broker, backfill):
    parent, _ = backfill(1, -1), backfill(7)
    children = broker.jobs.list(parent=parent.id)
    assert [(each.args, each.parent_id) for each in children] == [
        ([-1], parent.id),
        ([1], parent.id),
    ]
    assert broker.jobs.search(parent=parent.id, timeout=None).jobs == children
    assert sum(broker.jobs.counts(parent=parent.id).values()) == 2
    assert broker.jobs.list(parent=children[0].id) == []
    for value in ("", "nonsense", 5, parent):
        with pytest.raises(JobNotFound):
            broker.jobs.list(parent=value)


@pytest.mark.slow
@pytest.mark.parametrize("few", [2, 2000])
def test_parent_filter_combines_with_other_filters(run, broker, backfill, monkeypatch, few):
    monkeypatch.setattr(job_scan, "_FEW", few)
    monkeypatch.setattr(job_scan, "_FIRST_WINDOW", 2)
    backfill(5, 0)
    parent, other = backfill(1, 0, 2, 3), backfill(4, 0)
    assert run.json("jobs", "redrive", parent.id)["changed"]  # the parent and a child get new ids
    broker.join(TIMEOUT_S)

    def days(*filters):
        return [each["args"][0] for each in listed(run, "--parent", parent.id, *filters)]

    assert days() == [0, 3, 2, 1]
    assert days("--state", "failed") == days("--errors") == days("--search", "no data") == [0]
    assert days("--search", listed(run, "--parent", parent.id)[1]["id"]) == [3]
    assert days("--search", listed(run, "--parent", other.id)[0]["id"]) == []
    counts = run.json("jobs", "count", "--parent", parent.id)
    assert {key: n for key, n in counts.items() if n} == {"succeeded": 3, "failed": 1, "errors": 1}


@pytest.mark.parametrize(
    ("arguments", "stdin", "value"),
    [
        ((), None, None),
        (("-1.5",), None, -1.5),
        (('{"by": "ann"}',), None, {"by": "ann"}),
        (("-",), '["é"]\n', ["é"]),
    ],
)
def test_signal_command_resumes_the_job(run, approval, arguments, stdin, value):
    handle = approval()
    run.ok("jobs", "signal", handle.id, "approved", *arguments, stdin=stdin)
    assert handle.result(TIMEOUT_S) == len(json.dumps(value, ensure_ascii=False))
    [signal] = run.json("jobs", "show", handle.id)["signals"]
    assert (signal["name"], signal["value"], signal["omitted"]) == ("approved", value, False)


def test_signal_command_notes_that_the_job_waits_for_another_name(run, approval):
    handle = approval()
    assert "another name" in run("jobs", "signal", handle.id, "aproved", "true").stderr
    assert run("jobs", "signal", handle.id, "approved", "true").stderr == ""


def test_show_summarizes_the_failure_of_a_child_in_one_line(run, broker):
    child = broker.job(lambda: 1 / 0, name="child", retry=embedq.RetryPolicy(1))
    handle = broker.job(lambda: gather("all", [child.call()]), name="parent").enqueue()
    wait_until(lambda: handle.status().failures)
    (line,) = re.findall("^failure .*", run.ok("jobs", "show", handle.id), re.MULTILINE)
    assert line.endswith("failed): ZeroDivisionError: division by zero")
    assert "File" not in line


@pytest.mark.slow
def test_signal_command_refuses_bad_input(run, approval):
    handle = approval()
    for value in ("yes", "", "1 2", "NaN", '"\udcff"', "[" * 100_000):
        error = run.error("jobs", "signal", handle.id, "approved", value)[1]
        assert error["code"] == "invalid_payload"
    assert run("jobs", "signal", handle.id, "--approved").exit_code == Exit.USAGE
    assert run("jobs", "signal", handle.id, "", "1").exit_code
    assert run.error("jobs", "signal", "1", "approved")[0] == Exit.NOT_FOUND
    large = json.dumps("x" * LIMITS.signal_bytes)
    assert "signal_bytes" in run("jobs", "signal", handle.id, "approved", "-", stdin=large).stderr
    assert (handle.status().state, handle.status().signals) == ("suspended", [])

    assert handle.signal("early", {"n": 1})
    run.ok("jobs", "signal", handle.id, "early", '{ "n": 1 }')  # the same value
    assert run.error("jobs", "signal", handle.id, "early", "2")[0] == Exit.STORE
    handle.cancel()
    assert "cancelled" in run.error("jobs", "signal", handle.id, "approved")[1]["message"]


def test_signal_is_stored_while_the_application_is_stopped(run, broker, approval):
    handle = approval()
    job_id = handle.id
    broker.stop()
    run.ok("jobs", "signal", job_id, "approved", "true")
    assert run.json("jobs", "show", job_id)["state"] == "queued"


@pytest.mark.slow
def test_signals_and_wait_names_are_redacted(run, client, approval):
    handle = approval("check card-4111")
    handle.signal("password", "hunter2")
    handle.signal("pin", 987654321)
    handle.signal(
        "form", {"job": "card-4555", "password": "hunter3", "note": "card-4222 is visible"}
    )
    handle.signal("card-4333", "x" * 20_000)
    outputs = [
        run.ok("jobs", *command, *flags)
        for command in (("show", handle.id), ("list",))
        for flags in ((), ("--json",))
    ]
    outputs += crawl(client, "/jobs").values()
    assert not re.findall(r"hunter\d|card-4\d+|987654321", "".join(outputs))
    for shown in (outputs[0], client.page("/job", id=handle.id)):
        assert "[hidden] is visible" in shown
        assert "too large to show" in shown
    assert "hunter2" in run.ok("jobs", "show", handle.id, "--no-redact")
    # A signal with the redacted name would never reach the wait.
    assert 'name="name" value=""' in client.page("/job/signal", id=handle.id)


@pytest.mark.slow
def test_signals_stay_text(run, client, approval):
    name = '"><script>alert(1)</script>'
    handle = approval(name)
    handle.signal(f"{name}2", {MARKUP: MARKUP})
    form = client.page("/job/signal", id=handle.id)
    refused = client.submit(form, name=name, value=MARKUP)
    assert refused.status_code == 400
    assert '</textarea></pre><script>alert("x")' in text_of(refused.text)
    assert "<script>alert" not in "".join([refused.text, *crawl(client, "/jobs").values()])
    assert "\x1b" not in run.ok("jobs", "show", handle.id)


@pytest.mark.slow
def test_pages_link_the_parent_and_the_children(run, client, backfill):
    parent, _ = backfill(*range(-1, 29)), backfill(7)
    assert "Gather days · 29 of 30 ended · times out in" in text_of(
        client.page("/jobs", state="suspended")
    )
    page = client.page("/job", id=parent.id)
    assert "Gather days 28 of 30 children succeeded, 1 failed or cancelled · times out" in text_of(
        page
    )
    assert "28 of 30 succeeded · 1 failed or cancelled · 1 unfinished" in text_of(page)
    [url] = {each for each in links(page, "/jobs") if "parent=" in each}
    children = client.all_rows(url)
    assert children == [each["id"] for each in listed(run, "--parent", parent.id)]
    assert len(children) == 30
    for each in (client.page(url), client.page("/job", id=children[0])):
        assert f"/job?id={parent.id}" in links(each, "/job")
    assert "children are also cancelled" in client.page("/job/cancel", id=parent.id)
    assert "Redrive 1 job?" in client.page("/jobs/redrive", parent=parent.id, all=1)
    assert client.get("/jobs", parent="1").status_code == 404


def test_form_sends_a_signal_once(client, approval):
    handle = approval()
    form = client.page("/job/signal", id=handle.id, value="chosen by a link")
    assert 'name="name" value="approved"' in form
    assert "chosen by a link" not in form
    assert "must be JSON" in client.submit(form, name="approved", value="yes").text
    assert "Signal sent." in client.submit(form, name="approved", value="true\r\n").text
    assert handle.result(TIMEOUT_S) == len("true")
    late = client.submit(form, name="approved", value="false")
    assert (late.status_code, "its state is succeeded" in late.text) == (400, True)


def test_form_has_the_guards_of_other_actions(broker, approval):
    handle = approval()
    fields = {"id": handle.id, "name": "approved", "value": "true"}
    dashboard = embedq.web.app(broker, token=TOKEN)
    read_only = Client(embedq.web.app(broker, token=TOKEN, read_only=True))
    assert "Send signal" not in read_only.page("/job", id=handle.id)
    for client in (read_only, Client(dashboard, headers={})):
        client.get("/")
        csrf = client.http.cookies["embedq_csrf"]
        assert client.post("/job/signal", csrf=csrf, **fields).status_code in {401, 403}
    signed_in = Client(dashboard, headers={})
    signed_in.page("/", token=TOKEN)
    assert signed_in.post("/job/signal", csrf="wrong", **fields).status_code == 403
    assert handle.status().signals == []


@pytest.mark.slow
@pytest.mark.system
def test_send_a_signal_in_a_browser(broker, approval):
    handle = approval()
    dashboard = embedq.web.app(broker, token=TOKEN)
    with open_page(dashboard, viewport={"width": 375, "height": 700}) as page:
        page.goto(f"job?id={handle.id}")
        assert page.evaluate("document.documentElement.scrollWidth") <= 375
        page.get_by_role("link", name="Send signal").click()
        page.get_by_label("Value").fill('"yes"')
        page.get_by_role("button", name="Send signal").click()
        page.get_by_text("Signal sent.").wait_for()
    wait_until(lambda: handle.status().result == len('"yes"'))
