"""The eager sandbox, and `using(queue=...)`."""

import asyncio
from dataclasses import dataclass
from unittest.mock import call

import pytest

import embedq
from embedq import Broker, InvalidOption, InvalidPayload, RetryPolicy, current_job
from embedq.testing import Sandbox


@dataclass
class Point:
    x: int


@pytest.fixture
def app(embedq_sandbox):
    embedq_sandbox.eager = True
    return Broker("app.db")


def test_job_has_run_when_each_kind_of_enqueue_returns(app):
    runs = []

    @app.job
    def draw(point: Point):
        runs.append(point)

    original = Point(1)
    for count, enqueue in enumerate(
        [
            lambda: draw.enqueue(original),
            draw.call(original).enqueue,
            lambda: app.jobs.enqueue_many([draw.call(original)]),
            lambda: asyncio.run(draw.aenqueue(original)),
            lambda: asyncio.run(app.jobs.aenqueue_many([draw.call(original)])),
        ],
        1,
    ):
        enqueue()
        assert runs == [original] * count
    assert runs[0] is not original
    with pytest.raises(InvalidPayload):
        draw.enqueue(object())


def test_time_stands_still_and_plain_consumers_wait(app, embedq_sandbox):
    queue, started = app.queue("q"), embedq_sandbox.now
    queue.consumer(lambda body: None)
    queue.put(b"")
    flaky = app.job(lambda: 1 / (current_job().attempt - 1), name="flaky")
    at_once = app.job(flaky, name="at once", retry=RetryPolicy(base=0))
    handles = [flaky.enqueue(), flaky.using(delay=1).enqueue(), at_once.enqueue()]
    assert [each.status().state for each in handles] == ["retrying", "delayed", "succeeded"]
    assert (embedq_sandbox.now, queue.stats().length) == (started, 1)
    assert handles[0].result() == 1


def test_children_run_after_their_parent_and_before_the_enqueue_returns(app):
    order = []
    child = app.job(order.append, name="child")

    @app.job
    def parent():
        embedq.gather("first", [child.call("gathered")])
        child.enqueue("enqueued")
        order.append("parent")

    parent.enqueue()
    assert order == ["gathered", "parent", "enqueued"]


def test_async_job_runs_on_the_loop_of_the_caller(app):
    @app.job
    async def loop_id():
        return id(asyncio.get_running_loop())

    async def main():
        for handle in await asyncio.gather(loop_id.aenqueue(), loop_id.aenqueue()):
            assert handle.status().result == id(asyncio.get_running_loop())
        assert loop_id.enqueue().status().state == "succeeded"

    asyncio.run(main())
    assert loop_id.enqueue().status().state == "succeeded"


def test_failed_assertion_reaches_the_test(app):
    @app.job
    def check():
        raise AssertionError("wrong")

    with pytest.raises(AssertionError, match="wrong"):
        check.enqueue()


def test_sandbox_is_not_eager_by_default():
    with Sandbox() as sandbox:
        assert Broker("app.db").job(print, name="job").enqueue().status().state == "queued"
        with pytest.raises(InvalidOption):
            sandbox.eager = "yes"


def test_call_in_another_queue(app, embedq_sandbox):
    job = app.job(lambda n: n, name="job")
    app.job(print, name="other", queue="urgent")
    urgent = job.using(queue="urgent")
    assert [each.enqueue(1).status().queue for each in (urgent, job)] == ["urgent", "job"]
    assert app.jobs.enqueue_many([urgent.call(2)])[0].status().result == 2
    assert embedq_sandbox.calls(job) == [call(1), call(1), call(2)]


def test_call_cannot_use_the_queue_of_a_plain_consumer(app):
    app.queue("plain").consumer(print)
    with pytest.raises(InvalidOption, match="cannot run jobs"):
        app.job(lambda: 1, name="job").using(queue="plain").enqueue()
    assert "plain" not in app.backend.admin.job_queues()


def test_job_with_limits_cannot_change_its_queue(app):
    job = app.job(lambda: 1, name="job", rate="1/s")
    assert job.using(queue="job").enqueue().status().result == 1
    with pytest.raises(InvalidOption, match="limits") as caught:
        job.using(queue="urgent")
    hinted = eval(caught.value.hint.partition(": ")[2], {"broker": app, "job": job})
    assert hinted.enqueue().status().queue == "urgent"
