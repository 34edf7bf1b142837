"""Spawn, supervise, recycle and stop the worker processes of one consumer.

Only the pool's supervisor thread touches its workers; other threads request a shutdown stage. A
crashed worker is restarted with exponential backoff. A recycled worker exits once its successor is
ready, so capacity never drops. Timeouts are enforced from here because a handler can block its own
process completely.
"""

from __future__ import annotations

import atexit
import multiprocessing
import multiprocessing.util  # Imported first so that its atexit hook runs after ours.
import os
import secrets
import signal
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing import Pipe, resource_tracker
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from embedq.errors import EmbedqError
from embedq.ipc.liveness import has_ended, watch_process
from embedq.ipc.protocol import KILLED_FOR_DRAIN, KILLED_FOR_TIMEOUT, WorkerExit
from embedq.ipc.runtime_dir import find_host
from embedq.storage.disk.crashlog import parse_fatal_error
from embedq.support.fork import on_fork
from embedq.support.locks import new_lock
from embedq.support.log_entries import LogEntry
from embedq.support.processes import process_exists, python_executable
from embedq.workers import worker_process
from embedq.workers.attempt_log import logs_info
from embedq.workers.console_log import ConsoleHandler
from embedq.workers.hooks import Hooks
from embedq.workers.process_tree import descendants, resident_bytes, send_signal
from embedq.workers.runner import Runner
from embedq.workers.spec import ConsumerSpec, reference_to
from embedq.workers.supervision import (
    run_with_restart,
)
from embedq.workers.timeout_monitor import Notifier
from embedq.workers.worker_context import EXIT_UNGUARDED, WORKER_NAME_PREFIX
from embedq.workers.worker_status import CELLS, HaltFlag, Notification, SignalAction, WorkerStatus

#: Seconds between the signals sent to a handler that has timed out.
ESCALATION_S: Final = 0.75
_ESCALATION: Final = (signal.SIGUSR2, signal.SIGTERM, signal.SIGKILL)
#: Exit codes after a stop request. A signal can arrive before its handler is installed.
_GRACEFUL_EXIT_CODES: Final = (0, -signal.SIGTERM, -signal.SIGUSR2)
#: Seconds to wait for the exit code of a process that has exited.
_REAP_S: Final = 1.0
_CRASH_LOG_BYTES: Final = 64 << 10
_decode = msgspec.msgpack.Decoder(Notification).decode


_spawn_lock = new_lock()

#: The longest interval between checks of the workers.
_POLL_S: Final = 5.0
_SHUTDOWN_POLL_S: Final = 0.25
_RESTART_BACKOFF_S: Final = (0.1, 10.0)
#: Uptime after which a crash no longer increases the restart backoff.
_STABLE_UPTIME_S: Final = 10.0
#: Seconds per shutdown stage when the program exits without stopping its broker.
_EXIT_S: Final = 0.5
#: Shutdown stages, in order.
_RUN, _STOP, _INTERRUPT, _KILL = range(4)

_UNGUARDED_TEXT: Final = (
    "the program uses its broker at import time, for example to put or enqueue, and every worker "
    'process would repeat that. In a script, move that code under `if __name__ == "__main__":`. '
    "Under a WSGI or ASGI server, move it to a separate module that the server loads and that the "
    "modules with handlers do not import. No workers will be started"
)


class Application(Protocol):
    """The process that owns a pool. It can be the host or a client."""

    @property
    def path(self) -> str:
        """The database path or TCP address."""
        ...

    @property
    def token(self) -> bytes:
        """The session token of this process."""
        ...

    def report_worker_exit(self, worker_exit: WorkerExit) -> None:
        """Report a worker's exit to the host."""
        ...


class ReapedWorker(NamedTuple):
    """The result of reaping a worker.

    `was_ready` is true if it finished starting, and `graceful` if it exited on request.
    """

    worker_exit: WorkerExit
    uptime_s: float
    was_ready: bool
    graceful: bool

    @property
    def code(self) -> int:
        """The exit code, or the negated signal number."""
        return self.worker_exit.code or 0


class WorkerHandle:
    """One position in a pool and its current process. Used only by the supervisor thread."""

    def __init__(
        self,
        number: int,
        spec: ConsumerSpec,
        application: Application,
        monotonic: Callable[[], float],
        key_file: str | None = None,
    ) -> None:
        self._key_file = key_file
        self.number = number
        self.start_at = 0.0
        #: Consecutive early exits, which determine the restart backoff.
        self.failures = 0
        self.stopping = False
        self.is_ready = False
        self.startup_error = ""
        self.recycle_reason = ""
        self.replaces: WorkerHandle | None = None
        self.pid: int | None = None
        self.started_at = 0.0
        self._spec = spec
        self._application = application
        self._monotonic = monotonic
        self._process: Any = None
        self._pipe: Connection | None = None
        self._crash_pipe: Connection | None = None
        self._pidfd: int | None = None
        self._session = b""
        self._rss = 0
        self._deadline = 0.0
        self._signals_sent = 0
        self._killed_for = ""
        self._crash_log = b""
        self._status = WorkerStatus([0.0] * CELLS)

    def start(self, halt_flag: HaltFlag, hooks: Hooks | None = None) -> None:
        """Spawn the process, which loads the handler and the application's `hooks`."""
        hooks = hooks or Hooks()
        spec, application = self._spec, self._application
        self._session = secrets.token_bytes(16)
        name = f"{WORKER_NAME_PREFIX}{spec.name}-{self.number}"
        config = worker_process.WorkerConfig(
            path=application.path if self._key_file else str(Path(application.path).absolute()),
            key_file=self._key_file,
            reference=reference_to(spec.function, spec.queue, spec.group, spec.name)._replace(
                ordinal=spec.ordinal
            ),
            name=name,
            session=self._session,
            parent_session=application.token,
            max_messages=spec.max_messages,
            max_rss=spec.max_rss,
            setup=tuple(hooks.worker_setup),
            factory=hooks.factory,
            hooks=hooks.references(),
            modules=spec.modules,
            logs_info=logs_info(),
            console=ConsoleHandler.installed,
        )
        context = multiprocessing.get_context("spawn")
        self._status = WorkerStatus(context.RawArray("d", CELLS))
        self._pipe, pipe = context.Pipe()
        self._crash_pipe, fatal = context.Pipe(duplex=False)
        channels = worker_process.WorkerChannels(pipe, fatal, self._status.cells, halt_flag)
        process = context.Process(target=worker_process.main, args=(config, channels), name=name)
        # Handlers may start processes, which multiprocessing forbids in a daemon.
        process.daemon = False
        try:
            process.start()
        finally:
            pipe.close()
            fatal.close()
        self._process, self.pid = process, process.pid
        self._pidfd = None if process.pid is None else watch_process(process.pid)
        self._crash_log, self._killed_for, self.startup_error, self.recycle_reason = (
            b"",
            "",
            "",
            "",
        )
        self.stopping = self.is_ready = False
        self._deadline, self._signals_sent, self._rss = 0.0, 0, 0
        self.started_at = self._monotonic()

    @property
    def is_alive(self) -> bool:
        """Whether a process has been started and not yet reaped."""
        return self._process is not None

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited and can be reaped."""
        process = self._process
        if process is None or process.exitcode is not None:
            return process is not None
        # There is no exit code if the application ignores SIGCHLD or reaps all children itself.
        if self._pidfd is None:
            return not process_exists(process.pid)
        return has_ended(self._pidfd) and process.exitcode is None

    @property
    def status(self) -> WorkerStatus:
        """The shared status of the current or most recent process."""
        return self._status

    @property
    def waitables(self) -> list[Any]:
        """The objects that become readable when the worker needs attention."""
        process = self._process
        if process is None:
            return []
        # The sentinel alone is not enough: the worker's forked children keep that pipe open.
        ends = (self._pipe, self._crash_pipe, self._pidfd)
        return [process.sentinel, *(end for end in ends if end is not None)]

    def notifications(self) -> Iterator[Notification]:
        """Yield pending notifications without blocking."""
        try:
            while self._pipe is not None and self._pipe.poll():
                yield _decode(self._pipe.recv_bytes())
        except (EOFError, OSError):
            self._pipe = None

    def reap(self) -> ReapedWorker:
        """Collect the exit status and close all descriptors, so that the handle can be reused."""
        process = self._process
        process.join(_REAP_S)
        self.read_crash_log()
        fatal, frames = parse_fatal_error(self._crash_log.decode("utf-8", "replace"))
        code = process.exitcode
        worker_exit = WorkerExit(self._session, code, self._rss, fatal, frames)
        if code == -signal.SIGKILL and self._killed_for:
            worker_exit = self._with_kill_reason(worker_exit)
        uptime_s = self._monotonic() - self.started_at
        graceful = self.stopping and (code is None or code in _GRACEFUL_EXIT_CODES)
        if code is not None:
            worker_exit = msgspec.structs.replace(worker_exit, in_order=graceful)
            process.close()
        self._process = self.pid = None
        for pipe in (self._pipe, self._crash_pipe):
            if pipe is not None:
                pipe.close()
        if self._pidfd is not None:
            os.close(self._pidfd)
        self._pipe = self._crash_pipe = self._pidfd = None
        return ReapedWorker(worker_exit, uptime_s, self.is_ready, graceful)

    def forked_in_child(self) -> None:
        """Let the worker notice its parent's exit, and do not join it when this child exits."""
        getattr(multiprocessing.process, "_children", set()).discard(self._process)
        if self._pipe is not None:
            self._pipe.close()

    def _with_kill_reason(self, worker_exit: WorkerExit) -> WorkerExit:
        """Record that the pool killed the worker, so that the host does not count a crash."""
        if self._killed_for == KILLED_FOR_DRAIN:
            return msgspec.structs.replace(worker_exit, killed_for=KILLED_FOR_DRAIN)
        timeout_s, delay_s = self._status.timeout
        return msgspec.structs.replace(
            worker_exit, killed_for=KILLED_FOR_TIMEOUT, timeout_s=timeout_s, delays_s=(delay_s,)
        )

    def read_crash_log(self) -> None:
        """Read pending faulthandler output, so that a crashing worker never blocks on the pipe."""
        while self._crash_pipe is not None and self._crash_pipe.poll():
            data = os.read(self._crash_pipe.fileno(), _CRASH_LOG_BYTES)
            if not data:
                self._crash_pipe.close()
                self._crash_pipe = None
            self._crash_log = (self._crash_log + data)[:_CRASH_LOG_BYTES]

    def check(self, now: float) -> None:
        """Sample memory use, and send the next signal if the handler is past its deadline."""
        self._rss = resident_bytes(self.pid) or self._rss
        if not self.next_signal_at:
            return
        deadline = self._status.deadline
        if deadline != self._deadline:
            self._deadline, self._signals_sent = deadline, 0
        if now >= self.next_signal_at:
            step = _ESCALATION[min(self._signals_sent, len(_ESCALATION) - 1)]
            self._signals_sent += 1
            if step is signal.SIGKILL:
                self._killed_for = self._killed_for or KILLED_FOR_TIMEOUT
            self._send(step)

    @property
    def next_signal_at(self) -> float:
        """The monotonic time of the next timeout signal, or 0.0 if none is scheduled."""
        deadline = self._status.deadline if self._process is not None else 0.0
        if not deadline:
            return 0.0
        return deadline + (self._signals_sent if deadline == self._deadline else 0) * ESCALATION_S

    def stop(self) -> None:
        """Ask the worker to exit after its current message."""
        if not self.stopping:
            self.stopping = True
            self._send(signal.SIGTERM)

    def on_ready(self) -> None:
        """Record that the worker has started and installed its signal handlers."""
        self.is_ready = True
        if self.stopping:  # The first signal was lost if the application ignores SIGTERM.
            self._send(signal.SIGTERM)

    def interrupt(self) -> None:
        """Ask the worker to interrupt its handler and exit."""
        self.stopping = True
        self._status.action = SignalAction.INTERRUPT
        self._send(signal.SIGUSR2)

    def kill(self) -> None:
        """Kill the worker and its subprocesses."""
        self.stopping = True
        self._killed_for = self._killed_for or KILLED_FOR_DRAIN
        self._send(signal.SIGKILL)

    def _send(self, number: signal.Signals) -> None:
        process = self._process
        if process is not None and process.exitcode is None:
            # A killed worker cannot clean up, and its subprocesses are untraceable afterwards.
            subprocesses = descendants([process.pid]) if number is signal.SIGKILL else ()
            send_signal([process.pid, *subprocesses], number)


class ProcessPool:
    """The worker processes of one consumer. See `ConsumerManager` for `request_stop`."""

    def __init__(
        self,
        runner: Runner,
        application: Application,
        notifier: Notifier,
        request_stop: Callable[[], object] | None = None,
    ) -> None:
        self.runner = runner
        self.spec = runner.spec
        self.stuck = 0
        self.cancel_grace_s = 0.0
        self.ended = False
        self._application = application
        self._notifier = notifier
        self._request_stop = request_stop
        cell = multiprocessing.get_context("spawn").RawArray("d", 1)
        self._halt_flag = HaltFlag(cell, handlers_may_set=request_stop is not None)
        self._emit = runner.emit
        self._forward_event = runner.backend.events.emit
        self._monotonic = runner.backend.monotonic
        self._requested_stage = self._applied_stage = _RUN
        self._spawning_disabled = False
        self._reported_hooks: set[str] = set()
        #: Where workers start if the application's working directory has been removed.
        self._directories = [Path(runner.backend.key_file or application.path).parent]
        with suppress(FileNotFoundError):
            self._directories.insert(0, Path.cwd())
        #: Totals of the workers that have been reaped.
        self._finished = self._released = 0
        self._workers = [self._new_worker(n + 1) for n in range(self.spec.concurrency)]
        self._wake_reader, self._wake_writer = Pipe(duplex=False)
        name = f"embedq-pool-{self.spec.name}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def _new_worker(self, number: int) -> WorkerHandle:
        return WorkerHandle(
            number, self.spec, self._application, self._monotonic, self.runner.backend.key_file
        )

    @property
    def running(self) -> int:
        """The number of messages being handled."""
        return sum(worker.status.busy for worker in list(self._workers) if worker.is_alive)

    @property
    def finished(self) -> int:
        """The number of messages whose handler has finished."""
        alive = [worker.status.finished for worker in list(self._workers) if worker.is_alive]
        return self._finished + sum(alive)

    @property
    def released(self) -> int:
        """The number of messages released unfinished."""
        alive = [worker.status.released for worker in list(self._workers) if worker.is_alive]
        return self._released + sum(alive)

    @property
    def pids(self) -> list[int]:
        """The ids of the current worker processes."""
        return [worker.pid for worker in list(self._workers) if worker.pid is not None]

    def start(self) -> None:
        """Start the workers, in the background."""
        _pools.add(self)
        on_fork(self)
        # A multiprocessing child joins its own children before, or without, running atexit hooks.
        multiprocessing.util.Finalize(
            self._thread, _stop_at_exit, (weakref.ref(self),), exitpriority=0
        )
        self._thread.start()

    def forked_in_child(self) -> None:
        """Leave the workers to the parent."""
        self.ended = True
        for worker in self._workers:
            worker.forked_in_child()

    def _run(self) -> None:
        try:
            run_with_restart(self._supervise)
        finally:
            self.ended = True
            self._wake_writer.close()
            self._wake_reader.close()
            self._notifier.notify()

    def _supervise(self) -> None:
        while not (self._requested_stage and not any(worker.is_alive for worker in self._workers)):
            self._apply_stage()
            self._spawn_missing()
            self._wait()
            for worker in list(self._workers):
                if worker.is_alive:
                    self._check_worker(worker)
            self._recycle_one()

    def _apply_stage(self) -> None:
        if self._halt_flag.cell[0] and not self._requested_stage:  # A handler has called stop().
            self.close()
            if self._request_stop is not None:
                self._request_stop()
        stage = self._requested_stage
        # Without a host, a worker waits indefinitely for its last request. The next host reads
        # the outcomes of its messages from the progress table.
        disconnected = stage >= _STOP and self._server_has_failed()
        for worker in self._workers:
            if stage >= _STOP:
                worker.stop()
            if stage >= _INTERRUPT > self._applied_stage:
                worker.interrupt()
            if stage >= _KILL or (disconnected and not worker.status.busy):
                worker.kill()
        self._applied_stage = stage

    def _server_has_failed(self) -> bool:
        """Return whether this process holds the database but can no longer serve its workers."""
        with suppress(EmbedqError):
            if self.runner.backend.failure is not None:
                return find_host(self._application.path) is None
        return False

    def _spawn_missing(self) -> None:
        now = self._monotonic()
        for worker in self._workers:
            if self._requested_stage or self._spawning_disabled:
                return
            if not worker.is_alive and now >= worker.start_at:
                self._start(worker)

    def _start(self, worker: WorkerHandle) -> None:
        try:
            with _spawn_lock, _allow_children(), _valid_working_directory(self._directories):
                multiprocessing.set_executable(python_executable())
                _block_sigint()
                worker.start(self._halt_flag, self.runner.hooks)
        except Exception as error:  # noqa: BLE001 - reported, then retried with backoff
            self._report_startup_error(
                worker, f"cannot spawn the process: {type(error).__name__}: {error}"
            )
            self._schedule_restart(worker, failed=True)

    def _wait(self) -> None:
        waitables: list[Any] = [self._wake_reader]
        now = self._monotonic()
        delay = _POLL_S if self.spec.timeout is None else min(_POLL_S, self.spec.timeout)
        if self._requested_stage:
            delay = min(delay, _SHUTDOWN_POLL_S)
        for worker in self._workers:
            waitables += worker.waitables
            next_at = worker.next_signal_at if worker.is_alive else worker.start_at
            if next_at and not (self._spawning_disabled and not worker.is_alive):
                delay = min(delay, max(0.005, next_at - now))
        if self._wake_reader in wait(waitables, delay):
            self._wake_reader.recv_bytes()

    def _check_worker(self, worker: WorkerHandle) -> None:
        worker.read_crash_log()
        for notification in worker.notifications():
            self._handle_notification(worker, notification)
        if worker.has_ended:
            for notification in worker.notifications():  # Sent just before it exited.
                self._handle_notification(worker, notification)
            self._reap(worker)
            return
        now = self._monotonic()
        worker.check(now)
        if self.spec.max_age is not None and now - worker.started_at >= self.spec.max_age:
            worker.recycle_reason = (
                worker.recycle_reason or f"{now - worker.started_at:.0f} seconds"
            )

    def _handle_notification(self, worker: WorkerHandle, notification: Notification) -> None:
        if notification.kind == "event":
            self._forward_event(notification.text, times=1, **dict(notification.fields))
        elif notification.kind == "log":
            with suppress(Exception):  # A broken log handler must not stop the supervisor.
                msgspec.convert(notification.fields, LogEntry).write()
        elif notification.kind == "hook" and notification.text not in self._reported_hooks:
            self._reported_hooks.add(notification.text)
            self._emit("hook_missing", hook=notification.text, **notification.fields)
        elif notification.kind == "recycle":
            worker.recycle_reason = notification.text
        elif notification.kind == "refused":
            worker.startup_error = notification.text
        elif notification.kind == "ready":
            worker.on_ready()
            previous, worker.replaces = worker.replaces, None
            if previous is not None:
                previous.stop()

    def _recycle_one(self) -> None:
        """Create a successor for one worker that is due for recycling."""
        if self._requested_stage or any(
            worker.replaces or worker.stopping for worker in self._workers
        ):
            return
        for worker in self._workers:
            if worker.recycle_reason and worker.is_alive:
                self._emit(
                    "worker_recycled",
                    number=worker.number,
                    pid=worker.pid,
                    reason=worker.recycle_reason,
                )
                successor = self._new_worker(worker.number)
                successor.replaces = worker
                self._workers.append(successor)
                return

    def _reap(self, worker: WorkerHandle) -> None:
        self._apply_stage()  # A worker that has seen the halt flag has exited on request.
        result = worker.reap()
        self._finished += worker.status.finished
        self._released += worker.status.released
        if self._requested_stage == _RUN:
            self.runner.metrics.restarts += 1
        self._schedule_restart(
            worker, failed=result.code != 0 and not self._was_healthy(worker, result)
        )
        successor = next((each for each in self._workers if each.replaces is worker), None)
        if successor is not None:
            successor.replaces = None
        if len(self._workers) > self.spec.concurrency:
            self._workers.remove(worker)
        self._application.report_worker_exit(result.worker_exit)
        if not result.graceful:
            self._report_failed_start(worker, result)

    def _was_healthy(self, worker: WorkerHandle, result: ReapedWorker) -> bool:
        return worker.status.finished > 0 or (
            result.was_ready and result.uptime_s >= _STABLE_UPTIME_S
        )

    def _schedule_restart(self, worker: WorkerHandle, *, failed: bool) -> None:
        delay = (
            _RESTART_BACKOFF_S[0] * 2 ** min(worker.failures, 10)
            if failed and worker.failures
            else 0.0
        )
        worker.failures = worker.failures + 1 if failed else 0
        worker.start_at = self._monotonic() + min(_RESTART_BACKOFF_S[1], delay)

    def _report_failed_start(self, worker: WorkerHandle, result: ReapedWorker) -> None:
        """Report the cause if the worker exited during startup."""
        if result.code == EXIT_UNGUARDED and not result.was_ready:
            if not self._spawning_disabled:
                self._spawning_disabled = True
                self._report_startup_error(worker, _UNGUARDED_TEXT)
        elif worker.startup_error:
            self._report_startup_error(worker, worker.startup_error)
        elif not result.was_ready and result.code > 0:
            text = f"exit code {result.code} before it was ready; check its standard error"
            self._report_startup_error(worker, text)

    def _report_startup_error(self, worker: WorkerHandle, error: str) -> None:
        self._emit("worker_refused", number=worker.number, error=error)

    def is_current_handler(self) -> bool:
        """Return False, because handlers run in other processes."""
        return False

    def uses_current_loop(self) -> bool:
        """Return False, because handlers run in other processes."""
        return False

    def halt(self) -> None:
        """See `ConsumerManager.halt`."""
        self.close()
        self._halt_flag.cell[0] = 1

    def close(self) -> None:
        """Stop spawning, and let each worker exit after its current message."""
        self._request_stage(_STOP)

    def cancel(self) -> None:
        """Interrupt the running handlers, which releases their messages."""
        self._request_stage(_INTERRUPT)

    def abandon(self) -> None:
        """Kill the remaining workers."""
        self._request_stage(_KILL)

    def release_remaining(self) -> None:
        """Do nothing: the host releases the messages of a killed worker."""

    def _request_stage(self, stage: int) -> None:
        self._requested_stage = max(self._requested_stage, stage)
        with suppress(OSError):  # The supervisor has already exited.
            self._wake_writer.send_bytes(b"")

    def stop_at_exit(self) -> None:
        """Stop the workers of a program that exits without stopping its broker."""
        for step in (self.cancel, self.abandon):
            step()
            self._thread.join(_EXIT_S)


@contextmanager
def _allow_children() -> Iterator[None]:
    """Let a daemonic process, such as a hypercorn worker, start children.

    multiprocessing forbids this to prevent orphans, but workers exit when their parent does.
    """
    current = multiprocessing.current_process()
    was_daemon, current.daemon = current.daemon, False
    try:
        yield
    finally:
        current.daemon = was_daemon


@contextmanager
def _valid_working_directory(fallbacks: list[Path]) -> Iterator[None]:
    """Temporarily leave a deleted working directory, in which multiprocessing cannot spawn."""
    try:
        Path.cwd()
    except FileNotFoundError:
        deleted = os.open(os.curdir, os.O_RDONLY)
    else:
        yield
        return
    try:
        os.chdir(next(filter(Path.is_dir, fallbacks), fallbacks[-1]))
        yield
    finally:
        with suppress(OSError):
            os.fchdir(deleted)
        os.close(deleted)


def _block_sigint() -> None:
    """Prevent a traceback from Ctrl-C while a worker is starting.

    The worker inherits this thread's signal mask and unblocks SIGINT once it ignores it. The
    resource tracker is started first because starting it unblocks SIGINT.
    """
    resource_tracker.ensure_running()
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})


_pools: weakref.WeakSet[ProcessPool] = weakref.WeakSet()


@atexit.register
def _stop_all_at_exit() -> None:
    for pool in list(_pools):
        _stop_at_exit(weakref.ref(pool))


def _stop_at_exit(reference: weakref.ref[ProcessPool]) -> None:
    pool = reference()
    if pool is not None and not pool.ended:
        pool.stop_at_exit()
