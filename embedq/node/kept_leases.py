"""Keeps the leases, and thereby the keys, of abandoned calls that outlast their broker's stop.

A client stays connected until they have returned. A host leaves them to the next host.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from embedq.broker.dispositions import Released
from embedq.errors import EmbedqError
from embedq.support.fork import is_multiprocessing_child
from embedq.support.locks import new_rlock

if TYPE_CHECKING:
    from embedq.broker.backend import Backend
    from embedq.broker.engine import Engine
    from embedq.broker.state import Lease
    from embedq.ipc.client.engine import RemoteEngine
    from embedq.node.failover import Failover
    from embedq.workers.calling.invocation import Settlements

#: Seconds between the checks of whether a call or its leases have ended.
_POLL_S: Final = 0.1

#: The stopped clients that still host a database, by process id and the database's identity.
lingering_hosts: dict[tuple[int, str], Failover] = {}


def close_lingering_host(identity: str) -> None:
    """Free a database for a new host of this process. The stopped client reconnects to it."""
    failover = lingering_hosts.get((os.getpid(), identity))
    if failover is not None and failover.host is not None:  # It has no host during a takeover.
        lingering_hosts.pop((os.getpid(), identity), None)
        failover.close()


def _is_exiting() -> bool:
    from embedq.workers.calling.exit_refusals import is_exiting  # noqa: PLC0415  # only workers load it

    return is_exiting()


class _KeptCall:
    """A call that a drain has left leased. `end` frees its keys."""

    def __init__(
        self, outcomes: Settlements, is_running: Callable[[], bool], end: Callable[[], object]
    ) -> None:
        self.outcomes = outcomes
        self.is_running = is_running
        self.end = end

    @property
    def keeps_keys(self) -> bool:
        """Whether the call still runs, and a forced cancellation has not ended its leases."""
        return self.is_running() and any(lease.is_held for lease, _ in self.outcomes)


class KeptLeases:
    """The calls that a drain has left leased. Each is settled when it returns. Thread-safe."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._calls: list[_KeptCall] = []
        self._pid = os.getpid()
        self._lock = new_rlock()
        #: Set once a client's disconnect waits for the calls.
        self._disconnect: Callable[[], object] | None = None
        #: Set once a host has left calls to the next host.
        self._closed_engine: Engine | None = None

    def add(self, outcomes: Settlements, is_running: Callable[[], bool]) -> bool:
        """Keep the leases of a call until it has ended. Return whether that is possible.

        The leases must end before the process does, or the host would record a crash.
        """
        if is_multiprocessing_child():
            if _is_exiting():  # The finalizers may have run already.
                return False
            from multiprocessing.util import Finalize  # noqa: PLC0415

            # It follows the finalizer that closes the broker, which has priority -1.
            Finalize(None, self._on_child_end, exitpriority=-2)
        for lease, _ in outcomes:  # Their pool's check fails once its event loop has ended.
            self._backend.auto_renew(lease, lambda: True)
        if self._backend.local_engine is None:  # A kill must not turn a release into a crash.
            releases = [pair for pair in outcomes if isinstance(pair[1], Released)]
            cast("RemoteEngine", self._backend).ended(releases)
        call = _KeptCall(outcomes, is_running, partial(self._commit, outcomes))
        self._calls.append(call)
        waiter = threading.Thread(
            target=self._wait, args=(call,), name="embedq-kept-leases", daemon=True
        )
        with suppress(RuntimeError):  # Without the thread, the exit ends the call.
            waiter.start()
        return True

    def _commit(self, outcomes: Settlements) -> None:
        if self._backend.local_engine is None:  # If there is no host, the next one reads this.
            cast("RemoteEngine", self._backend).ended(outcomes)
        self._backend.settle(outcomes)

    def _wait(self, call: _KeptCall) -> None:
        while call in self._calls and call.keeps_keys:
            time.sleep(_POLL_S)
        self._end([call])

    def _end(self, calls: list[_KeptCall]) -> None:
        """Free the keys of calls, and complete a deferred disconnect after the last one."""
        with self._lock:
            for call in calls:
                if call in self._calls:
                    with suppress(OSError, EmbedqError):  # The next host ends the attempt.
                        call.end()
                    self._calls.remove(call)
            if self._disconnect is not None and not self._calls:
                disconnect, self._disconnect = self._disconnect, None
                try:
                    disconnect()
                finally:
                    atexit.unregister(self._end_all)

    def _end_all(self) -> None:
        if os.getpid() == self._pid:  # A forked child inherits the exit handler.
            self._end(self._calls.copy())

    def _on_child_end(self) -> None:
        """Free the keys after the child's threads, which Python may not have waited for yet."""
        if any(call.keeps_keys for call in self._calls):
            getattr(threading, "_shutdown")()  # noqa: B009
        self._end_all()
        self._commit_without_host()

    def _commit_without_host(self) -> None:
        """At the exit of a stopped host, commit its outcomes unless the database has a new host.

        Otherwise a dead letter would be missing, and its event delayed, until the next start.
        """
        closed, self._closed_engine = self._closed_engine, None
        if closed is None or os.getpid() != self._pid:
            return
        from embedq.broker.host import open_engine  # noqa: PLC0415
        from embedq.ipc.host import progress_recovery  # noqa: PLC0415

        path, clock, limits = closed.path, closed.clock, closed.limits
        with suppress(OSError, EmbedqError):  # The next host commits them.
            # The application may have deleted the database, which must not be created again.
            if not (progress_recovery.outcome_files(path) and os.path.exists(path)):  # noqa: PTH110
                return
            with open_engine(path, clock=clock, limits=limits, maintenance=False) as engine:
                engine.redact, engine.events.hide = closed.redact, closed.events.hide
                for listener, queue in closed.events._listeners.get("dead", ()):  # noqa: SLF001
                    engine.events.on("dead", listener, queue=queue)
                self._end_all()
                progress_recovery.recover_progress(engine, closed.redact)

    def _end_finished(self) -> None:
        """End the calls that need no keys after the broker has closed."""
        self._end([call for call in self._calls if _is_exiting() or not call.keeps_keys])

    def _leases(self) -> set[Lease]:
        return {lease for call in self._calls for lease, _ in call.outcomes}

    def close_later(self, client: RemoteEngine, disconnect: Callable[[], object]) -> bool:
        """If calls keep keys, refuse all other uses of a client, and `disconnect` after them."""
        if not self._calls or os.getpid() != self._pid:
            return False
        with self._lock:
            self._end_finished()
            if self._calls and self._disconnect is None:
                client.close_except(self._leases())
                self._disconnect = disconnect
                atexit.register(self._end_all)  # Otherwise the exit would count as a crash.
            return bool(self._calls)

    def leave_to_next_host(self, engine: Engine) -> set[Lease]:
        """Return the leases that a closing host must leave open. See `timed_out_leases`."""
        if not self._calls or os.getpid() != self._pid or engine.store.stopped is not None:
            return set()
        from embedq.ipc.host import timed_out_leases  # noqa: PLC0415  # rarely needed

        with self._lock:
            self._end_finished()
            for call in self._calls.copy():
                try:
                    call.end = timed_out_leases.leave(engine, call.outcomes)
                except (OSError, EmbedqError):  # On a full disk, the attempt ends now.
                    self._end([call])
            if self._calls and self._closed_engine is None:
                self._closed_engine = engine
                atexit.register(self._commit_without_host)
            return self._leases()
