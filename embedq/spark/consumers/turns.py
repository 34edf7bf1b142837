"""Let the writes to one folder or table take turns.

Spark stages all writes to a folder in its `_temporary`, and the first write that ends deletes it.
A turn has three parts. A queue orders the threads of a process. A file lock excludes the user's
other processes on the machine, even without a host. The host excludes its workers elsewhere.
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
from uuid import uuid4

from embedq.broker.backend import Backend
from embedq.clock import SystemClock
from embedq.errors import EmbedqError
from embedq.ipc.runtime_dir import create_runtime_dir
from embedq.platform.files import NO_FOLLOW, open_descriptor, remove_shared
from embedq.platform.locks import lock_descriptor, unlock_descriptor
from embedq.platform.permissions import user_id
from embedq.support.locks import new_lock

_POLL_S: Final = 0.1
#: How long a write waits for a host that does not respond.
_HOST_TIMEOUT_S: Final = 3.0
#: Seconds between the renewals of a turn at the host, and for which it lasts without one.
_RENEWAL_S: Final = 1.0
_LIFETIME_S: Final = 15.0
_lock: Final = new_lock()
#: The writes of this process for each key, oldest first. The event of the first one is set.
_waiting: dict[str, list[threading.Event]] = {}


@contextmanager
def turn(key: str, backend: Backend, check: Callable[[], object]) -> Iterator[None]:
    """Wait until no other write has `key`. `check` is called meanwhile, and raises to give up."""
    name = _digest(key)  # a path can contain credentials
    with _thread_turn(key, check), _process_turn(name, check), _host_turn(name, backend, check):
        yield


def _digest(key: str) -> str:
    return blake2b(key.encode(errors="surrogatepass"), digest_size=16).hexdigest()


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
def _process_turn(name: str, check: Callable[[], object]) -> Iterator[None]:
    """Lock a file that exists only during the turn. The death of the process releases it."""
    if (path := _lock_path(name)) is None:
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


def _lock_path(name: str) -> Path | None:
    """Return None if the process has no usable temporary directory to share with others."""
    try:
        folder = create_runtime_dir(Path(tempfile.gettempdir(), f"embedq-{user_id()}", "spark"))
    except (OSError, EmbedqError):
        return None
    return folder / name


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


@contextmanager
def _host_turn(name: str, backend: Backend, check: Callable[[], object]) -> Iterator[None]:
    """Wait while the host reports another owner. An outage alone does not prevent a write."""
    claim = _HostClaim(name, backend)
    thread = threading.Thread(target=claim.run, name="embedq-spark-turn", daemon=True)
    deadline = SystemClock.monotonic() + _HOST_TIMEOUT_S
    thread.start()
    try:
        while not claim.has_turn.wait(_POLL_S):
            check()
            if not claim.was_refused and SystemClock.monotonic() >= deadline:
                claim.has_turn.set()
        yield
    finally:
        claim.has_ended.set()
        thread.join(_RENEWAL_S)  # otherwise an exit could precede the release


class _HostClaim:
    """Requests, renews and releases a turn. It needs a thread, because an outage blocks it."""

    def __init__(self, name: str, backend: Backend) -> None:
        self._name, self._backend, self._owner = name, backend, uuid4().hex
        self.has_turn, self.has_ended = threading.Event(), threading.Event()
        self.was_refused = False

    def run(self) -> None:
        """Keep claiming the turn until `has_ended` is set."""
        while not self.has_ended.is_set():
            is_granted = self._request(_LIFETIME_S)
            self.was_refused |= is_granted is False
            if is_granted or not self.was_refused:
                self.has_turn.set()
            self.has_ended.wait(_RENEWAL_S if self.has_turn.is_set() else _POLL_S)
        self._request(0.0)

    def _request(self, seconds: float) -> bool | None:
        """Return whether the host has granted the turn, or None if it is unavailable."""
        with suppress(EmbedqError):
            return self._backend.admin.take_write_turn(
                self._name, self._owner, seconds, is_renewal=self.has_turn.is_set()
            )
        return None
