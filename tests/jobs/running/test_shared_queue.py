"""A job has its own event loop behaviour, timeout and retries, whatever shares its queue."""

import asyncio
import signal
import threading
from contextlib import suppress

import pytest

from embedq import JobFailed, RetryPolicy, UsageError, astep, current_job, step
from tests.jobs.deploy import declare_in_worker, deploy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)
SHORT_S = 0.05
loops = set()


async def count_loops():
    loops.add(asyncio.get_running_loop())
    return len(loops)


def runs_its_own_loop():
    asyncio.run(asyncio.sleep(0))
    return "done"


def outlasts_other_timeouts():
    return current_job().cancelled.wait(4 * SHORT_S)


def falls_back():
    with suppress(Exception):
        current_job().cancelled.wait(TIMEOUT_S)
    return "fallback"


def falls_back_to_another_type() -> int:
    return falls_back()


def falls_back_in_a_step():
    return step("fetch", falls_back)


async def hangs():
    await asyncio.Event().wait()


async def ignores_cancellation():
    with suppress(asyncio.CancelledError):
        await hangs()
    return "fallback"


async def ignores_cancellation_in_a_step():
    return await astep("fetch", ignores_cancellation)


async def blocks_the_loop():
    return outlasts_other_timeouts()


def ignores_signals():
    for number in (signal.SIGUSR2, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)


def raises():
    raise OSError("down")


def never_returns():
    threading.Event().wait()


TIMED_DEF = [falls_back, falls_back_to_another_type, falls_back_in_a_step]
TIMED_ASYNC = [hangs, ignores_cancellation, ignores_cancellation_in_a_step, blocks_the_loop]


def declare(broker, pool, options):
    return {f: broker.job(f, queue="q", pool=pool, **each) for f, each in options.items()}


@pytest.mark.parametrize("pool", [None, pytest.param("process", marks=pytest.mark.slow)])
def test_async_calls_share_one_loop_beside_a_def_job(job_folder, pool):
    loops.clear()
    broker, jobs = deploy(declare, pool, {count_loops: {}, runs_its_own_loop: {}})
    with broker:
        results = [job.enqueue().result(TIMEOUT_S) for job in [*jobs.values()] * 2]
    assert results == [1, "done"] * 2


@pytest.mark.parametrize("pool", [None, pytest.param("process", marks=pytest.mark.slow)])
def test_log_lines_name_the_job(job_folder, caplog, pool):
    caplog.set_level("INFO", "embedq")
    options = {
        hangs: {"name": "slow", "timeout": SHORT_S, "retry": ONCE},
        raises: {"name": "broken", "retry": ONCE},
    }
    broker, jobs = deploy(declare, pool, options)
    lines = [
        "slow failed attempt 1 of 1",
        "broken failed attempt 1 of 1",
    ]
    with broker:
        for job in jobs.values():
            job.enqueue()
        wait_until(lambda: all(line in caplog.text for line in lines))
    fields = [each.embedq for each in caplog.records if "handler" in getattr(each, "embedq", ())]
    names = {(each["consumer"], each["handler"]) for each in fields}
    assert names == {("q jobs", "slow"), ("q jobs", "broken")}


@pytest.mark.slow
@pytest.mark.parametrize("pool", [None, "process"])
@pytest.mark.parametrize("mixed", [False, True])
def test_timed_out_attempt_fails_and_stores_nothing(job_folder, pool, mixed):
    timed = TIMED_ASYNC + TIMED_DEF * mixed
    options = {f: {"timeout": SHORT_S + n / 1000, "retry": ONCE} for n, f in enumerate(timed)}
    untimed = {outlasts_other_timeouts: {}} if mixed else {}
    broker, jobs = deploy(declare, pool, options | untimed)
    with broker:
        for function in timed:
            handle = jobs[function].enqueue()
            with pytest.raises(JobFailed, match=f"{options[function]['timeout']:g} s") as caught:
                handle.result(TIMEOUT_S)
            assert caught.value.details["reason"] == "max_attempts"
            assert caught.value.details["error_type"] == "Timeout"
            assert not handle.status().steps
        for function in untimed:
            assert jobs[function].enqueue().result(TIMEOUT_S) is False


@pytest.mark.slow
def test_killed_worker_reports_the_timeout_and_retry_delay_of_its_job(job_folder):
    retry = RetryPolicy(base="1d", cap="1d", jitter="none")
    options = {
        ignores_signals: {},
        hangs: {"timeout": 0.01},
        never_returns: {"timeout": 0.07, "retry": retry},
    }
    broker, jobs = deploy(declare, "process", options)
    with broker:
        jobs[ignores_signals].enqueue().result(TIMEOUT_S)
        handle = jobs[never_returns].enqueue()
        wait_until(lambda: handle.status().state == "retrying")
        status = handle.status()
    assert "0.07" in status.error.message
    assert (status.run_at - status.enqueued_at).days == 1


def test_async_job_beside_a_def_job_runs_on_the_application_loop(idle):
    plain = idle.job(runs_its_own_loop, queue="q")
    event = asyncio.Event()

    @idle.job(queue="q")
    async def waits():
        await event.wait()
        with pytest.raises(UsageError):
            await idle.astop()
        return id(asyncio.get_running_loop())

    async def main():
        async with idle:
            assert plain.enqueue().result(TIMEOUT_S) == "done"
            handle = waits.enqueue()
            with pytest.raises(UsageError):
                handle.result(TIMEOUT_S)
            event.set()
            assert await handle.aresult(TIMEOUT_S) == id(asyncio.get_running_loop())

    asyncio.run(main())


def test_closed_application_loop_costs_no_attempt(idle):
    idle.job(runs_its_own_loop, queue="q")
    job, errors = idle.job(count_loops, queue="q", retry=ONCE), []
    idle.on("consumer_error", errors.append)
    asyncio.run(idle.__aenter__())
    handle = job.enqueue()
    wait_until(lambda: errors)
    idle.stop()
    assert (handle.status().state, handle.status().attempts) == ("queued", 0)


def test_call_in_the_previous_queue_of_a_job_keeps_its_timeout(broker):
    broker.job(runs_its_own_loop, queue="old")
    broker.job(hangs, name="moved", timeout=SHORT_S)
    receipt = broker.queue("old").put({"job": "moved"}, max_attempts=1)
    with pytest.raises(JobFailed, match="Timeout"):
        broker.get_job(receipt.id).result(TIMEOUT_S)


WORKER = declare_in_worker()
