"""A run that awaits a thread or a subprocess during a wait keeps its slot and is not suspended."""

import asyncio
import sys
import threading
import time
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from queue import Queue
from subprocess import PIPE

import pytest

from embedq import Broker, RetryPolicy, agather, astep, await_for, current_job
from embedq.broker.jobs import suspension
from embedq.jobs.workflows import parked_waits, turns
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

WORK_S = 0.2


async def abortable(awaitable):
    """Return whether an awaitable ends before the signal "abort" arrives."""
    work = asyncio.ensure_future(awaitable)
    abort = asyncio.create_task(await_for("abort"))
    done, pending = await asyncio.wait([work, abort], return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    for task in done:
        task.result()
    return work in done


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


@pytest.fixture
def reported(monkeypatch):
    """The states of their slots that runs have reported to the host, in order."""
    slots, report = [], suspension.report_waiting

    def record(*args):
        slots.append(args[-1].slot)
        return report(*args)

    monkeypatch.setattr(suspension, "report_waiting", record)
    return slots


def work_until(event):
    wait_until(event.is_set)


async def in_thread(done):
    await asyncio.to_thread(work_until, done)


def bare_future(done):
    return asyncio.get_running_loop().run_in_executor(None, work_until, done)


async def in_wrappers(done):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.wait_for(asyncio.shield(bare_future(done)), TIMEOUT_S))
        group.create_task(until(done.is_set))


async def polled(done):
    await until(asyncio.create_task(in_thread(done)).done)


async def in_anyio(done):
    await pytest.importorskip("anyio.to_thread").run_sync(work_until, done)


async def in_busy_executor(done):
    with ThreadPoolExecutor(1) as executor:
        executor.submit(work_until, done)
        await asyncio.get_running_loop().run_in_executor(executor, int)


async def wrapped_queued_call(done):
    with ThreadPoolExecutor(1) as executor:
        executor.submit(work_until, done)
        await asyncio.wrap_future(executor.submit(int))


async def wrapped_call(done):
    with ThreadPoolExecutor(1) as executor:
        call = executor.submit(work_until, done)
        wait_until(call.running)
        await asyncio.wrap_future(call)


def in_process(finish):
    async def work(done):
        command = [sys.executable, "-c", "import time; time.sleep(600)"]
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE)
        stop = asyncio.create_task(until(done.is_set))
        stop.add_done_callback(lambda _: process.kill())
        await finish(process)
        await process.communicate()

    return work


WORK = {
    "thread": in_thread,
    "future": bare_future,
    "wrappers": in_wrappers,
    "polled": polled,
    "anyio": in_anyio,
    "queued": in_busy_executor,
    "wrapped": wrapped_call,
    "wrapped and queued": wrapped_queued_call,
    "wait": in_process(lambda process: process.wait()),
    "communicate": in_process(lambda process: process.communicate()),
    "output": in_process(lambda process: process.stdout.readline()),
}


def check_keeps_slot(broker, reported, work, **limits):
    done, events = threading.Event(), []

    @broker.job(**limits)
    async def job(name):
        if name == "first":
            await abortable(work(done))
        events.append(name)

    with broker:
        job.enqueue("first")
        second = job.enqueue("second")
        wait_until(lambda: reported)
        done.set()
        second.result(TIMEOUT_S)
    assert (reported[0], events) == ("held", ["first", "second"])


@pytest.mark.parametrize("kind", WORK)
def test_work_keeps_the_slot(app, reported, kind):
    check_keeps_slot(app, reported, WORK[kind])


@pytest.mark.slow
def test_call_that_is_queued_in_a_process_pool_keeps_the_slot(app, reported):
    context = get_context("spawn")
    may_start = context.Event()

    async def work(done):
        with ProcessPoolExecutor(1, context, may_start.wait, (TIMEOUT_S,)) as executor:
            calls = [executor.submit(int) for _ in range(5)]  # the first ones count as running
            start = asyncio.create_task(until(done.is_set))
            start.add_done_callback(lambda _: may_start.set())
            await asyncio.wrap_future(calls[-1])

    check_keeps_slot(app, reported, work)


@pytest.mark.slow
def test_call_that_an_idle_thread_has_yet_to_start_keeps_the_slot(app, reported, monkeypatch):
    monkeypatch.setattr("embedq.jobs.workflows.work_monitor._HANDOFF_S", 0.5)

    async def work(done):
        await astep("prepare", asyncio.sleep, 0.03)  # the wait opens meanwhile
        await bare_future(done)

    check_keeps_slot(app, reported, work)


def test_work_keeps_the_slot_of_its_key(location, reported):
    check_keeps_slot(Broker(location), reported, in_thread, concurrency=4, concurrency_per_key=1)


@pytest.mark.slow
def test_work_keeps_the_slot_across_steps_and_short_sleeps(app, reported):
    async def work(done):
        await in_thread(done)
        for number in range(3):
            await asyncio.to_thread(time.sleep, WORK_S)
            await astep(f"save {number}", int)
            await asyncio.sleep(0.03)

    check_keeps_slot(app, reported, work)


@pytest.mark.slow
def test_later_work_takes_the_slot_again_until_it_ends(location, reported):
    broker, may_start, done = Broker(location), threading.Event(), threading.Event()

    async def work():
        await until(may_start.is_set)
        await in_thread(done)
        await until(lambda: False)

    @broker.job
    async def job(works):
        return await abortable(work()) if works else done.is_set()

    with broker:
        first = job.enqueue(True)
        wait_until(lambda: reported[-1:] == ["returned"])
        may_start.set()
        wait_until(lambda: reported[-1:] == ["held"])
        second = job.enqueue(False)
        done.set()
        assert second.result(TIMEOUT_S) is True
        first.signal("abort")
        assert first.result(TIMEOUT_S) is False


@pytest.mark.parametrize(
    "kind",
    ["gather", "result", "aresult", "event", "reader", "future", "reply", "pings", "background"],
)
def test_run_that_depends_on_another_call_returns_the_slot(app, kind):
    done, lines, reply = threading.Event(), Queue(), Future()

    def receive_reply():
        return asyncio.wrap_future(reply)

    async def send_request():
        await asyncio.get_running_loop().run_in_executor(None, int)
        await receive_reply()

    def read_lines():
        return [lines.get(timeout=2 * TIMEOUT_S) for _ in range(1)]

    async def send_pings():
        while not done.is_set():
            await asyncio.to_thread(time.sleep, 0.005)
            await asyncio.sleep(0.1)

    @app.job
    async def job(parent=None):
        if parent is not None:
            app.get_job(parent).signal("go")
            done.set()
            lines.put("last")
            reply.set_result(None)
            return
        own_id = current_job().id
        if kind == "gather":
            await asyncio.gather(in_thread(done), agather("child", [job.call(own_id)]))
            return
        other = await job.aenqueue(own_id)
        idle = {
            "result": lambda: asyncio.to_thread(lambda: other.result(TIMEOUT_S)),
            "aresult": lambda: other.aresult(TIMEOUT_S),
            "event": lambda: asyncio.to_thread(done.wait, 2 * TIMEOUT_S),
            "reader": lambda: asyncio.to_thread(read_lines),
            "future": receive_reply,
            "reply": send_request,
            "pings": send_pings,
        }
        if kind in idle:
            await abortable(idle[kind]())
        else:
            heartbeat = asyncio.create_task(in_thread(done))
            await await_for("go")
            await heartbeat

    with app:
        job.enqueue().result(TIMEOUT_S)
        assert done.is_set()


# Jobs for every pool


async def export():
    async def work():
        await asyncio.get_running_loop().run_in_executor(None, time.sleep, 1.7)
        for _ in range(3):
            await asyncio.sleep(0.1)
        (folder() / "exported").touch()

    return await abortable(work())


def is_exported():
    return (folder() / "exported").exists()


async def ais_exported():
    return is_exported()


def declare(broker, pool):
    parked_waits.LONG_WAIT_S = turns.UNREACHED_S = 0.2
    options = {"queue": "q", "retry": RetryPolicy(1), "concurrency": 1}
    options |= {"pool": "process"} if pool == "process" else {}
    second = broker.job(is_exported if pool == "thread" else ais_exported, **options)
    return broker.job(export, timeout=1.5, **options), second


@pytest.mark.slow
@pytest.mark.usefixtures("job_folder")
@pytest.mark.parametrize("pool", ["thread", "process", "async"])
def test_long_work_is_neither_suspended_nor_timed_out(pool, monkeypatch):
    monkeypatch.setattr(parked_waits, "LONG_WAIT_S", None)  # `declare` sets both
    monkeypatch.setattr(turns, "UNREACHED_S", None)
    broker, (job, second) = deploy(declare, pool)
    with broker:
        handle = job.enqueue()
        assert second.enqueue().result(TIMEOUT_S) is True
        assert (handle.result(TIMEOUT_S), handle.status().warnings) == (True, [])


worker_broker = declare_in_worker()
