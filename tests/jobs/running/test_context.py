"""`Broker.propagate`, and `current_job` in hooks. `test_pools` covers the real pools."""

import asyncio
import copy
import pickle
from contextvars import ContextVar, copy_context

import pytest

import embedq
from embedq import Batch, Broker, InvalidOption, current_job, step
from embedq.testing import Sandbox

request_id, tenant = ContextVar("request_id"), ContextVar("tenant", default="nobody")
HEADER = "embedq-context-request_id"


def within(value, function, *args, **kwargs):
    context = copy_context()
    context.run(request_id.set, value)
    return context.run(function, *args, **kwargs)


@pytest.fixture
def app(embedq_sandbox):
    broker = Broker("app.db")
    broker.propagate(request_id, tenant)
    return broker


def test_every_way_to_enqueue_or_put_copies_the_variables_that_are_set(app, embedq_sandbox):
    job, queue = app.job(print, name="q"), app.queue("q")
    for put in (
        job.enqueue,
        job.call().enqueue,
        lambda: app.jobs.enqueue_many([job.call()]),
        lambda: asyncio.run(job.aenqueue()),
        lambda: asyncio.run(app.jobs.aenqueue_many([job.call()])),
        lambda: queue.put(b""),
        lambda: queue.put_many([b""]),
        lambda: asyncio.run(queue.aput(b"")),
        lambda: asyncio.run(queue.aput_many([b""])),
    ):
        within("r1", put)
        within(None, put)
    assert [each.headers for each in embedq_sandbox.messages("q")] == [{HEADER: "r1"}, None] * 9


def test_own_headers_are_kept_and_take_precedence(app):
    job = app.job(lambda: [request_id.get(), current_job().headers], name="job")
    handle = within("r1", job.using(headers={HEADER: "mine", "a": "b"}).enqueue)
    assert handle.result() == ["mine", {HEADER: "mine", "a": "b"}]


@pytest.mark.parametrize("is_async", [False, True])
def test_children_inherit_and_the_waiting_caller_does_not_leak(app, is_async):
    child = app.job(lambda: [request_id.get(None), tenant.get()], name="child")

    def parent():
        tenant.set("acme")
        return embedq.gather("children", [child.call()])

    async def async_parent():
        tenant.set("acme")
        return await embedq.agather("children", [child.call()])

    job = app.job(async_parent if is_async else parent)
    assert within("r1", job.enqueue).result() == [["r1", "acme"]]
    assert within("waiter", job.enqueue().result) == [[None, "acme"]]
    assert (request_id.get(None), tenant.get()) == (None, "nobody")


def test_batch_gets_a_value_that_all_its_messages_share(app, embedq_sandbox):
    queue, seen = app.queue("q"), []

    @queue.consumer(batch=2)
    def handle(batch: Batch[bytes]):
        seen.append(request_id.get(None))

    for value in ("a", "a", "a", "b"):
        within(value, queue.put, b"")
    embedq_sandbox.run_until_idle()
    assert seen == ["a", None]


def test_hook_sees_the_job_and_its_steps_are_not_stored():
    with Sandbox(eager=True) as sandbox:
        broker, seen = Broker("app.db"), []

        @broker.around_handler
        def hook():
            job = current_job()
            seen.append((job.name, job.id, job.attempt, job.headers, step("hook", int)))
            yield

        handle = broker.job(lambda: 1 / 0, name="job").using(headers={"a": "b"}).enqueue()
        sandbox.advance("1h")
        assert seen == [("job", handle.id, n, {"a": "b"}, 0) for n in range(1, 6)]
        assert handle.status().steps == []
    assert (current_job().name, current_job().headers) == (None, {})


def test_invalid_variables_and_values(app):
    with pytest.raises(InvalidOption, match="expects context variables"):
        app.propagate("request_id")
    with pytest.raises(InvalidOption, match="are named 'tenant'"):
        app.propagate(ContextVar("tenant"))
    app.propagate(tenant)
    with pytest.raises(InvalidOption, match="'request_id' must be a str or None, got int"):
        within(5, app.job(print, name="job").enqueue)
    with pytest.raises(InvalidOption, match="headers must be a mapping"):
        within("r1", app.queue("q").put, b"", headers=5)
    assert app.jobs.list() == []


@pytest.mark.parametrize("how", ["many", "gather", "one", "amany", "aone", "agather", "first"])
def test_call_keeps_the_variables_that_were_set(app, how):
    job = app.job(lambda: [request_id.get(None), tenant.get()], name="job")

    def prepare():
        calls = [*(within(each, job.call) for each in ("a", "b", None, "a")), job.call()]
        request_id.set("last"), tenant.set("acme")
        return calls

    async def agather():
        return await embedq.agather("all", prepare())

    def first():
        return [embedq.first(f"f{n}", calls=[call])[1] for n, call in enumerate(prepare())]

    def run():
        parents = {"gather": lambda: embedq.gather("all", prepare()), "agather": agather}
        if parent := {**parents, "first": first}.get(how):
            return app.job(parent, name="parent").enqueue().result()
        send = {
            "many": app.jobs.enqueue_many,
            "amany": lambda calls: asyncio.run(app.jobs.aenqueue_many(calls)),
            "one": lambda calls: [call.enqueue() for call in calls],
            "aone": lambda calls: [asyncio.run(call.aenqueue()) for call in calls],
        }[how]
        return [handle.result() for handle in send(prepare())]

    assert copy_context().run(run) == [[each, "acme"] for each in ("a", "b", None, "a", "last")]


def test_context_does_not_make_a_replayed_gather_differ(app):
    child, runs = app.job(lambda: request_id.get(), name="child"), []  # noqa: PLW0108

    @app.job
    def parent():
        runs.append(f"run {len(runs)}")
        return embedq.gather("children", [within(runs[-1], child.call)])

    assert parent.enqueue().result() == ["run 0"]
    assert len(runs) == 2


def test_children_with_one_context_store_it_once(embedq_sandbox):
    broker = Broker("app.db", limits=embedq.Limits(batch_bytes=1 << 20, body_bytes=1 << 19))
    broker.propagate(request_id)
    child = broker.job(print, name="child")
    broker.queue("child").pause()
    parent = broker.job(lambda: embedq.gather("all", [child.call() for _ in range(200)]), name="p")
    handle = within("x" * 8000, parent.enqueue)
    embedq_sandbox.advance(1)
    assert handle.status().children.total == 200


def report():
    return request_id.get(None)


@pytest.mark.parametrize(
    "clone", [copy.copy, copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))]
)
def test_copy_of_a_call_has_its_context(app, monkeypatch, clone):
    monkeypatch.setitem(globals(), "report", app.job(report))
    calls = [within("b", clone, call) for call in (within("a", report.call), report.call())]
    assert [call.enqueue().result() for call in calls] == ["a", None]
