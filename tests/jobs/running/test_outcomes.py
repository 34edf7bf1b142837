"""A job succeeds if its result does not match its annotation, or a hook suppresses its error."""

import asyncio
import logging
import threading
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from typing import Literal, TypedDict

import pytest

import embedq
from embedq import Broker, InvalidPayload, JobFailed, JobStatus, RetryPolicy
from embedq.jobs.running import dispatch
from tests.jobs.deploy import declare_in_worker
from tests.processes import TIMEOUT_S
from tests.web.api_harness import Api

POOLS = ["threads", "tasks", "mixed", pytest.param("processes", marks=pytest.mark.slow)]
ONCE = RetryPolicy(max_attempts=1)


def charge(how: str) -> str:
    logging.getLogger("shop").info("charging")
    if how == "suppress":
        raise LookupError("no address")
    if how == "fail":
        raise OSError("declined")
    return "receipt.pdf" if how == "exact" else None


async def async_charge(how: str) -> str:
    return charge(how)


def ignore_lookup_errors():
    with suppress(LookupError):
        yield


def declare(broker, pool):
    broker.around_handler(ignore_lookup_errors)
    options = {"queue": "q", "job_logs": "info", "retry": ONCE}
    options |= {"pool": "process", "concurrency": 1} if pool == "processes" else {}
    function = async_charge if pool in {"tasks", "mixed"} else charge
    job = broker.job(function, name="shop.charge", **options)

    @broker.job(name="parent")
    def parent(hows: list[str], return_exceptions):
        calls = [job.call(how) for how in hows]
        values = embedq.gather("charges", calls, return_exceptions=return_exceptions)
        return [type(each).__name__ for each in values]

    @job.on_failure
    @broker.job(name="handler", queue="q" if pool == "mixed" else "h")
    def handler(job: JobStatus):
        return job.args

    return job, parent


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(dispatch, "_warned", set(), raising=False)


@pytest.fixture
def start(deploy_pool):
    def run(pool):
        broker, jobs = deploy_pool(declare, pool)
        broker.start()
        return broker, *jobs

    return run


@pytest.fixture
def app(embedq_sandbox):
    return Broker("app.db")


def failure_handler_calls(broker):
    broker.join(TIMEOUT_S)
    return [broker.get_job(each.id).result() for each in broker.jobs.list(name="handler")]


@pytest.mark.parametrize("pool", POOLS)
def test_job_succeeds_with_a_result_that_does_not_match(start, pool):
    broker, job, parent = start(pool)
    handles = [job.enqueue("inexact"), job.enqueue("inexact")]
    for handle in handles:
        with pytest.raises(InvalidPayload, match=r"succeeded.*Expected `str`, got `null`"):
            handle.result(TIMEOUT_S)
        status = handle.status()
        assert (status.state, status.result, status.attempts) == ("succeeded", None, 1)
    records = [record for handle in handles for record in handle.logs()]
    assert sum("return annotation" in record.message for record in records) == 1
    document = Api.asgi(broker).status(handles[0].id)
    assert (document["state"], document["result"]) == ("succeeded", None)

    returned = parent.enqueue(["exact", "inexact"], True).result(TIMEOUT_S)
    assert returned == ["str", "InvalidPayload"]
    with pytest.raises(JobFailed, match=r"InvalidPayload.*succeeded"):
        parent.enqueue(["exact", "inexact"], False).result(TIMEOUT_S)

    with pytest.raises(JobFailed):
        job.enqueue("fail").result(TIMEOUT_S)
    assert failure_handler_calls(broker) == [["fail"]]


@pytest.mark.parametrize("pool", POOLS)
def test_job_succeeds_if_a_hook_suppresses_its_error(start, pool):
    broker, job, parent = start(pool)
    handle = job.enqueue("suppress")
    assert handle.result(TIMEOUT_S) is None
    status = handle.status()
    assert (status.state, status.result, status.attempts) == ("succeeded", None, 1)
    assert [record.message for record in handle.logs()] == ["charging"]
    document = Api.asgi(broker).status(handle.id)
    assert (document["state"], document["result"]) == ("succeeded", None)
    assert parent.enqueue(["exact", "suppress"], False).result(TIMEOUT_S) == ["str", "NoneType"]

    with pytest.raises(JobFailed):
        job.enqueue("fail").result(TIMEOUT_S)
    assert failure_handler_calls(broker) == [["fail"]]


@dataclass
class Point:
    x: int


class Named(TypedDict):
    name: str


def returning(app, annotation, value, **options):
    def function():
        return value

    function.__annotations__["return"] = annotation
    return app.job(function, name="job", **options)


@pytest.mark.parametrize(
    ("annotation", "value", "stored"),
    [
        (None, 5, 5),
        (int, "5", "5"),
        (list[int], [1, None], [1, None]),
        (str, Point(1), {"x": 1}),
        (Point, Point("one"), {"x": "one"}),
        (Point, {"x": 1, "y": 2}, {"x": 1, "y": 2}),
        (bytes, "abcd", "abcd"),
        (str, b"ab", "YWI="),
        (Named, {"name": "a", "age": 2}, {"name": "a", "age": 2}),
    ],
)
def test_mismatch_is_stored_with_one_warning_and_never_read_as_another_value(
    app, caplog, annotation, value, stored
):
    handle = returning(app, annotation, value).enqueue()
    with pytest.raises(InvalidPayload, match="succeeded"):
        handle.result()
    assert handle.status().result == stored
    assert [each.levelname for each in caplog.records if each.name == "embedq.jobs"] == ["WARNING"]


def test_mismatch_that_converts_without_loss_is_returned(app):
    assert returning(app, date, "2027-01-04").enqueue().result() == date(2027, 1, 4)


def test_warning_hides_secrets(embedq_sandbox, caplog):
    app = Broker("app.db", redact=lambda text: text.replace("hunter2", "***"))
    returning(app, Named, {"name": "a", "hunter2": 1}).enqueue()
    embedq_sandbox.run_until_idle()
    assert "***" in caplog.text
    assert "hunter2" not in caplog.text


def test_error_of_a_mismatch_hides_secret_arguments(embedq_sandbox, caplog):
    app, secret = Broker("app.db", redact_args=["password"]), "hunter2"

    @app.job
    def child(password: str) -> Literal["ok"]:
        return password

    parent = app.job(lambda: embedq.gather("children", [child.call(secret)]), name="parent")
    for handle in (child.enqueue(secret), parent.enqueue()):
        with pytest.raises((InvalidPayload, JobFailed), match="Invalid enum value") as raised:
            handle.result()
        assert secret not in str(raised.value) + caplog.text


def test_error_that_gather_returns_hides_the_patterns_of_the_broker(embedq_sandbox):
    app = Broker("app.db", redact=[r"sk_\w+"])
    child = returning(app, Literal["ok"], "sk_live1")

    @app.job
    def parent():
        return str(embedq.gather("children", [child.call()], return_exceptions=True)[0])

    assert "Invalid enum value '[hidden]'" in parent.enqueue().result()


def test_redrive_of_the_parent_reads_the_result_by_the_corrected_annotation(app):
    runs = []

    def deploy_parent(broker, annotation):
        @broker.job(name="child")
        def child() -> annotation:
            runs.append(annotation)

        return broker.job(lambda: embedq.gather("children", [child.call()]), name="parent")

    handle = deploy_parent(app, str).enqueue()
    with pytest.raises(JobFailed, match="InvalidPayload"):
        handle.result()
    assert handle.status().attempts == 1
    corrected = Broker("app.db")
    deploy_parent(corrected, str | None)
    corrected.queue("parent").dead.redrive(all=True)
    assert handle.result() == [None]
    assert runs == [str]


def test_gather_raises_a_failure_before_an_earlier_mismatch(app):
    job = app.job(charge, retry=ONCE)

    @app.job
    def parent():
        try:
            embedq.gather("charges", [job.call("inexact"), job.call("fail")])
        except JobFailed:
            return "compensated"

    assert parent.enqueue().result() == "compensated"


def suppress_all():
    with suppress(Exception):
        yield


def test_hook_that_suppresses_errors_leaves_a_suspended_job_suspended(app, embedq_sandbox):
    app.around_handler(suppress_all)

    @app.job
    def wait():
        return embedq.wait_for("approval")

    handle = wait.enqueue()
    embedq_sandbox.run_until_idle()
    assert handle.status().state == "suspended"
    handle.signal("approval", 7)
    assert handle.result() == 7


def test_hook_that_suppresses_errors_does_not_drop_the_call_of_an_unknown_job(app, embedq_sandbox):
    app.around_handler(suppress_all)
    app.job(charge, queue="shared")
    handle = app.jobs.named("later", queue="shared").enqueue()
    embedq_sandbox.run_until_idle()
    assert handle.status().state == "retrying"
    assert handle.status().error.type.endswith("UnknownJob")
    app.job(lambda: 7, name="later", queue="shared")
    assert handle.result() == 7


def fail_to_connect():
    raise OSError("database is down")
    yield


async def async_suppress_all():
    with suppress(Exception):
        yield


@pytest.mark.parametrize(
    ("function", "hook"),
    [(charge, suppress_all), (async_charge, suppress_all), (async_charge, async_suppress_all)],
)
def test_hook_cannot_make_a_call_succeed_that_an_inner_hook_has_prevented(app, function, hook):
    app.around_handler(hook)
    app.around_handler(fail_to_connect)
    with pytest.raises(JobFailed, match="database is down"):
        app.job(function, name="charge", retry=ONCE).enqueue("exact").result()


@pytest.mark.parametrize("function", [charge, async_charge])
def test_hook_cannot_make_a_call_with_invalid_arguments_succeed(app, function):
    app.around_handler(suppress_all)
    app.job(function, name="charge")
    with pytest.raises(JobFailed, match="InvalidPayload"):
        app.jobs.named("charge").enqueue(7).result()


def test_job_that_a_drain_cancels_is_released_although_a_hook_suppresses_that(path):
    broker, has_started = Broker(path), threading.Event()
    broker.around_handler(lambda: suppress(BaseException))

    @broker.job
    async def endless():
        has_started.set()
        await asyncio.Event().wait()

    with broker:
        handle = endless.enqueue()
        assert has_started.wait(TIMEOUT_S)
        broker.stop(grace=0)
    assert handle.status().state == "queued"


declared = declare_in_worker()
