"""Declaring, enqueueing, inspecting and cancelling jobs."""

from __future__ import annotations

import asyncio
import functools
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date

import pydantic
import pytest

import embedq
from embedq import (
    InvalidOption,
    InvalidPayload,
    JobCancelled,
    JobFailed,
    JobNotFound,
    RetryPolicy,
)
from embedq.broker.dispositions import AckWithResult
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)


@dataclass
class Order:
    day: date
    data: bytes


class Customer(pydantic.BaseModel):
    name: str


def add(a: int, b: int = 1) -> int:
    return a + b


def count_rows(broker, table):
    return broker.backend.store.query(
        lambda db: len(db.execute(f"SELECT * FROM {table}").fetchall())
    )


def test_direct_call_does_not_open_the_database(idle, path):
    job = idle.job(add)
    assert (job(1, 2), job.__name__, job.name) == (3, "add", f"{__name__}.add")
    assert not path.exists()


def test_arguments_and_results_are_decoded_by_annotation(broker):
    @broker.job
    def ship(order: Order, /, *days: date, to: Customer, **extra: bytes) -> tuple[Order, str]:
        return Order(max(days), order.data + extra["self"]), to.name

    day = date(2026, 1, 2)
    handle = ship.enqueue(Order(date.min, b"\xff"), day, to=Customer(name="Zoë"), self=b"\0")
    assert handle.result(TIMEOUT_S) == (Order(day, b"\xff\0"), "Zoë")
    assert broker.get_job(handle.id).result(0) == handle.result()


@pytest.mark.parametrize(
    ("args", "kwargs", "error"),
    [
        ((), {}, TypeError),
        ((1, 2, 3), {}, TypeError),
        ((1,), {"c": 1}, TypeError),
        (("1",), {}, InvalidPayload),
        ((True,), {}, InvalidPayload),
        ((1,), {"b": object()}, InvalidPayload),
    ],
)
def test_invalid_arguments_store_nothing(broker, args, kwargs, error):
    with pytest.raises(error, match="add"):
        broker.job(add).enqueue(*args, **kwargs)
    assert broker.jobs.list() == []


@pytest.mark.parametrize("value", [date.min, {1: 2}, float("nan"), b"x"])
def test_unannotated_argument_that_would_change_is_rejected(broker, value):
    with pytest.raises(InvalidPayload, match="'item'"):
        broker.job(lambda item: item, name="echo").enqueue(value)


@pytest.mark.parametrize(
    "options",
    [
        {"retries": 3},
        {"retry": 3},
        {"result_ttl": 0},
        {"priority": 10},
        {"rate": "fast"},
        {"limit_key": "a"},
        {"concurrency": 0},
        {"timeout": 0},
    ],
)
def test_invalid_option_fails_at_declaration(idle, options):
    with pytest.raises(InvalidOption) as caught:
        idle.job(add, **options)
    assert caught.value.details["argument"] in options
    assert len(idle.consumers) == 0


def test_conflicting_declarations_are_rejected(idle):
    idle.job(add, name="a", queue="q", concurrency=2)
    for options in ({"name": "a"}, {"concurrency": 3}):
        with pytest.raises(InvalidOption) as caught:
            idle.job(lambda: None, **{"name": "b", "queue": "q", **options})
        assert caught.value.details["argument"] in options


def test_jobs_in_one_queue_keep_their_retry_policies(broker):
    def fail():
        raise KeyError("missing")

    three = broker.job(fail, name="a", queue="q", retry=RetryPolicy(3, base=0.001))
    never = broker.job(fail, name="b", queue="q", retry=RetryPolicy(give_up_on=KeyError))
    for job, attempts in ((three, 3), (never, 1)):
        handle = job.enqueue()
        with pytest.raises(JobFailed, match=r'raise KeyError\("missing"\)') as caught:
            handle.result(TIMEOUT_S)
        assert caught.value.details["error_type"] == "KeyError"
        assert (handle.status().state, handle.status().attempts) == ("failed", attempts)


@pytest.mark.parametrize("shared", [False, True])
def test_async_jobs(broker, shared):
    @broker.job(queue="q")
    async def double(n: int) -> int:
        await embedq.current_job().aprogress(1)
        return await embedq.astep("double", asyncio.sleep, 0, 2 * n)

    if shared:
        broker.job(add, queue="q")

    async def main():
        handles = [await double.aenqueue(n) for n in range(3)]
        assert await asyncio.gather(*(each.aresult(TIMEOUT_S) for each in handles)) == [0, 2, 4]
        assert (await handles[0].astatus()).steps[0].name == "double"
        late = await double.using(delay="1h").aenqueue(1)
        with pytest.raises(TimeoutError, match="delayed"):
            await late.aresult(0.01)
        assert await late.acancel()

    asyncio.run(main())


def test_status_follows_the_message(idle, clock):
    job = idle.job(add)
    handle = job.using(delay=10, priority=3).enqueue(1, b=2)
    status = handle.status()
    assert (status.state, status.args, status.kwargs) == ("delayed", [1], {"b": 2})
    assert (status.run_at - status.enqueued_at).seconds == 10
    clock.advance(10)
    with pytest.raises(TimeoutError, match="queued"):
        handle.result(0.01)
    delivery = idle.queue(job.queue).get(0)
    assert (handle.status().state, handle.cancel()) == ("running", False)
    delivery.nack(5, "busy")
    assert (handle.status().state, handle.status().error.message) == ("retrying", "busy")
    clock.advance(5)
    idle.start()
    assert handle.result(TIMEOUT_S) == 3
    status = handle.status()
    assert (status.attempts, status.priority, status.error, status.finished) == (2, 3, None, True)
    assert (status.finished_at - status.enqueued_at).seconds == 15
    assert not handle.cancel(force=True)


@pytest.mark.parametrize("size", [0, 5000])
def test_results_of_one_commit_are_stored_with_their_jobs(idle, size):
    job = idle.job(lambda: None, name="text")
    handles = [job.enqueue() for _ in range(45)]
    texts = [f"{number}{'x' * size}" for number in range(45)]
    acks = [AckWithResult(("text", f'"{text}"'.encode(), 0, 3_600_000)) for text in texts]
    leases = [delivery.lease for delivery in idle.queue(job.queue).get_many(45, timeout=0)]
    assert not idle.backend.settle(list(zip(leases, acks, strict=True)))
    assert [handle.result(0) for handle in handles] == texts


def test_stale_lease_stores_no_result(idle):
    job = idle.job(add)
    handle = job.enqueue(1)
    delivery = idle.queue(job.queue).get(0)
    delivery.release()
    assert idle.backend.settle([(delivery.lease, AckWithResult(("add", b"7", 0, 1000)))])
    assert handle.status().state == "queued"


def test_unknown_job_runs_after_it_is_deployed(idle, clock):
    known = idle.job(add, queue="q")
    receipt = idle.queue("q").put(b'{"job": "new", "args": [4]}')
    idle.start()
    known.enqueue(1).result(TIMEOUT_S)
    handle = idle.get_job(receipt.id)
    assert handle.status().state == "retrying"
    assert handle.status().error.type.endswith("UnknownJob")
    idle.job(add, name="new", queue="q")
    clock.advance(60)
    idle.backend.maintenance.run_once()
    assert handle.result(TIMEOUT_S) == 5


@pytest.mark.parametrize("body", [b"\xff", b"[]", b'{"job":"add"}', b'{"job":"add","args":["x"]}'])
def test_malformed_call_is_dead_lettered(broker, body):
    broker.job(add, name="add")
    with pytest.raises(JobFailed, match="rejected"):
        broker.get_job(broker.queue("add").put(body).id).result(TIMEOUT_S)
    assert [each.state for each in broker.jobs.list()] == ["failed"]


@pytest.mark.parametrize("retain", [None, "30d"])
@pytest.mark.parametrize("ending", ["ack", "reject", "cancel", "purge"])
def test_unique_key_and_waiters_are_released_however_the_job_ends(idle, clock, ending, retain):
    job = idle.job(add).using(unique_key="k")
    queue = idle.queue(job.queue, retain=retain)
    first = job.enqueue(1)
    clock.advance(86_400)
    idle.backend.maintenance.run_once()
    delivery = queue.get(0)
    again = job.enqueue(2)
    assert (again.id, again.duplicate) == (first.id, True)
    finished = threading.Event()
    with idle.backend.job_waiters.watch(delivery.seq, finished.set):
        assert not finished.is_set()
        if ending == "ack":
            idle.backend.settle([(delivery.lease, AckWithResult(("add", b"2", 0, 1000)))])
        elif ending == "reject":
            delivery.reject()
        elif ending == "cancel":
            assert first.cancel(force=True)
        else:
            queue.purge()
            idle.backend.maintenance.run_once()
        assert finished.wait(TIMEOUT_S if ending == "purge" else 0)
    assert not job.enqueue(3).duplicate


def test_concurrent_unique_enqueues_create_one_job(idle):
    job = idle.job(add, queue="q").using(unique_key="k")
    with ThreadPoolExecutor(64) as pool:
        assert len({handle.id for handle in pool.map(job.enqueue, range(64))}) == 1
    other = idle.job(add, name="other", queue="q")
    assert not other.using(unique_key="k").enqueue(1).duplicate


def test_cancelled_job_does_not_run(idle):
    calls = []
    job = idle.job(lambda n: calls.append(n), name="record")  # noqa: PLW0108
    first, second = job.enqueue(1), job.enqueue(2)
    assert first.cancel()
    idle.start()
    second.result(TIMEOUT_S)
    with pytest.raises(JobCancelled):
        first.result()
    assert (calls, first.status().name) == ([2], "record")
    assert idle.jobs.list(state="cancelled") == [first.status()]


def test_waiting_does_not_poll(idle, monkeypatch):
    handle = idle.job(add).enqueue(1)
    admin, reads = idle.backend.admin, []
    get = admin.job_get
    monkeypatch.setattr(admin, "job_get", lambda seq: reads.append(seq) or get(seq))
    with pytest.raises(TimeoutError):
        handle.result(0.2)
    assert len(reads) <= 2


def test_stopping_the_broker_ends_a_wait(idle):
    handle = idle.job(add).enqueue(1)
    stopper = threading.Timer(0.05, idle.stop)
    stopper.start()
    with pytest.raises((embedq.NotRunning, embedq.StoreClosed)):
        handle.result(TIMEOUT_S)
    stopper.join()


def test_expired_and_purged_jobs_leave_no_rows(idle, clock):
    @idle.job(result_ttl="1h", retry=ONCE)
    def invert(n):
        embedq.current_job().progress(1, 2)
        return 1 / embedq.step("read", int, n)

    bad, good = (invert.using(unique_key=str(n)).enqueue(n) for n in (0, 1))
    idle.start()
    good.result(TIMEOUT_S)
    clock.advance(3599)
    idle.backend.maintenance.run_once()
    assert (good.result(0), count_rows(idle, "job_step")) == (1, 2)
    idle.queue(invert.queue).dead.purge(bad.id)
    idle.backend.maintenance.stop()
    clock.advance(61)
    for id_ in (good.id, bad.id, "nonsense"):
        with pytest.raises(JobNotFound):
            idle.get_job(id_)
    idle.backend.maintenance.run_once()
    assert [count_rows(idle, t) for t in ("job", "job_step", "job_key", "job_progress")] == [0] * 4


def test_list_pages_and_filters(broker):
    broker.queue("plain").put({"job": "not a job queue"})
    job = broker.job(lambda n: 1 / n, name="invert", retry=ONCE)
    handles = [job.enqueue(0), job.using(delay="1h").enqueue(1), job.enqueue(1)]
    handles[2].result(TIMEOUT_S)
    page = broker.jobs.list(limit=2)
    page += broker.jobs.list(before=page[-1].id)
    assert [each.id for each in reversed(page)] == [each.id for each in handles]
    for status in page:
        assert broker.jobs.list(state=status.state, name="invert", queue="invert") == [status]
    assert broker.jobs.list(name="other") == broker.jobs.list(state="running") == []
    with pytest.raises(InvalidOption, match="done"):
        broker.jobs.list(state="done")


def test_rate_applies_to_one_job_and_key_in_a_shared_queue(idle, clock):
    limited = idle.job(add, queue="q", rate_per_key="1/h", limit_key=lambda a, b: b)
    free = idle.job(add, name="free", queue="q")
    first, blocked, other_key = limited.enqueue(0), limited.enqueue(0, b=1), limited.enqueue(0, 2)
    overridden = limited.using(limit_key="3").enqueue(0)
    idle.start()
    for handle in (first, other_key, overridden, free.enqueue(0), free.enqueue(0)):
        handle.result(TIMEOUT_S)
    assert (blocked.status().state, blocked.status().attempts) == ("queued", 0)
    clock.advance(2 * 3600)
    idle.backend.maintenance.run_once()
    assert blocked.result(TIMEOUT_S) == 1


def test_fastapi_can_return_handles_and_statuses(broker):
    from fastapi.encoders import jsonable_encoder

    handle = broker.job(lambda: 1 / 0, name="fail", retry=ONCE).enqueue()
    with pytest.raises(JobFailed):
        handle.result(TIMEOUT_S)
    assert jsonable_encoder(handle)["id"] == handle.id
    dumped = pydantic.TypeAdapter(embedq.JobStatus).dump_python(handle.status(), mode="json")
    assert dumped["error"]["type"] == "ZeroDivisionError"


class Company(pydantic.BaseModel):
    number: int


def echo_party(party: Customer | Company) -> Customer | Company:
    return party


def summarize(_title: str) -> dict[str, object]:
    return {"day": date(2026, 1, 2)}


def greet(name: str = None):  # noqa: RUF013
    return name


@pytest.mark.parametrize(
    ("function", "argument", "result"),
    [
        (echo_party, Company(number=1), Company(number=1)),
        (summarize, "sales", {"day": date(2026, 1, 2)}),
        (greet, None, None),
    ],
)
def test_common_annotations(idle, function, argument, result):
    handle = idle.job(function).enqueue(argument)
    with idle:
        assert handle.result(TIMEOUT_S) == result


def test_record_for_an_unannotated_parameter_is_refused_with_its_type(idle):
    with pytest.raises(InvalidPayload, match=r"Customer .* dict"):
        idle.job(lambda value: None, name="any").enqueue(Customer(name="ann"))


def test_blocking_result_on_the_event_loop_of_the_job_is_refused(idle):
    @idle.job
    async def answer():
        return 42

    async def main():
        async with idle:
            handle = answer.enqueue()
            with pytest.raises(TimeoutError):
                handle.result(0)
            with pytest.raises(embedq.UsageError):
                handle.result(10)
            assert await handle.aresult(TIMEOUT_S) == handle.result() == 42

    asyncio.run(main())


def test_decorator_that_supplies_an_argument_gets_a_hint(broker):
    @functools.wraps(add)
    def add_to_ten(b: int) -> int:
        return add(10, b)

    with pytest.raises(TypeError, match="plain function"):
        broker.job(add_to_ten).enqueue(b=1)


@pytest.mark.parametrize("wrapper", [(), (asyncio.to_thread,)], ids=["direct", "in a thread"])
def test_async_step_stores_the_result_of_a_plain_function(broker, wrapper):
    calls = []

    @broker.job(retry=RetryPolicy(max_attempts=2, base="1ms"))
    async def charge() -> None:
        await embedq.astep("charge", *wrapper, calls.append, 1)
        assert embedq.current_job().attempt == 2

    charge.enqueue().result(TIMEOUT_S)
    assert calls == [1]
