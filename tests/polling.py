"""Wait for a condition that another thread, task or process makes true."""

import asyncio
import time

from tests.processes import TIMEOUT_S

_INTERVAL_S = 0.005


def wait_until(condition, timeout=TIMEOUT_S, interval=_INTERVAL_S, *, description=""):
    """Poll `condition` and return its first true result, or raise AssertionError."""
    deadline = time.monotonic() + timeout
    name = description or condition
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{name!r} was still false after {timeout} s"
        time.sleep(interval)
    return result


async def async_wait_until(condition, timeout=TIMEOUT_S):
    """Like `wait_until`, but without blocking the event loop."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition!r} was still false after {timeout} s"
        await asyncio.sleep(_INTERVAL_S)
    return result
