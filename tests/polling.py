"""Wait for a condition that another thread or process makes true."""

import time

from tests.processes import TIMEOUT_S


def wait_until(condition, timeout=TIMEOUT_S, interval=0.005):
    """Poll `condition` and return its first true result, or raise AssertionError."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition} was still false after {timeout} s"
        time.sleep(interval)
    return result
