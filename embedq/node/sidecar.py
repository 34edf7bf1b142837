"""The sidecar process, which hosts one database: `python -m embedq.node.sidecar PATH`.

The sidecar runs while any client is connected. SIGINT, SIGHUP and SIGTERM do not stop it earlier,
because they are often sent to a whole service whose clients still have messages to settle.
A worker's own sidecar runs until that worker stops it or exits.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, Literal

import msgspec

from embedq.broker.redaction.redaction import Patterns
from embedq.clock import SystemClock
from embedq.errors import EmbedqError
from embedq.ipc import same_release
from embedq.ipc.protocol import error_to_wire
from embedq.ipc.routes import IN_PROCESS, SOCKET
from embedq.limits import Limits
from embedq.node.host import open_server
from embedq.node.host_preference import Handover, has_fixed_clients
from embedq.node.worker_sidecar import send_event
from embedq.platform.pipes import inherited_descriptor
from embedq.platform.processes import has_parent_exited
from embedq.platform.signals import HANGUP, leave_interrupts_to_parent
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.support.database_url import hide_password
from embedq.support.preloading import load_runtime_modules
from embedq.telemetry.events import Events
from embedq.telemetry.log_entries import LogEntry
from embedq.version import __version__

#: Exit codes.
CANNOT_START: Final = 70
STORE_STOPPED: Final = 71

#: How long to wait for the first client.
FIRST_CLIENT_TIMEOUT_S: Final = 10.0
#: How long to keep running after the last client, or the parent before connecting, was killed.
LINGER_S: Final = 1.0
_POLL_S: Final = 0.1
#: How long clients get to receive the `store_failed` event.
_NOTIFY_S: Final = 0.2

#: Why the main thread is woken: the last client disconnected cleanly ("empty") or was lost
#: ("lost"), the store failed, SIGTERM arrived, a worker gets the lock, or the parent has ended.
Wakeup = Literal["empty", "lost", "failed", "sigterm", "handover", "stop", "orphaned"]


class _Launch(msgspec.Struct, frozen=True):
    """The fields of a `SidecarConfig` that never change.

    The package can be replaced while the parent runs, so the sidecar can be of another release.
    """

    release: str = same_release.UNNAMED
    #: A pipe from `pass_to_child`.
    response_pipe: int = 0


class SidecarConfig(_Launch, frozen=True, kw_only=True):
    """The configuration that a sidecar reads from standard input, as one line of JSON."""

    path: str
    durability: Literal["full", "normal"]
    limits: Limits
    redact: tuple[str, ...]
    parent_pid: int
    endpoint: str | None = None
    keys: str | None = None
    #: Set if `path` is a PostgreSQL URL. It contains the password.
    complete_url: str | None = None
    public_endpoint: str | None = None
    #: Whether the sidecar stops with its parent, and sends it the records from `log_level` on.
    of_worker: bool = False
    log_level: int = logging.WARNING


def main() -> int:
    """Host the database until no client is connected, and return the exit code.

    Writes one JSON line to the response pipe: `null` once it is serving, or the startup error.
    """
    reserve_standard_descriptors()
    leave_interrupts_to_parent()
    if HANGUP is not None:
        signal.signal(HANGUP, signal.SIG_IGN)
    wakeups: SimpleQueue[Wakeup] = SimpleQueue()
    # SimpleQueue.put is reentrant, so it is safe in a signal handler.
    signal.signal(signal.SIGTERM, lambda *_: wakeups.put("sigterm"))
    logging.basicConfig(
        format="embedq sidecar %(process)d: %(levelname)s: %(message)s", level=logging.WARNING
    )
    line = sys.stdin.buffer.readline()
    if not line:
        return CANNOT_START  # the parent has exited
    launch = msgspec.json.decode(line, type=_Launch)
    pipe = inherited_descriptor(launch.response_pipe)
    try:
        _check_release(launch.release)
        sidecar = Sidecar(msgspec.json.decode(line, type=SidecarConfig), wakeups, pipe)
    except Exception as error:  # noqa: BLE001 - the parent raises it
        _report_startup(pipe, error_to_wire(0, error))
        return CANNOT_START
    _report_startup(pipe, None)
    return sidecar.serve()


def _check_release(parent: str) -> None:
    """Refuse to become a host that its own parent could not use."""
    if not same_release.is_own(parent):
        raise same_release.wrong_version(f"the sidecar process {os.getpid()}", __version__, parent)


class _WorkerLog(logging.Handler):
    """Sends records to the worker on another thread, because the worker may not be reading."""

    def __init__(self) -> None:
        super().__init__()
        self._events = Events()

    def emit(self, record: logging.LogRecord) -> None:
        self._events.log(LogEntry(record.name, record.levelno, self.format(record)))

    def flush(self) -> None:
        self._events.flush()


class Sidecar:
    """An engine and its IPC server, without consumers."""

    def __init__(self, config: SidecarConfig, wakeups: SimpleQueue[Wakeup], pipe: int = 1) -> None:
        self._parent_pid = config.parent_pid
        self._wakeups = wakeups
        self._of_worker = config.of_worker
        if config.of_worker:
            self._input = os.fdopen(os.dup(0), "rb")
            Events.relay = partial(send_event, os.fdopen(os.dup(pipe), "wb"))
            level = min(config.log_level, logging.INFO)  # that of `started` and `stopped`
            logging.basicConfig(
                format="%(message)s", level=level, handlers=[_WorkerLog()], force=True
            )
        if config.complete_url is not None:
            hide_password(config.complete_url)
        load_runtime_modules()
        redact = Patterns(config.redact) if config.redact else None
        engine, self._server = open_server(
            config.path,
            durability=config.durability,
            limits=config.limits,
            endpoint=config.endpoint,
            keys=config.keys,
            public_endpoint=config.public_endpoint,
            redact=redact,
            on_empty=self._on_empty,
        )
        self._engine = engine
        try:
            engine.redact = engine.events.hide = redact
            engine.events.on("store_failed", lambda _: wakeups.put("failed"))
            if not has_fixed_clients(config.endpoint, config.keys):
                close = partial(wakeups.put, "handover")
                self._handover = Handover(engine, self._server, self._keeps_lock, close)
            engine.record_crashes()
            engine.announce()
            self._server.start()
        except BaseException:
            engine.close()
            raise

    def serve(self) -> int:
        """Serve until the sidecar is not needed or the store fails, and return the exit code."""
        is_orphaned = self._of_worker and not self._wait_for_worker()
        if not self._of_worker:
            self._wait()
        stopped = self._engine.store.stopped
        if stopped is not None:
            time.sleep(_NOTIFY_S)
        try:
            self._server.stop("" if stopped is None else stopped.message)
        finally:
            with suppress(EmbedqError):  # already reported when it occurred
                self._engine.close(release=not is_orphaned, keep=self._server.surviving_leases)
        return 0 if stopped is None else STORE_STOPPED

    def _keeps_lock(self) -> bool:
        """Return whether its own worker, or else any on this machine, has running consumers."""
        reports = [each for _, each in self._handover.reports.values()]
        if self._of_worker:
            return all(each.wants_lock for each in reports if each.route == IN_PROCESS)
        return any(each.consumers and each.route == SOCKET.name for each in reports)

    def _read_counts(self) -> None:
        for line in self._input:
            if (count := json.loads(line)) is None:
                self._wakeups.put("stop")
                return
            self._engine.events.add(*count)
        self._wakeups.put("orphaned")

    def _wait_for_worker(self) -> bool:
        """Serve until it is time to stop. Return False if the worker has died."""
        threading.Thread(target=self._read_counts, name="embedq-worker", daemon=True).start()
        while (wakeup := self._next_wakeup(_POLL_S)) not in {"failed", "handover", "stop"}:
            # A forked child of the worker keeps the pipe open.
            if wakeup == "orphaned" or has_parent_exited(self._parent_pid):
                time.sleep(LINGER_S)  # the server records the crash; otherwise the next host does
                return False
        return True

    def _on_empty(self, clean: bool) -> None:  # noqa: FBT001
        """Handle the disconnect of the last client.

        Withdrawing the published endpoint tells that client to wait for the sidecar's exit.
        """
        if clean and not self._of_worker:
            self._announce("")
        self._wakeups.put("empty" if clean else "lost")

    def _announce(self, endpoint: str) -> None:
        with suppress(EmbedqError):  # the store detects a missing lock file itself
            self._server.announce(endpoint)

    def _wait(self) -> None:
        monotonic = SystemClock().monotonic
        has_served = False
        deadline: float | None = monotonic() + FIRST_CLIENT_TIMEOUT_S
        while True:
            wakeup = self._next_wakeup(None if deadline is None else _POLL_S)
            now = monotonic()
            if wakeup in {"failed", "handover"}:
                return
            if self._server.stats.sessions:
                has_served, deadline = True, None
                if wakeup == "empty":  # a new client has connected, so publish the endpoint again
                    self._announce(self._server.endpoint)
                continue
            if wakeup in {"empty", "sigterm"}:
                return
            if deadline is None or (not has_served and has_parent_exited(self._parent_pid)):
                deadline = min(deadline or now + LINGER_S, now + LINGER_S)
                has_served = True
            if now >= deadline:
                return

    def _next_wakeup(self, timeout: float | None) -> Wakeup | None:
        try:
            return self._wakeups.get(timeout=timeout)
        except Empty:
            return None


def _report_startup(pipe: int, failure: object) -> None:
    """Send the startup result to the parent, then detach from its pipes."""
    with suppress(OSError), open(pipe, "wb") as responses:  # the parent may have exited
        responses.write(msgspec.json.encode(failure) + b"\n")
    devnull = os.open(os.devnull, os.O_RDWR)
    for number in (0, 1):
        os.dup2(devnull, number)
    os.close(devnull)


if __name__ == "__main__":
    sys.exit(main())
