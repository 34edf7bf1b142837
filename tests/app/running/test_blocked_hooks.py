"""Start and stop hooks that block, and that stop the broker."""

import asyncio
import signal
import sys
import threading
from contextlib import ExitStack

import pytest

from embedq import Broker, UsageError
from embedq.app.running import lifecycle
from tests.app.harness import spawn
from tests.platforms import needs
from tests.polling import TIMEOUT_S, wait_until
from tests.processes import line_of, suspend

PROGRAM = """
import asyncio, signal, sys, threading, time
from embedq import Broker

path, style, hook = sys.argv[1:]
broker = Broker(path)
broker.job(lambda: None, name="nothing")
signal.signal(signal.SIGINT, signal.default_int_handler)

@getattr(broker, hook)
def block():
    print("blocked", flush=True)
    while True:
        try:
            time.sleep(0.05)
        except Exception:
            pass

def run():
    broker.run(burst=True)

def with_block():
    with broker:
        pass

def own_handler():
    signal.signal(signal.SIGINT, lambda *_: None)
    with_block()

async def async_with():
    async with broker:
        pass

async def astop():
    broker.start()
    await broker.astop()

async def lifespan():
    signal.signal(signal.SIGINT, lambda *_: None)  # A server only sets a flag.
    async with broker.lifespan(None):
        pass

try:
    if (coroutine := globals()[style]()) is not None:
        asyncio.run(coroutine)
except KeyboardInterrupt:
    pass
"""
STYLES = ["run", "with_block", "own_handler", "async_with", "astop", "lifespan"]


@pytest.mark.slow
@pytest.mark.parametrize("hook", ["on_worker_start", "on_worker_stop"])
@pytest.mark.parametrize("style", STYLES)
def test_repeated_ctrl_c_ends_a_program_whose_hook_blocks(path, style, hook):
    with ExitStack() as stack:
        process = spawn(stack, PROGRAM, path, style, hook)
        assert line_of(process) == "blocked\n"

        def has_ended():
            process.send_signal(signal.SIGINT)
            threading.Event().wait(0.2)  # the interval between key presses
            return process.poll() is not None

        wait_until(has_ended)
    assert process.returncode in (0, -signal.SIGINT)


SLOW = """
import logging, signal, sys, threading
from embedq import Broker

broker = Broker(sys.argv[1])

@broker.on_worker_start
def start():
    logged = threading.Event()
    logging.getLogger("embedq.workers").addFilter(lambda r: "Ctrl-C" in r.msg and logged.set())
    signal.raise_signal(signal.SIGINT)
    logged.wait()
    print("started", flush=True)

@broker.on_worker_stop
def stop():
    def finish():
        threading.main_thread().join()
        print("flushed", flush=True)
    threading.Thread(target=finish).start()

signal.signal(signal.SIGINT, signal.default_int_handler)
broker.run()
print(signal.getsignal(signal.SIGINT) is signal.default_int_handler, flush=True)
"""


@pytest.mark.slow
def test_one_ctrl_c_lets_the_hooks_and_their_threads_finish(path):
    with ExitStack() as stack:
        process = spawn(stack, SLOW, path)
        assert [line_of(process) for _ in range(3)] == ["started\n", "True\n", "flushed\n"]
        assert process.wait(TIMEOUT_S) == 0


def test_stop_does_not_wait_for_a_start_hook(path):
    broker = Broker(path)
    calls, blocked, release = [], threading.Event(), threading.Event()
    broker.queue("q").consumer(calls.append)
    broker.queue("q").put("handled")
    broker.on_worker_start(lambda: (blocked.set(), release.wait(TIMEOUT_S), calls.append("start")))
    broker.on_worker_stop(lambda: calls.append("stop"))
    starter = threading.Thread(target=broker.start)
    starter.start()
    assert blocked.wait(TIMEOUT_S)
    assert broker.stop().is_clean
    assert (broker.running, calls) == (False, [])
    release.set()
    starter.join()
    assert (broker.running, calls) == (False, ["start", "stop"])


def test_start_hook_can_stop_the_broker(path):
    broker = Broker(path)
    broker.queue("q").consumer(lambda _: None)
    broker.on_worker_start(lambda: broker.stop())  # noqa: PLW0108
    broker.start()
    assert not broker.running


@pytest.mark.parametrize("is_async", [False, True])
def test_stop_from_a_stop_hook_is_refused(path, is_async):
    broker, errors = Broker(path), []

    @broker.on_worker_stop
    def stop():
        try:
            broker.stop()
        except UsageError as error:
            errors.append(error)

    async def main():
        async with broker:
            pass

    if is_async:
        asyncio.run(main())
    else:
        broker.start()
        broker.stop()
    assert len(errors) == 1
    assert not broker.running


@pytest.mark.slow
@needs("SIGSTOP")
def test_stop_ends_a_start_that_waits_for_a_frozen_host(path, monkeypatch):
    monkeypatch.setattr(lifecycle, "_START_TIMEOUT_S", 0.1)
    source = "import sys; from embedq import Broker; b = Broker(sys.argv[1]); b.start()\n"
    source += "b.wait_until_served(); print(flush=True); sys.stdin.read()"
    broker, hook_ran, errors = Broker(path, role="client"), threading.Event(), []
    broker.queue("q").consumer(lambda _: None)

    def start():
        try:
            broker.start()
        except BaseException:  # noqa: BLE001
            errors.append(sys.exc_info()[0].__module__)

    with ExitStack() as stack:
        host = spawn(stack, source, path, start_new_session=True)
        line_of(host)
        broker.on_worker_start(lambda: (suspend(host), hook_ran.set()))
        starter = threading.Thread(target=start)
        starter.start()
        wait_until(
            lambda: hook_ran.is_set() and broker._lifecycle._state is lifecycle.State.STARTING
        )
        broker.stop()
        starter.join(TIMEOUT_S)
    assert (starter.is_alive(), broker.running, errors) == (False, False, ["embedq.errors"])
