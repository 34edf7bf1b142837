"""RLIMIT_NOFILE on Linux and macOS."""

from __future__ import annotations

import errno
import os
import sys
from contextlib import suppress

assert sys.platform != "win32"  # noqa: S101

with suppress(ImportError):  # see `is_supported`
    import resource


def open_file_limits() -> tuple[int, int]:
    """Return the soft and the hard limit. `sys.maxsize` means unlimited."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (soft if soft >= 0 else sys.maxsize), (hard if hard >= 0 else sys.maxsize)


def count_open_files() -> int:
    """Return the number of open descriptors, or 0 if the system does not list them."""
    try:
        return len(os.listdir("/dev/fd")) - 1  # noqa: PTH208  # without that of the listing
    except OSError as error:
        return open_file_limits()[0] if error.errno == errno.EMFILE else 0


def set_open_file_limit(soft: int, /) -> bool:
    """Set the soft limit, and return whether the system has accepted it.

    macOS refuses a value above `kern.maxfilesperproc`, even if the hard limit is higher.
    """
    try:
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    except (OSError, ValueError):
        return False
    return True
