"""Check for free file descriptors, and raise their limit.

When none is left, SQLite reports only that it cannot open a file, and libzmq aborts the process.
"""

from __future__ import annotations

import errno
import logging
import os
from typing import Final

from embedq.platform.open_files import count_open_files, open_file_limits, set_open_file_limit
from embedq.platform.standard_descriptors import reserve_standard_descriptors

_NONE_LEFT: Final = (errno.EMFILE, errno.ENFILE)
HINT: Final = "close files and connections, or raise the limit (ulimit -n, LimitNOFILE=)"
#: `select()` rejects descriptors from this number on.
_SELECT_LIMIT: Final = 1024
#: Descriptors for the application, and for clients that connect between two checks.
_HEADROOM: Final = 64

_log = logging.getLogger("embedq")


def raise_limit(needed: int) -> int:
    """Raise the soft limit if it is below `needed`, as far as possible, and return it.

    The headroom that is added never takes the limit above that of `select()`. The limit is never
    lowered again, because the application may have come to use it.
    """
    soft, hard = open_file_limits()
    if soft >= needed:
        return soft
    wanted = min(needed + _HEADROOM, hard, _SELECT_LIMIT if needed <= _SELECT_LIMIT else hard)
    if wanted <= soft or not set_open_file_limit(wanted):
        return soft
    _log.debug("raised the soft limit of open files from %d to %d", soft, wanted)
    return wanted


def are_free(count: int) -> bool:
    """Return whether this process can open `count` more files.

    A soft limit that is almost reached is raised first, but not above that of `select()`, because
    the cause may be a leak in the application.
    """
    reserve_standard_descriptors()
    if open_file_limits()[0] < _SELECT_LIMIT:
        raise_limit(min(count_open_files() + count + _HEADROOM, _SELECT_LIMIT))
    taken: list[int] = []
    try:
        while len(taken) < count:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return error.errno not in _NONE_LEFT
    finally:
        for each in taken:
            os.close(each)
    return True


def check(count: int) -> None:
    """Raise OSError unless `count` descriptors are free."""
    if not are_free(count):
        raise OSError(errno.EMFILE, f"fewer than {count} file descriptors are free")
