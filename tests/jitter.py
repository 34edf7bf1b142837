"""A pytest plugin that delays threads at random, to expose tests that depend on scheduling.

Enable it with `python3 tools/dev.py test -p tests.jitter`. Subprocesses are not affected.
"""

import random
import sys
import threading
import time

import pytest

MAX_DELAY_S = 0.01

# Bound now, because tests seed or patch these modules.
_random = random.Random().random
_sleep = time.sleep


def _profiler():
    """Return a profile function that sleeps at growing intervals, so long tests stay fast."""
    # Some threads are delayed mostly just before they release a lock.
    interval, lock_weight = (20.0, 0) if _random() < 0.3 else (500.0, 5000)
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


def pytest_configure():
    threading.setprofile(lambda *_: sys.setprofile(_profiler()))


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call():
    sys.setprofile(_profiler())
    try:
        return (yield)
    finally:
        sys.setprofile(None)
