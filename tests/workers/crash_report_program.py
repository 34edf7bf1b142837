"""A host that crashes on bodies starting with "k". Run by test_crash_reports.py.

Arguments: database, "thread" or "async", crash method, program variant.
"""

import asyncio
import ctypes
import ctypes.util
import faulthandler
import os
import signal
import sys
import threading
from collections.abc import Callable

from embedq import Broker
from embedq.storage.disk.crashlog import CrashLog

PATH, KIND, HOW, VARIANT = sys.argv[1:5]
SMALL_STACK = 512 * 1024
if sys.platform != "win32":
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
sys.setrecursionlimit(1_000_000)


def crash_now() -> None:
    """Crash by the requested method. Tests look for this name in the traceback."""
    if HOW == "null pointer":  # On Windows, ctypes would catch the fault in a function call.
        ctypes.c_int.from_address(8).value  # noqa: B018
    elif HOW == "stack overflow":
        overflow()
    elif HOW == "abort":
        ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None).abort()
    elif HOW == "terminate":
        name = ctypes.util.find_library("stdc++") or "libstdc++.so.6"
        ctypes.CDLL(name)._ZSt9terminatev()
    elif HOW == "fatal error":
        ctypes.pythonapi.Py_FatalError(b"planted")
    elif HOW == "exit":
        os._exit(7)
    elif HOW == "SIGKILL":
        os.kill(os.getpid(), signal.SIGKILL)
    elif HOW == "unhandled":
        os.kill(os.getpid(), signal.SIGUSR1)
        threading.Event().wait(60)
    else:
        signal.raise_signal(getattr(signal, HOW))


def overflow() -> None:
    """Overflow the C stack."""

    @ctypes.CFUNCTYPE(None)
    def deeper() -> None:
        deeper()

    deeper()


def forked() -> None:
    """Crash a forked child, then kill this process."""
    pid = os.fork()
    if pid == 0:
        ctypes.string_at(0)
    os.waitpid(pid, 0)
    os.kill(os.getpid(), signal.SIGKILL)


def handle(body: str) -> None:
    all_started.wait(60)
    if body.startswith("k"):
        if VARIANT == "forks":
            forked()
        crash_now()
    threading.Event().wait(30 if body.startswith("n") else 0)
    ended.set()


async def ahandle(body: str) -> None:
    await asyncio.sleep(0)
    if body.startswith("k"):
        crash_now()
    ended.set()


all_started = threading.Barrier(3 if VARIANT == "concurrent" else 1)
ended = threading.Event()
handlers: dict[str, Callable[..., object]] = {"thread": handle, "async": ahandle}
if VARIANT == "faulthandler":
    faulthandler.enable(all_threads=False)
elif VARIANT == "planted":
    CrashLog.listen = lambda self: "kept"  # type: ignore[method-assign]
elif VARIANT == "two":
    first = Broker(f"{PATH}.first.db")
    first.queue("orders", str).consumer(handle)
    first.start()
if HOW == "stack overflow":
    threading.stack_size(SMALL_STACK)
    hard = resource.getrlimit(resource.RLIMIT_STACK)[1]
    resource.setrlimit(resource.RLIMIT_STACK, (SMALL_STACK, hard))

broker = Broker(PATH)
orders = broker.queue("orders", str)
orders.stats()
if VARIANT != "no consumers":
    orders.consumer(concurrency=4)(handlers[KIND])


async def amain() -> None:
    async with broker:
        await asyncio.to_thread(ended.wait, 20)


if VARIANT == "no consumers":
    with orders.get(timeout=60) as delivery:
        handle(delivery.body)
elif KIND == "async":
    asyncio.run(amain())
else:
    with broker:
        ended.wait(20)
