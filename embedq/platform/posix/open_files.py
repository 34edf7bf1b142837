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


def open_descriptors() -> list[int] | None:
    """Return the open descriptors, or None if the system does not list them."""
    try:
        names = os.listdir("/dev/fd")  # noqa: PTH208
    except OSError as error:
        return list(range(open_file_limits()[0])) if error.errno == errno.EMFILE else None
    return list(filter(_is_open, map(int, names)))  # without that of the listing


def _is_open(descriptor: int) -> bool:
    try:
        os.get_inheritable(descriptor)
    except OSError:
        return False
    return True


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
