"""Let the writes to one folder or table take turns, among the threads and processes of a user.

Spark stages all writes to a folder in its `_temporary`, and the first write that ends deletes it.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from time import sleep
from typing import Final

from embedq.errors import EmbedqError
from embedq.ipc.runtime_dir import create_runtime_dir
from embedq.platform.files import NO_FOLLOW, open_descriptor, remove_shared
from embedq.platform.locks import lock_descriptor, unlock_descriptor
from embedq.platform.permissions import user_id
from embedq.support.locks import new_lock

_POLL_S: Final = 0.1
_lock: Final = new_lock()
#: The writes of this process for each key, oldest first. The event of the first one is set.
_waiting: dict[str, list[threading.Event]] = {}


@contextmanager
def turn(key: str, check: Callable[[], object]) -> Iterator[None]:
    """Wait until no other write has `key`. `check` is called meanwhile, and raises to give up."""
    with _thread_turn(key, check), _process_turn(key, check):
        yield


@contextmanager
def _thread_turn(key: str, check: Callable[[], object]) -> Iterator[None]:
    is_first = threading.Event()
    with _lock:
        queue = _waiting.setdefault(key, [])
        queue.append(is_first)
        queue[0].set()
    try:
        while not is_first.wait(_POLL_S):
            check()
        yield
    finally:
        with _lock:
            queue.remove(is_first)
            if queue:
                queue[0].set()
            else:
                del _waiting[key]


@contextmanager
def _process_turn(key: str, check: Callable[[], object]) -> Iterator[None]:
    """Lock a file that exists only during the turn. The death of the process releases it."""
    if (path := _lock_path(key)) is None:
        yield
        return
    while (descriptor := _try_to_lock(path)) is None:
        check()
        sleep(_POLL_S)
    try:
        yield
    finally:
        with suppress(OSError):  # the next turn reuses the file
            remove_shared(path)
        unlock_descriptor(descriptor)
        os.close(descriptor)


def _lock_path(key: str) -> Path | None:
    """Return None if the process has no usable temporary directory to share with others."""
    try:
        folder = create_runtime_dir(Path(tempfile.gettempdir(), f"embedq-{user_id()}", "spark"))
    except (OSError, EmbedqError):
        return None
    return folder / blake2b(key.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def _try_to_lock(path: Path) -> int | None:
    descriptor = open_descriptor(path, os.O_RDWR | os.O_CREAT | NO_FOLLOW, 0o600)
    is_locked = False
    try:
        if lock_descriptor(descriptor, wait=False):
            with suppress(FileNotFoundError):  # the previous turn has just removed the file
                is_locked = os.path.samestat(os.fstat(descriptor), path.stat())
    finally:
        if not is_locked:
            os.close(descriptor)
    return descriptor if is_locked else None
