"""`Snooze` delivers a call again later, without an attempt or a failure."""

import asyncio
import logging
import pickle
from datetime import timedelta

import pytest
from hypothesis import given, settings, strategies as st

import embedq
import embedq.web
from embedq import Batch, Broker, InvalidOption, Reject, Retry, RetryPolicy, Snooze, step
from embedq.broker.dispositions import NOT_REPEATED
from embedq.testing import Sandbox
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.web.api_harness import Api
from tests.web.harness import TOKEN, Client

HOUR = timedelta(hours=1)
ONCE = RetryPolicy(max_attempts=1, give_up_on=Exception, max_age="1s")


@pytest.fixture
def app(path):
    return Broker(path)


@pytest.fixture
def box(app):
    with Sandbox() as sandbox:
        yield sandbox


class Script:
    """A function that raises each of `errors` in turn, and then returns its number of calls."""

    def __init__(self, *errors):
        self.calls, self._errors = 0, errors

    def __call__(self):
        self.calls += 1
        if self.calls <= len(self._errors):
            raise self._errors[self.calls - 1]
        return self.calls


def snoozing(times=1):
    return Script(*[Snooze("1h") for _ in range(times)])


def declare(app, style, script, **options):
    """Declare a job that calls `script` in one of the `STYLES`."""

    def plain():
        return script()

    def returned():
        try:
            return script()
        except Snooze as snooze:
            return snooze

    async def coroutine():
        return script()

    def in_step():
        return step("call", script)

    def with_policy():
        return step.using(retry=options["retry"])("call", script)

    async def in_async_step():
        return await embedq.astep("call", script)

    functions = (plain, returned, coroutine, in_step, with_policy, in_async_step)
    return app.job(dict(zip(STYLES, functions, strict=True))[style], name="job", **options)


STYLES = ["plain", "returned", "async", "step", "step with policy", "async step"]
PLACES = ["plain", "step"]


@pytest.mark.parametrize("style", STYLES)
def test_snooze_is_counted_and_is_no_failure(app, box, style, caplog):
    box.raise_errors = True
    script = snoozing(3)
    events = []
    job = declare(app, style, script, retry=ONCE)
    job.on_failure(app.job(lambda status: None, name="handler"))
    app.on("handler_failed", events.append)
    handle = job.enqueue()
    box.run_until_idle()
    for count in (1, 2, 3):
        status = handle.status()
        assert status.state == ("suspended" if "step" in style else "delayed")
        assert (status.snoozes, status.run_at, status.error) == (count, box.now + HOUR, None)
        assert [each.error for each in status.waits] in ([], [None])
        box.advance("59m")
        assert script.calls == count
        box.advance("1m")
    status = handle.status()
    assert (status.result, status.attempts, status.snoozes, status.failures) == (4, 1, 3, [])
    assert app.jobs.list(name="handler") == events == []
    assert [each for each in caplog.records if each.levelno > logging.INFO] == []


@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(
    style=st.sampled_from(STYLES),
    is_snooze=st.lists(st.booleans(), max_size=6),
    key=st.sampled_from([None, "key"]),
    uses_run_now=st.booleans(),
)
def test_only_failures_use_attempts(style, is_snooze, key, uses_run_now):
    app, script = (
        Broker(":memory:"),
        Script(*[Snooze("1h") if x else OSError() for x in is_snooze]),
    )
    job = declare(app, style, script, retry=RetryPolicy(3, base="1h", factor=1, jitter="none"))
    failures = [index for index, each in enumerate(is_snooze) if not each]
    calls = failures[2] + 1 if len(failures) >= 3 else len(is_snooze) + 1
    with Sandbox() as box:
        handle = job.using(ordering_key=key).enqueue()
        box.run_until_idle()
        for count in range(1, calls):
            assert (script.calls, handle.status().snoozes) == (count, sum(is_snooze[:count]))
            assert handle.run_now() if uses_run_now else box.advance("1h")
            box.run_until_idle()
        assert script.calls == calls
        assert handle.status().state == ("failed" if len(failures) >= 3 else "succeeded")


@pytest.mark.usefixtures("sandbox_storage")
@pytest.mark.parametrize("style", PLACES)
def test_ttl_ends_the_snoozing_and_a_redrive_keeps_the_count(app, box, style):
    script = snoozing(3)
    handle = declare(app, style, script).using(ttl="90m").enqueue()
    box.advance("5h")
    assert (script.calls, handle.status().reason.partition(":")[0]) == (2, "expired")
    app.jobs.redrive([handle.id])
    box.advance("1h")
    assert (handle.status().result, handle.status().snoozes) == (4, 3)


@pytest.mark.parametrize("style", PLACES)
def test_snoozed_call_keeps_its_keys(app, box, style):
    script = snoozing()
    job = declare(app, style, script).using(ordering_key="customer")
    first, second = job.using(unique_key="document").enqueue(), job.enqueue()
    box.run_until_idle()
    assert job.using(unique_key="document").enqueue().id == first.id
    assert script.calls == 1
    box.advance("1h")
    assert (first.status().result, second.status().result) == (2, 3)


def test_newer_debounced_call_follows_a_snoozed_one(app, box):
    job = declare(app, "plain", snoozing()).using(unique_key="document", debounce="1s")
    first = job.enqueue()
    box.advance("1s")
    second = job.enqueue()
    box.advance("1h")
    assert (first.status().result, second.status().result) == (2, 3)


@pytest.mark.parametrize("cleanup", [False, True])
@pytest.mark.parametrize("style", PLACES)
def test_snoozed_call_can_be_cancelled(app, box, style, cleanup):
    script = snoozing()
    handle = declare(app, style, script).enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=cleanup)
    box.run_until_idle()
    assert handle.status().state == "cancelled"
    box.advance("2h")
    assert script.calls == 1


def test_snooze_completes_a_requested_cancellation(app, box):
    @app.job
    def job():
        handle.cancel(cleanup=True)
        raise Snooze("1h")

    handle = job.enqueue()
    box.advance("1m")
    assert handle.status().state == "cancelled"


def test_at_most_once_job_snoozes_only_in_a_step(app, box):
    script = snoozing()
    plain = declare(app, "plain", script, at_most_once=True).enqueue()
    inner = snoozing()
    stepped = app.job(lambda: step("call", inner), name="stepped", at_most_once=True).enqueue()
    box.advance("2h")
    assert (script.calls, plain.status().error.type) == (1, "Snooze")
    assert NOT_REPEATED in plain.status().reason
    assert stepped.status().result == 2


def test_except_block_does_not_receive_the_snooze_of_a_step(app, box):
    before, script = Script(), snoozing()

    @app.job
    def job():
        step("before", before)
        try:
            return step("call", script)
        except Exception:  # noqa: BLE001
            return "fallback"

    handle = job.enqueue()
    box.advance("1h")
    assert (handle.status().result, before.calls) == (2, 1)


@pytest.mark.parametrize("policy", [None, RetryPolicy(1)])
def test_snooze_in_an_except_block_repeats_the_step(app, box, policy):
    script = Script(*[OSError() for _ in range(4)])

    @app.job(retry=RetryPolicy(2))
    def job():
        try:
            return (step.using(retry=policy) if policy else step)("call", script)
        except OSError as error:
            raise Snooze("1h") from error

    handle = job.enqueue()
    box.advance("4h")
    status = handle.status()
    assert (status.result, status.snoozes, status.failures) == (5, 4, [])


def test_concurrent_and_nested_steps_are_counted(app, box):
    scripts = {"a": snoozing(2), "b": snoozing(1)}
    inner = snoozing(2)

    @app.job
    async def job():
        await embedq.astep("outer", lambda: embedq.astep("inner", inner))
        return await asyncio.gather(*[embedq.astep(*each) for each in scripts.items()])

    handle = job.enqueue()
    box.advance("6h")
    assert (handle.status().result, handle.status().snoozes) == ([3, 2], 5)


@pytest.mark.parametrize(
    ("other", "outcome"),
    [(Snooze("2h"), "snoozed"), (Retry("2h"), "retry"), (Reject(), "dead"), (OSError(), "retry")],
)
def test_group_is_a_snooze_only_if_all_its_members_are(app, box, other, outcome):
    script = Script(ExceptionGroup("tasks", [Snooze("1h"), other]))
    policy = RetryPolicy(retry_on=OSError, base="2h", cap="2h", jitter="none")
    handle = declare(app, "plain", script, retry=policy).enqueue()
    assert [each.outcome for each in box.run_until_idle()] == [outcome]
    assert handle.status().run_at == (None if outcome == "dead" else box.now + 2 * HOUR)


def test_batch_snoozes_one_message_or_the_remaining_ones(app, box):
    queue, seen = app.queue("q", max_attempts=1), []

    @queue.consumer(batch=3)
    def handle(batch: Batch[int]):
        seen.append(list(batch))
        if len(seen) == 1:
            batch.ack(0)
            batch.fail(1, Snooze("2h"))
            raise Snooze("1h")

    queue.put_many([0, 1, 2])
    box.advance("2h")
    assert (seen, queue.dead.list()) == ([[0, 1, 2], [2], [1]], [])


def test_snoozed_message_precedes_its_successors_in_a_batch(app, box):
    queue, seen = app.queue("q", max_attempts=1), []

    @queue.consumer(batch=3, batch_per_key=3)
    def handle(batch: Batch[int]):
        seen.append((box.now - start, list(batch)))
        if len(seen) == 1:
            batch.fail(1, Snooze("1h"))

    start = box.now
    for number in range(3):
        queue.put(number, ordering_key="key")
    box.advance("1h")
    assert seen == [(0 * HOUR, [0, 1, 2]), (HOUR, [1, 2])]


def test_with_block_snoozes_its_delivery(app, box):
    queue = app.queue("q", max_attempts=1)
    queue.put(1)
    with queue.get(timeout=0):
        raise Snooze("1h")
    with pytest.raises(embedq.Empty):
        queue.get(timeout=0)
    box.advance("1h")
    assert queue.get(timeout=0).attempt == 1


@pytest.mark.parametrize("delay", [None, -1, "soon", True, float("nan"), "366d", [1]])
def test_invalid_delay_is_refused(delay):
    with pytest.raises(InvalidOption) as caught:
        Snooze(delay)
    assert caught.value.details["argument"] == "delay"


def test_delay_is_positive_and_survives_pickling():
    delays = [pickle.loads(pickle.dumps(Snooze(each))).delay_s for each in (0, "1m", HOUR)]
    assert delays == [0.001, 60, 3600]


def test_returned_class_fails_the_attempt(app, box):
    queue = app.queue("q", max_attempts=1)
    queue.consumer(lambda body: Snooze)
    queue.put(1)
    handle = app.job(lambda: Snooze, name="job", retry=ONCE).enqueue()
    box.run_until_idle()
    assert handle.status().error.type == "TypeError"
    assert queue.dead.list()[0].attempts[-1].error.type == "TypeError"


@pytest.mark.slow
@pytest.mark.parametrize("style", PLACES)
def test_interfaces_and_exports_have_the_count(path, tmp_path, style):
    with Broker(path, durability="normal") as broker:
        handle = declare(broker, style, snoozing()).enqueue()
        state = "suspended" if style == "step" else "delayed"
        wait_until(lambda: handle.status().state == state)
        assert [each.snoozes for each in broker.jobs.list(state=state)] == [1]
        assert [each.id for each in broker.jobs.search(state=state).jobs] == [handle.id]
        assert broker.jobs.counts()[state] == 1
        assert Api.asgi(broker, api_jobs=["job"]).status(handle.id)["snoozes"] == 1
        page = Client(embedq.web.app(broker, token=TOKEN)).page("/job", id=handle.id)
        assert "<dt>Snoozes</dt><dd>1</dd>" in page
    source, target = Command(path), Command(tmp_path / "target.db")
    shown = source.ok("jobs", "show", handle.id)
    assert ["snoozes", "1"] in [line.replace(":", "").split() for line in shown.splitlines()]
    assert "failed" not in shown
    target.ok("import", "-", stdin=source.ok("export", "job"))
    with Broker(target.db) as broker:
        assert [each.snoozes for each in broker.jobs.list()] == [1]


@pytest.mark.slow
def test_timeline_tells_a_snoozed_step_from_a_failed_one(path):
    def call_api():
        raise Snooze("1h")

    broker = Broker(path, durability="normal")
    job = broker.job(name="job")(lambda: step("api", call_api))
    with broker:
        handle = job.enqueue()
        wait_until(lambda: handle.status().state == "suspended")
    [entry] = Command(path).json("jobs", "show", handle.id)["timeline"]["entries"]
    assert (entry["outcome"], entry["detail"], entry["error"]) == ("retrying", "snoozed", "")
