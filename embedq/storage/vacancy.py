"""Leaves the vacant host role to the release that has held it last.

A worker of that release can outlive its host. It then needs a host of its own release to store the
outcomes of its running handlers, or they would count as crashed and run again.
"""

import time
from collections.abc import Callable
from typing import Final

from embedq.clock import SystemClock
from embedq.version import __version__

#: How long such a worker can need to take over, with a file and with PostgreSQL.
FILE_S = 0.5
POSTGRES_S = 3.0
_POLL_S: Final = 0.05


def release_number(version: str = __version__) -> int:
    """Return the major and minor numbers of a version as one number, or -1 if it has none."""
    try:
        major, minor = map(int, version.split(".")[:2])
    except ValueError:
        return -1
    return major * 1000 + minor


def stays_vacant(is_held: Callable[[], object], seconds: float) -> bool:
    """Wait until a process holds the host's lock, and return whether none has for `seconds`."""
    deadline = SystemClock.monotonic() + seconds
    while not is_held():
        if SystemClock.monotonic() >= deadline:
            return True
        time.sleep(_POLL_S)
    return False
