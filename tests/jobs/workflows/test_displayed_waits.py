"""Several waits, `first`, retrying steps and distant times in the status, commands and pages."""

import asyncio
import json
import re
from datetime import UTC, datetime, timedelta, timezone

import pytest

import embedq
import embedq.web
from embedq import Broker, RetryPolicy, first, sleep, step, wait_for
from embedq.clock import from_ms
from embedq.support.humanize import iso
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.web.browser import open_page
from tests.web.harness import TOKEN, Client, crawl, text_of

HOURLY = step.using(retry=RetryPolicy(max_attempts=None, base="1h", jitter="none"))
LATEST = datetime.max.replace(tzinfo=UTC)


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


def waiting_for(handle, *names):
    wait_until(lambda: sorted(each.name for each in handle.status().waits) == sorted(names))
    return handle


def entries_of(run, handle):
    entries = run.json("jobs", "show", handle.id)["timeline"]["entries"]
    return {each["name"]: each for each in entries}


def fail(text):
    raise ValueError(text)


@pytest.fixture
def branches(broker):
    """A job with four open waits and an abandoned one."""
    child = broker.job(lambda: wait_for("never"), name="child")

    @broker.job(name="branches")
    async def job():
        dropped = asyncio.ensure_future(embedq.asleep("dropped", "1h"))
        await embedq.await_for("start")
        dropped.cancel()
        await asyncio.gather(
            embedq.asleep("nap", "2h"),
            embedq.agather("parts", [child.call()]),
            embedq.afirst("race", signals=["stop", "go"], calls=[child.call()], timeout="3h"),
            embedq.await_for("approved"),
        )

    handle = waiting_for(job.enqueue(), "dropped", "start")
    handle.signal("start")
    return waiting_for(handle, "nap", "parts", "race", "approved")


def test_status_lists_the_open_waits(location, broker, branches):
    status = branches.status()
    waits = {each.name: each for each in status.waits}
    assert {name: (each.kind, each.signals) for name, each in waits.items()} == {
        "nap": ("sleep", []),
        "parts": ("gather", []),
        "race": ("first", ["stop", "go"]),
        "approved": ("signal", ["approved"]),
    }
    assert (status.waiting_for, status.run_at) == (status.waits[-1], waits["nap"].deadline)
    with Broker(location) as other:
        assert other.jobs.status(branches.id) == status
        assert other.jobs.list(name="branches")[0].waits == status.waits
    branches.signal("approved")
    waiting_for(branches, "nap", "parts", "race")


@pytest.mark.slow
def test_commands_and_pages_show_the_open_waits(run, client, branches):
    shown, page = run.ok("jobs", "show", branches.id), text_of(client.page("/job", id=branches.id))
    assert sorted(re.findall("^waiting for +(.*)", shown, re.MULTILINE)) == [
        'first "race": signal "stop" or "go", 0/1 succeeded',
        'gather "parts": 0/1 succeeded',
        'signal "approved"',
        'sleep "nap"',
    ]
    for name in ("nap", "parts", "race", "approved", "stop", "go"):
        assert repr(name) in branches.why_waiting()
        assert name in page
    assert "dropped" not in branches.why_waiting()
    assert "First race signals: 'stop', 'go'; 0 of 1 child succeeded" in page
    assert text_of(client.page("/jobs", name="branches")).count("Waiting for:") == 3
    assert entries_of(run, branches)["dropped"]["outcome"] == "abandoned"
    assert re.search(
        'name="name" value="(stop|approved)"', client.page("/job/signal", id=branches.id)
    )
    assert "another name" in run("jobs", "signal", branches.id, "typo").stderr
    assert run("jobs", "signal", branches.id, "go").stderr == ""


def test_lists_and_the_explanation_are_bounded(app, box):
    @app.job
    async def job():
        await asyncio.gather(*(embedq.await_for(f"s{n}") for n in range(30)))

    handle = job.enqueue()
    box.run_until_idle()
    assert (len(handle.status().waits), len(app.jobs.list()[0].waits)) == (30, 20)
    assert "25 other open waits" in handle.why_waiting()


def test_sandbox_names_all_awaited_signals(app, box):
    @app.job
    async def job():
        await asyncio.gather(embedq.afirst("race", signals=["a", "b"]), embedq.await_for("c"))

    with pytest.raises(embedq.EmbedqError, match="'a' or 'b' or 'c'"):
        job.enqueue().result()


@pytest.mark.slow
def test_winners_of_first(run, broker, client):
    child = broker.job(
        lambda n: 1 / n if n >= 0 else wait_for("never"), name="child", retry=RetryPolicy(1)
    )

    @broker.job
    def job():
        first("by-call", calls=[*[child.call(-1)] * 6, child.call(1)])
        first("by-signal", signals=["stop", "card-4111"], calls=[child.call(-1)])
        first("by-failure", calls=[child.call(0)])

    handle = waiting_for(job.enqueue(), "by-signal")
    outputs = [
        run.ok("jobs", "list"),
        client.page("/jobs"),
        client.page("/job/signal", id=handle.id),
    ]
    handle.signal("card-4111")
    wait_until(lambda: handle.status().finished)
    assert [each.winner for each in handle.status().steps] == [6, "card-4111", 0]
    entries = entries_of(run, handle)
    assert [(e["kind"], e["outcome"], e["signals"], e["winner"]) for e in entries.values()] == [
        ("first", "succeeded", [], 6),
        ("first", "succeeded", ["stop", "[hidden]"], "[hidden]"),
        ("first", "failed", [], 0),
    ]
    assert entries["by-call"]["children"][-1]["outcome"] == "succeeded"
    for text in (run.ok("jobs", "show", handle.id), text_of(client.page("/job", id=handle.id))):
        assert re.search("[Ff]irst +by-call .*winner: call 6", text)
        assert "winner: signal '[hidden]'" in text
        outputs.append(text)
    assert "card-4111" not in "".join([*outputs, run.ok("jobs", "show", handle.id, "--json")])


@pytest.mark.slow
def test_error_of_a_retrying_step_is_shown_redacted(location, run, broker, client):
    @broker.job
    def job(password: str) -> None:
        HOURLY("upload", fail, f"<b>revoked</b> {password} card-4111 {'x' * 100_000}")

    handle = waiting_for(job.enqueue("hunter2"), "upload")
    with Broker(location) as other:  # it has no redaction settings of its own
        errors = [
            each.waiting_for.error for each in (handle.status(), other.jobs.status(handle.id))
        ]
        listed = repr(other.jobs.list()).replace("args=['hunter2']", "")
    assert [each.type for each in errors] == ["ValueError"] * 2
    document = run.json("jobs", "show", handle.id)
    pages = crawl(client, "/jobs")
    assert "<b>revoked" not in "".join(pages.values())
    for text in (
        *(each.message for each in errors),
        document["waits"][0]["error"]["message"],
        document["timeline"]["entries"][0]["error"],
        run.ok("jobs", "show", handle.id),
        text_of(client.page("/job", id=handle.id)),
    ):
        assert "<b>revoked</b> [hidden] [hidden]" in text
        assert len(text) < 20_000
    assert not re.search(
        "hunter2|card-4111", "".join([listed, json.dumps(document), *pages.values()])
    )


def test_error_of_a_step_is_hidden_without_the_redact_function(path):
    def redact(text):
        return text.replace("private", "[hidden]")

    with Broker(path, redact=redact, redact_args=["password"]) as broker:
        job = broker.job(lambda: HOURLY("upload", fail, "private"), name="job")
        handle = waiting_for(job.enqueue(), "upload")
        assert handle.status().waiting_for.error.message == "[hidden]"
        shown = Command(path).ok("jobs", "show", handle.id)
    assert ("ValueError" in shown, "private" in shown) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("hours", [0, -23.9, 23.9])
def test_sleep_until_the_last_datetime(location, run, broker, client, hours):
    until = datetime.max.replace(tzinfo=timezone(timedelta(hours=hours)))
    job = broker.job(lambda: sleep("renewal", until=until), name="job")
    handle = waiting_for(job.enqueue(), "renewal")
    with Broker(location) as other:
        (status,) = other.jobs.list()
    assert abs(status.run_at - min(until, LATEST)) < timedelta(seconds=1)
    for text in (
        json.dumps(status.to_dict()),
        handle.why_waiting(),
        run.ok("jobs", "list", "--json"),
        run.ok("jobs", "show", handle.id),
        run.ok("jobs", "show", handle.id, "--json"),
        client.page("/job", id=handle.id),
        crawl(client, "/")["/jobs"],
    ):
        assert "9999-12-31" in text
        assert not re.search(r"\d{15} ms", text)
    assert "renewal" in run.ok("jobs", "list")


def test_sandbox_passes_the_last_datetime(app, box):
    handle = app.job(lambda: sleep("renewal", until=LATEST), name="job").enqueue()
    assert handle.result() is None
    assert (handle.status().finished_at, box.now) == (LATEST, LATEST)


def test_times_are_limited_to_the_range_of_datetime():
    assert (from_ms(1 << 62), from_ms(-1 << 62)) == (LATEST, datetime.min.replace(tzinfo=UTC))
    assert iso(253_402_300_800_000) == "9999-12-31T23:59:59.999Z"
    assert iso(-62_135_596_800_001) == "0001-01-01T00:00:00.000Z"


@pytest.mark.slow
@pytest.mark.system
def test_browser_east_of_utc_shows_the_last_datetime(broker):
    job = broker.job(lambda: sleep("renewal", until=LATEST), name="job")
    handle = waiting_for(job.enqueue(), "renewal")
    with open_page(embedq.web.app(broker, token=TOKEN), timezone_id="Asia/Tokyo") as page:
        page.goto(f"job?id={handle.id}")
        assert "9999-12-31 23:59:59 UTC" in page.locator("aside").inner_text()
