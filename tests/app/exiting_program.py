"""A program that ends without `stop()`.

Arguments: the name of a scenario, the path or URL, and the broker's role.
"""

# ruff: noqa: T201

import asyncio
import atexit
import multiprocessing
import os
import signal
import socket
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from embedq import Broker, JobFailed, RetryPolicy, UsageError, gather, step
from embedq.app.running import join
from embedq.broker.waiting import stalls
from embedq.jobs import handle as handles
from embedq.workers.child.worker_context import is_worker
from tests.polling import async_wait_until, wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)
BURST = 200
SEND = bytes.fromhex("55995e0300000003") + b"tea"  # an SSPQ frame
POOLS = ("thread", "task", "process")
broker = Broker(sys.argv[2], role=sys.argv[3], durability="normal")
calls = []
stalls.WARN_AFTER_S = join.WARN_AFTER_S = handles.WARN_AFTER_S = 0.2


def use_executor():
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(abs, -1).result()


def wait_for_drain(name):
    Path(name).touch()
    wait_until(Path("draining").exists)


def hold(name):
    wait_for_drain(name)
    return use_executor()


async def ahold(name):
    await asyncio.to_thread(Path(name).touch)
    await async_wait_until(Path("draining").exists)
    return await asyncio.to_thread(abs, -1)


@broker.on_worker_stop
def report_stop():
    if Path("draining").exists() and not is_worker():
        print("stop hook", flush=True)


def declare(pool, function, afunction=None, **options):
    function = afunction if pool == "task" else function
    options |= {"pool": "process"} if pool == "process" else {}
    return broker.job(function, name=pool, concurrency=1, retry=ONCE, **options)


def start_and_hold(jobs):
    """Leave each job with a call that runs until the drain, and one that waits behind it."""
    broker.add_service(SimpleNamespace(start=int, stop=Path("draining").touch))
    broker.start()
    for job in jobs:
        broker.jobs.enqueue_many([job.call(job.name), job.call(job.name)])
    wait_until(lambda: all(Path(job.name).exists() for job in jobs))


def after_main_thread(function):
    thread = threading.Thread(target=lambda: (threading.main_thread().join(), function()))
    thread.start()


def report(call):
    try:
        print(call())
    except UsageError as error:
        print("refused" if "`with broker:`" in error.hint else error)
    except (JobFailed, TimeoutError) as error:
        print(type(error).__name__)


def drain():
    # Idle executors are not threads of the application.
    executors = [
        ThreadPoolExecutor(1),
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")),
    ]
    for executor in executors:
        executor.submit(int).result()
    atexit.register(lambda: [executors, *(job.enqueue("late") for job in HOLDING)])
    start_and_hold(HOLDING)


def drain_after_thread():
    def work():
        print(broker.job(lambda: 7, name="quick").enqueue().result(TIMEOUT_S))

    atexit.register(lambda: print("running:", broker.running))
    start_and_hold([declare("task", hold, ahold)])
    after_main_thread(work)


def drain_in_server():
    def work():
        print("running:", broker.running, len(job.enqueue("late").id) > 0)

    with broker._lifecycle.starting_until_exit(is_server=True):
        start_and_hold([job := declare("thread", hold)])
    after_main_thread(work)


def drain_in_command():
    stopped, job = threading.Event(), broker.job(lambda: 7, name="quick")
    broker.on_worker_start(lambda: threading.Thread(target=stopped.wait).start())
    broker.on_worker_stop(lambda: stopped.set())  # noqa: PLW0108
    with broker._lifecycle.starting_until_exit(is_server=False):
        start_and_hold([declare("thread", wait_for_drain)])
    after_main_thread(lambda: report(job.enqueue().result))


def child_with_thread():
    method, pool = os.environ["CHILD"].split()
    process = multiprocessing.get_context(method).Process(target=leave_thread, args=[pool])
    process.start()
    process.join()


def leave_thread(pool):
    def work():
        if pool == "late":
            start_and_hold([job])
        print(quick.enqueue(-7).result(TIMEOUT_S), flush=True)

    job = declare("thread", wait_for_drain)
    quick = broker.job(absolute, name="quick", pool="thread" if pool == "late" else pool)
    if pool != "late":
        start_and_hold([job])
    after_main_thread(work)


def absolute(number):
    return abs(number)


def drain_in_child():
    process = multiprocessing.get_context("spawn").Process(target=start_in_child)
    process.start()
    process.join()


def start_in_child():
    atexit.register(HOLDING[2].enqueue, "late")
    start_and_hold(HOLDING[2:])


def fork():
    start_and_hold([declare("thread", hold)])
    if (pid := os.fork()) == 0:
        sys.exit()
    os.waitpid(pid, 0)
    print("draining:", Path("draining").exists())


def interrupt():
    def press_ctrl_c():
        began.set()
        wait_until(lambda: broker.holder.runner.pools[0].closed)
        signal.raise_signal(signal.SIGINT)
        threading.Event().wait()

    began = threading.Event()
    job = declare("thread", press_ctrl_c)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    broker.override(grace="1h")
    broker.start()
    job.enqueue()
    began.wait()


def no_threads():
    """Behave like Python 3.12.1, with an event listener whose thread has not started."""

    def refuse(_thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    broker.on("drain_finished", lambda event: print("finished:", event.fields["finished"]))
    start_and_hold([declare("thread", wait_for_drain)])
    threading.Thread.start = refuse


def stopped_loop():
    broker.override(grace="1h")
    job = declare("task", hold, ahold)
    broker.on_worker_stop(ahold_forever)
    asyncio.new_event_loop().run_until_complete(broker.__aenter__())
    job.enqueue("task")


async def ahold_forever():
    await asyncio.Event().wait()


def waits():
    job, full = broker.job(lambda: 7, name="quick"), broker.queue("full", int, max_length=1)
    full.consumer(lambda _: None)

    @atexit.register
    def finish():
        report(broker.join)
        report(finished.result)
        handle = job.enqueue()
        full.put(1)
        for call in (handle.result, broker.join, full.join, partial(full.put, 2)):
            report(call)
        report(lambda: asyncio.run(broker.ajoin()))
        report(lambda: handle.result(0))

    broker.start()
    finished = job.enqueue()
    finished.result()


def async_calls():
    job, full = broker.job(lambda: 7, name="quick"), broker.queue("full", int, max_length=1)
    full.consumer(lambda _: None)

    async def put_and_enqueue():
        await full.aput(1)
        await broker.queue("new").aput(1)
        return await job.using(queue="other").aenqueue()

    @atexit.register
    def finish():
        asyncio.run(put_and_enqueue())
        for call in (finished.aresult, job.enqueue().aresult, full.ajoin, partial(full.aput, 2)):
            report(lambda call=call: asyncio.run(call()))

    broker.start()
    finished = job.enqueue()
    finished.result()


def listener():
    orders = broker.queue("orders", bytes)
    server = broker.listen("sspq://127.0.0.1:0?queue=orders")

    @atexit.register
    def finish():
        print(len(orders.peek(2 * BURST)), "stored,", server.cut, "cut")
        print("closed:", client.recv(1) == b"")
        with socket.socket() as late:
            print("listening:", late.connect_ex(address) == 0)

    broker.start()
    client = socket.create_connection(address := server.address, TIMEOUT_S)
    client.sendall(SEND)
    wait_until(orders.peek)
    client.sendall(SEND * BURST)
    client.shutdown(socket.SHUT_WR)


def stop_in_exit_handler():
    atexit.register(lambda: print("finished:", broker.stop().finished, broker.stop()))
    start_and_hold([declare("thread", hold)])


def restart():
    job = broker.job(lambda: 7, name="quick")

    @atexit.register
    def finish():
        with broker:
            report(job.enqueue().result)

    broker.start()


def other_process():
    job = broker.job(lambda: "here", name="quick")
    atexit.register(lambda: report(job.enqueue().result))
    broker.start()


def refusals():
    def refused():
        calls.append(1)
        return use_executor()

    async def arefused():
        try:
            refused()
        except RuntimeError as error:
            raise ValueError from error

    jobs = [
        declare("thread", refused),
        declare("task", None, arefused),
        broker.job(lambda: step.using(retry=ONCE)("use", refused), name="step", retry=ONCE),
    ]
    parent = broker.job(lambda: gather("children", [jobs[0].call()]), name="parent")
    waiter = broker.job(lambda: jobs[1].enqueue().result(), name="waiter", retry=ONCE)
    healthy = broker.job(lambda: 7, name="healthy", queue="thread")
    single = broker.job(refused, name="single", at_most_once=True)
    full = broker.queue("full", int, max_length=1, retry=ONCE)
    full.consumer(lambda _: refused())

    def work():
        for handle in [job.enqueue() for job in (*jobs, parent, waiter, healthy, single)]:
            report(handle.result)
        full.put(1)
        report(full.join)
        report(partial(full.put, 2))
        print(len(calls))

    broker.start()
    after_main_thread(work)


if sys.argv[1] in ("drain", "drain_in_child"):
    HOLDING = [declare(pool, hold, ahold) for pool in POOLS]
if sys.argv[1] == "child_with_thread" and is_worker():
    broker.job(absolute, name="quick", pool="process")
if __name__ == "__main__":
    globals()[sys.argv[1]]()
