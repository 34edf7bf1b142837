"""Check for free file descriptors, and raise and restore their limit.

When none is left, SQLite reports only that it cannot open a file, and libzmq aborts the process.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable
from typing import Final

import msgspec

from embedq.platform.open_files import open_descriptors, open_file_limits, set_open_file_limit
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.support.locks import new_rlock

_NONE_LEFT: Final = (errno.EMFILE, errno.ENFILE)
HINT: Final = "close files and connections, or raise the limit (ulimit -n, LimitNOFILE=)"
#: `select()` rejects descriptors from this number on.
_SELECT_LIMIT: Final = 1024
#: Descriptors for the application, and for clients that connect between two checks.
_HEADROOM: Final = 64

_log = logging.getLogger("embedq")
#: Held while the limit changes, and while a check holds descriptors.
_lock = new_rlock()


class _Change(msgspec.Struct):
    """The soft limit that the application had, and the one that embedq has set since."""

    original: int = 0
    raised: int | None = None


_change = _Change()


def raise_limit(needed: int) -> int:
    """Raise the soft limit if it is below `needed`, as far as possible, and return it.

    The headroom that is added never takes the limit above that of `select()`.
    """
    with _lock:
        soft, hard = open_file_limits()
        if soft >= needed:
            return soft
        wanted = min(needed + _HEADROOM, hard, _SELECT_LIMIT if needed <= _SELECT_LIMIT else hard)
        if wanted <= soft or not set_open_file_limit(wanted):
            return soft
        if soft != _change.raised:
            _change.original = soft
        _change.raised = wanted
    _log.debug("raised the soft limit of open files from %d to %d", soft, wanted)
    return wanted


def restore_limit(is_needed: Callable[[], object]) -> None:
    """Undo `raise_limit`, unless `is_needed()` is true or the application relies on the limit.

    It does if it has set the limit itself, or has a descriptor that the original would not allow.
    """
    with _lock:
        if _change.raised != open_file_limits()[0] or is_needed():
            return
        found = open_descriptors()
        if found is not None and all(each < _change.original for each in found):
            set_open_file_limit(_change.original)
            _change.raised = None


def count_open() -> int:
    """Return the number of open descriptors, or 0 if the system does not list them."""
    with _lock:
        return len(open_descriptors() or ())


def count_free() -> int:
    """Return how many more files this process can open. Unlike `are_free`, this is slow."""
    with _lock:
        soft = open_file_limits()[0]
        return soft - sum(each < soft for each in open_descriptors() or ())


def are_free(count: int) -> bool:
    """Return whether this process can open `count` more files.

    A soft limit that is almost reached is raised first, but not above that of `select()`, because
    the cause may be a leak in the application.
    """
    reserve_standard_descriptors()
    soft, required = open_file_limits()[0], _required_limit(count)
    if soft >= _SELECT_LIMIT:
        return required is not None
    limit = raise_limit(min((soft if required is None else required) + _HEADROOM, _SELECT_LIMIT))
    return required is not None or (limit > soft and _required_limit(count) is not None)


def _required_limit(count: int) -> int | None:
    """Open `count` files, and return the lowest limit that allows that, or None if it fails."""
    taken: list[int] = []
    with _lock:
        try:
            while len(taken) < count:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            if error.errno in _NONE_LEFT:
                return None
        finally:
            for each in taken:
                os.close(each)
    return max(taken, default=0) + 1  # The system assigns the lowest free numbers.


def check(count: int) -> None:
    """Raise OSError unless `count` descriptors are free."""
    if not are_free(count):
        raise OSError(errno.EMFILE, f"fewer than {count} file descriptors are free")
