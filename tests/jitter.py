"""A pytest plugin that delays threads at random, to expose tests that depend on scheduling.

Enable it with `python3 tools/dev.py test -p tests.jitter`. Subprocesses are not affected.
"""

import asyncio
import os
import random
import sys
import threading
import time
from contextlib import contextmanager, suppress

import pytest

MAX_DELAY_S = float(os.environ.get("EMBEDQ_JITTER_S", "0.01"))

# Bound now, because tests seed or patch these modules.
_random = random.Random().random
_sleep = time.sleep
_thread = threading.local()


def _profiler(*, at_locks):
    """Return a profile function that sleeps at growing intervals, so long tests stay fast.

    With `at_locks`, it sleeps mostly just before the thread releases a lock.
    """
    interval, lock_weight = (500.0, 5000) if at_locks else (20.0, 0)
    remaining = interval * _random()

    def profile(frame, event, arg):
        nonlocal interval, remaining
        if event == "call":
            remaining -= 1
        elif event == "c_call" and arg.__name__ == "__exit__":
            remaining -= lock_weight
        if remaining < 0:
            interval *= 1.3
            remaining = interval * _random()
            _sleep(MAX_DELAY_S * _random() ** 2)
            if interval > 20_000:
                sys.setprofile(None)

    return profile


def _install(*, at_locks):
    # Python 3.11 calls a freed profile function if a finalizer removes it just before an event.
    _thread.profile = _profiler(at_locks=at_locks)
    sys.setprofile(_thread.profile)


def pytest_configure():
    threading.setprofile(lambda *_: _install(at_locks=_random() < 0.7))


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call():
    # A signal that interrupts a sleep at a lock would prevent the release.
    _install(at_locks=False)
    try:
        return (yield)
    finally:
        sys.setprofile(None)


def delayed(function, seconds):
    """Return a coroutine function that starts `function` late, to widen a race."""

    async def call(*args):
        await asyncio.sleep(seconds)
        return await function(*args)

    return call


def first_call_delayed(function, seconds):
    """Return a function whose first call starts `function` late, to widen a race."""
    delays = [seconds]

    def call(*args):
        with suppress(IndexError):
            _sleep(delays.pop())
        return function(*args)

    return call


@contextmanager
def held(owner, name):
    """Keep the calls of a coroutine method from starting until the block ends.

    The block receives an event that is set when the first call waits.
    """
    function = getattr(owner, name)
    is_waiting = threading.Event()
    is_released = threading.Event()

    async def call(*args, **options):
        if not is_released.is_set():
            is_waiting.set()
            await asyncio.to_thread(is_released.wait)
        return await function(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, call)
        try:
            yield is_waiting
        finally:
            is_released.set()
