"""Keep two runs of a stream from using its checkpoint at once.

A lease is not enough, because the query runs in the JVM, which continues while its Python process
is suspended, and for a moment after that process has died. The JVM therefore holds a file lock
for as long as the query can be active, and stops the query itself unless the run keeps
confirming its lease. A successor on the same machine waits for the lock, and any other for the
time after which the JVM has stopped the query.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import math
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from embedq.clock import SystemClock
from embedq.platform.locks import try_lock
from embedq.platform.retry import remove_file
from embedq.spark.sessions import is_connect

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

#: How long a query may run after its lease was last confirmed.
CONFIRMATION_S: Final = 15.0
#: How long a successor waits for a query whose lock it cannot see.
TAKEOVER_S: Final = CONFIRMATION_S + 5.0
_POLL_S: Final = 0.1


def _lock_path(lock: str) -> Path:
    return Path(tempfile.gettempdir(), Path(f"embedq-stream-{lock}.lock").name)


def wait_for_run(lock: str, stopped: threading.Event, on_delay: Callable[[], None]) -> bool:
    """Wait until the query of an earlier run has ended. Return False if `stopped` is set first.

    `on_delay` is called once if the query outlasts the time in which its JVM should stop it.
    """
    try:
        file = _lock_path(lock).open("r+b")
    except OSError:  # the run was on another machine, or in another container
        return not stopped.wait(TAKEOVER_S)
    with file:
        deadline = SystemClock.monotonic() + TAKEOVER_S
        while not try_lock(file.fileno()):
            if stopped.wait(_POLL_S):
                return False
            if SystemClock.monotonic() > deadline:
                deadline = math.inf
                on_delay()
    return True


def delete_lock(lock: str | None) -> None:
    """Delete the lock file of a run that the stream's record no longer refers to."""
    if lock is not None:
        with suppress(OSError):
            remove_file(_lock_path(lock))


class QueryGuard:
    """The lock and the timer of one run, both of which are in the JVM.

    A Spark Connect client has neither. Its server stops the earlier run of a query when a new one
    starts with the same checkpoint.
    """

    def __init__(self, session: SparkSession) -> None:
        self.lock = uuid4().hex
        self._jvm: Any = None if is_connect(session) else session._jvm
        self._query: StreamingQuery | None = None
        self._file: Any = None
        self._timer: Any = None
        self._stop: Any = None
        self._pending: Any = None

    def acquire(self) -> None:
        """Create the lock file, and lock it."""
        if self._jvm is not None:
            path = _lock_path(self.lock)
            path.touch(0o600, exist_ok=False)
            self._file = self._jvm.java.io.RandomAccessFile(str(path), "rw")
            self._file.getChannel().lock()

    def watch(self, query: StreamingQuery) -> None:
        """Prepare a task that stops the query and then unlocks the file, without Python."""
        self._query = query
        if self._jvm is None:
            return
        invoke = self._jvm.java.lang.invoke

        def method(target: Any, name: str) -> Any:  # noqa: ANN401
            found = target.getClass().getMethod(name, None)
            return invoke.MethodHandles.publicLookup().unreflect(found).bindTo(target)

        # The second argument is called first.
        both = invoke.MethodHandles.foldArguments(
            method(self._file, "close"), method(query._jsq, "stop")
        )
        runnable = self._jvm.java.lang.Class.forName("java.lang.Runnable")
        self._stop = invoke.MethodHandleProxies.asInterfaceInstance(runnable, both)
        self._timer = self._jvm.java.util.concurrent.ScheduledThreadPoolExecutor(1)

    def renew(self, age_s: float) -> bool:
        """Restart the timer, for a lease that was confirmed at most `age_s` seconds ago.

        Returns False if the timer has already expired.
        """
        if self._timer is None:
            return True
        unit = self._jvm.java.util.concurrent.TimeUnit.MILLISECONDS
        delay = round((CONFIRMATION_S - age_s) * 1000)
        previous, self._pending = self._pending, self._timer.schedule(self._stop, delay, unit)
        return previous is None or bool(self._timer.remove(previous))

    def release(self) -> bool:
        """Stop the query and unlock the file. Return False if the JVM has not confirmed that."""
        try:
            if self._jvm is not None and self._query is not None:
                self._query.stop()
            if self._timer is not None:
                self._timer.shutdownNow()
            if self._file is not None:
                self._file.close()
        except Exception:  # noqa: BLE001 - a lost connection raises many different types
            return False
        return True
