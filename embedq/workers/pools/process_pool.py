"""Spawn, supervise, recycle and stop the worker processes of one consumer.

Only the pool's supervisor thread touches its workers; other threads request a shutdown stage. A
crashed worker is restarted with exponential backoff. A worker exits by itself at `max_messages`
or `max_rss`, or after an interruption (see `replacement`); the pool stops it at `max_age`.
`worker_handle` has a worker's states and deadlines.
"""

from __future__ import annotations

import atexit
import errno
import logging
import math
import multiprocessing
import multiprocessing.util  # Imported first so that its atexit hook runs after ours.
import os
import secrets
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from multiprocessing import Pipe
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec

from embedq.broker.monitoring.processes import StuckCall
from embedq.broker.redaction.redaction import safe_redactor
from embedq.errors import EmbedqError
from embedq.ipc.protocol import BusyWorkers, WorkerExit
from embedq.ipc.runtime_dir import find_host
from embedq.platform import is_frozen, is_frozen_child
from embedq.platform.interpreter import python_executable
from embedq.platform.pipes import wait_for_any
from embedq.platform.process_tree import still_running, terminate_trees
from embedq.platform.processes import host_name, valid_working_directory
from embedq.platform.signals import block_interrupts_in_workers
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.platform.watchdog import Watchdog
from embedq.support import humanize
from embedq.support.database_url import is_postgres_url, with_password
from embedq.support.fork import on_fork
from embedq.support.locks import new_lock
from embedq.support.spawning import SPAWN_LOCK
from embedq.telemetry.command_output import are_loggers_kept_enabled
from embedq.telemetry.log_entries import LogEntry
from embedq.telemetry.propagation import context_with
from embedq.workers.calling.invocation import Invocation
from embedq.workers.calling.runner import Runner
from embedq.workers.calling.timeout_monitor import Notifier
from embedq.workers.child.main_module import MainModule
from embedq.workers.child.queue_retry import describe_queue_retry
from embedq.workers.child.worker_config import WorkerConfig
from embedq.workers.child.worker_context import EXIT_UNGUARDED, UNGUARDED_TEXT, WORKER_NAME_PREFIX
from embedq.workers.consumer.spec import reference_to
from embedq.workers.integrations import django_databases, django_urls
from embedq.workers.pools.worker_handle import State, WorkerHandle
from embedq.workers.pools.worker_status import HaltFlag, Notification, poll_interval
from embedq.workers.reporting.attempt_log import logs_info
from embedq.workers.reporting.console_log import ConsoleHandler
from embedq.workers.supervision import run_with_restart

_pools_lock = new_lock()

_SHUTDOWN_POLL_S: Final = 0.25
_RESTART_BACKOFF_S: Final = (0.1, 10.0)
#: Uptime after which a crash no longer increases the restart backoff.
_STABLE_UPTIME_S: Final = 10.0
#: The least time that a worker has to exit outside a drain, even if the grace period is shorter.
MIN_GRACE_S: Final = 30.0
#: Seconds per shutdown stage when the program exits without stopping its broker.
_EXIT_S: Final = 0.5
_START_ERROR_CHARS: Final = 500
#: After this many failed starts of each worker, a pool counts as unable to start.
_START_ATTEMPTS: Final = 6
_SPAWN_TIMEOUT_S: Final = 10.0
#: How long the subprocesses of a replaced worker can finish their input before SIGTERM.
_SUBPROCESS_EXIT_S: Final = 2.0
#: Shutdown stages, in order.
_RUN, _STOP, _INTERRUPT, _KILL, _KILL_ALL = range(5)


class Application(Protocol):
    """The process that owns a pool. It can be the host or a client."""

    @property
    def path(self) -> str:
        """The database path or TCP address."""

    @property
    def token(self) -> bytes:
        """The session token of this process."""

    def wait_until_served(self) -> None:
        """Wait until this process's server, if it has one, has started or failed to start."""

    def supervise(self, busy_workers: BusyWorkers) -> None:
        """Have the host keep the leases of busy workers while they are disconnected."""

    def report_worker_exit(self, worker_exit: WorkerExit) -> None:
        """Report a worker's exit or kill to the host."""


@dataclass(slots=True)
class _Slot:
    """One unit of a pool's concurrency."""

    number: int
    worker: WorkerHandle | None = None
    #: The worker that is being recycled. `worker` claims nothing while this one is in service.
    predecessor: WorkerHandle | None = None
    #: Consecutive early exits, which determine the restart backoff.
    failures: int = 0
    start_at: float = 0.0
    #: Why its latest worker could not start. It remains until a worker is ready.
    start_error: str = ""
    #: The failed starts since a worker was last ready.
    failed_starts: int = 0
    #: The ages of the subprocesses that a replaced worker's start-up has left, by process id. The
    #: worker cannot end them: its `atexit` functions may need them, and it may never exit.
    old_subprocesses: dict[int, float] = field(default_factory=dict)
    terminate_at: float = math.inf


class ProcessPool:
    """The worker processes of one consumer. See `ConsumerManager` for `request_stop`.

    `grace_s` is the broker's grace period, which also limits the exit of a recycled worker.
    `size` replaces the consumer's concurrency.
    """

    def __init__(
        self,
        runner: Runner,
        application: Application,
        notifier: Notifier,
        request_stop: Callable[[], object] | None = None,
        grace_s: float = 0.0,
        *,
        size: int | None = None,
    ) -> None:
        if is_frozen_child():
            os._exit(EXIT_UNGUARDED)  # Each worker would start further workers.
        self.runner = runner
        self.spec = runner.spec
        self.size = size or self.spec.pool_options.concurrency
        self.stuck = 0
        self.cancel_grace_s = 0.0
        self.is_writing = False
        self.ended = False
        self._application = application
        self._notifier = notifier
        self._request_stop = request_stop
        self._grace_s = max(grace_s, MIN_GRACE_S)
        reserve_standard_descriptors()
        cell = multiprocessing.get_context("spawn").RawArray("d", 1)
        self._halt_flag = HaltFlag(cell, handlers_may_set=request_stop is not None)
        self._emit = runner.emit
        self._forward_event = runner.backend.events.emit
        self._monotonic = runner.backend.monotonic
        self._requested_stage = self._applied_stage = _RUN
        self._spawning_disabled = False
        self._has_tried_spawning = threading.Event()
        self._spawn_errno: int | None = None
        self._has_urlconf_failed = False
        self._has_reported_max_rss = False
        #: Where workers start if the application's working directory has been removed.
        location = "/" if is_postgres_url(application.path) else application.path
        self._directories = [Path(runner.backend.key_file or location).parent]
        with suppress(FileNotFoundError):
            self._directories.insert(0, Path.cwd())
        #: Totals of the workers that have been reaped.
        self._finished = self._released = 0
        self._slots = [_Slot(n + 1) for n in range(self.size)]
        #: Every process that has not been reaped, and the slot for which it was started.
        self._workers: dict[WorkerHandle, _Slot] = {}
        self._watchdog = Watchdog()
        on_fork(self._watchdog)
        self._wake_reader, self._wake_writer = Pipe(duplex=False)
        name = f"embedq-pool-{self.spec.name}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    @property
    def running(self) -> int:
        """The number of messages being handled."""
        return sum(worker.status.busy for worker in list(self._workers))

    def running_calls(self) -> list[tuple[int, int]]:
        """Return the first seq and the pid of each running handler call."""
        return [(seq, worker.pid) for worker in list(self._workers) if (seq := worker.status.seq)]

    def stuck_calls(self) -> list[StuckCall]:
        """Return no calls, because a worker that ignores its timeout is killed."""
        return []

    def start_errors(self) -> list[str]:
        """Return the redacted error of each worker process whose latest start has failed."""
        return [error for slot in self._slots if (error := slot.start_error)]

    @property
    def is_disabled(self) -> bool:
        """Whether the pool has stopped starting workers, because each would fail the same way."""
        return self._spawning_disabled

    def start_failure(self) -> str | None:
        """Return an error if no worker is ready, and repeating the starts has not helped."""
        is_persistent = self._spawning_disabled or all(
            slot.failed_starts >= _START_ATTEMPTS for slot in self._slots
        )
        if not is_persistent or any(worker.was_ready for worker in list(self._workers)):
            return None
        return next(iter(self.start_errors()), None)

    def lacks_descriptors(self) -> bool:
        """Wait for the first spawns, and return whether all have hit the limit of open files."""
        self._has_tried_spawning.wait(_SPAWN_TIMEOUT_S)
        return not self._workers and self._spawn_errno == errno.EMFILE

    @property
    def finished(self) -> int:
        """The number of messages whose handler has finished."""
        return self._finished + sum(worker.status.finished for worker in list(self._workers))

    @property
    def released(self) -> int:
        """The number of messages released unfinished."""
        return self._released + sum(worker.status.released for worker in list(self._workers))

    def busy_sessions(self) -> list[bytes]:
        """Return the session tokens of the workers whose handler is running."""
        return [worker.session for worker in list(self._workers) if worker.runs_handler]

    @property
    def pids(self) -> list[int]:
        """The ids of the current worker processes."""
        return [worker.pid for worker in list(self._workers)]

    def start(self) -> None:
        """Start the workers, in the background."""
        with _pools_lock:
            _pools.add(self)
        self._application.supervise(_busy_workers)
        on_fork(self)
        self.runner.hooks.on_register.append(self.replace_workers)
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
            self.runner.hooks.on_register.remove(self.replace_workers)
            self._has_tried_spawning.set()
            self._watchdog.close()
            self.ended = True
            self._wake_writer.close()
            self._wake_reader.close()
            self._notifier.notify()

    def _supervise(self) -> None:
        while self._workers or not self._requested_stage:
            self._apply_stage()
            self._end_old_subprocesses()
            self._spawn_missing()
            self._has_tried_spawning.set()
            for slot in self._slots:
                self._hand_over(slot)
            self._wait()
            for worker in list(self._workers):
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
            kill_at = _KILL_ALL if worker.status.released and not worker.status.busy else _KILL
            if stage >= kill_at or (disconnected and not worker.status.busy):
                worker.kill()
        self._applied_stage = stage

    def _server_has_failed(self) -> bool:
        """Return whether this process holds the database but can no longer serve its workers."""
        with suppress(EmbedqError):
            if self.runner.backend.failure is not None:
                return find_host(self._application.path) is None
        return False

    def _end_old_subprocesses(self) -> None:
        for slot in self._slots:
            if self._monotonic() >= slot.terminate_at:
                terminate_trees(still_running(slot.old_subprocesses))
                slot.old_subprocesses, slot.terminate_at = {}, math.inf

    def _vacant_slots(self) -> list[_Slot]:
        if self._requested_stage or self._spawning_disabled:
            return []
        return [slot for slot in self._slots if slot.worker is None and not slot.old_subprocesses]

    def _spawn_missing(self) -> None:
        for slot in self._vacant_slots():
            if not self._requested_stage and self._monotonic() >= slot.start_at:
                self._start(slot)

    def _start(self, slot: _Slot) -> None:
        reserve_standard_descriptors()
        policy = self.spec.effective_retry(self.spec.options.retry)
        hooks = self.runner.hooks.registrations
        try:
            config = self._worker_config(slot.number)
            worker = WorkerHandle(config, self._monotonic, self._application.report_worker_exit)
            with SPAWN_LOCK, _allow_children(), valid_working_directory(self._directories):
                multiprocessing.set_executable(python_executable())
                block_interrupts_in_workers()
                worker.start(self._halt_flag)
        except Exception as error:  # noqa: BLE001 - reported, then retried with backoff
            self._spawn_errno = getattr(error, "errno", None)
            text = f"cannot spawn the process: {type(error).__name__}: {error}"
            self._report_failed_start(slot, text, final=False)
            self._schedule_restart(slot, failed=True)
        else:
            slot.worker, self._workers[worker] = worker, slot
            has_new_hook = hooks is not self.runner.hooks.registrations
            if has_new_hook or policy is not self.spec.effective_retry(self.spec.options.retry):
                worker.status.is_outdated = True  # `replace_workers` may have missed it
            with SPAWN_LOCK:
                self._watchdog.watch(self.pids)

    def _worker_config(self, number: int) -> WorkerConfig:
        spec, hooks, key_file = self.spec, self.runner.hooks, self.runner.backend.key_file
        path = self._application.path
        is_url = is_postgres_url(path)
        reference = reference_to(spec.function, spec.queue, spec.group, spec.name)
        name = f"{WORKER_NAME_PREFIX}{spec.name}-{number}"
        declarations = getattr(self.runner.backend, "declarations", None)  # only in a client
        return WorkerConfig(
            path=path if key_file or is_url else str(Path(path).absolute()),
            complete_url=with_password(path) if is_url else None,
            key_file=key_file,
            reference=reference._replace(ordinal=spec.ordinal),
            name=name,
            session_name=f"{name}-{os.getpid()}@{host_name()}",
            session=secrets.token_bytes(16),
            spawned_at=self._monotonic(),
            parent_session=self._application.token,
            pool_options=spec.pool_options,
            setup=tuple(hooks.worker_setup),
            factory=hooks.factory,
            hooks=hooks.references(),
            modules=spec.modules,
            job_modules=None if spec.router is None else spec.router.modules(),
            queue_retry=describe_queue_retry(spec),
            main=MainModule.of_this_process(),
            test_databases=django_databases.of_current_test(),
            urlconf=None if self._has_urlconf_failed else django_urls.imported_urlconf(),
            logs_info=logs_info(),
            console=ConsoleHandler.installed,
            keeps_loggers_enabled=are_loggers_kept_enabled(),
            known_ids=getattr(self.runner.backend, "known_ids", None),  # must precede `group`
            group=self.runner.known_group,
            declarations=declarations and declarations.of_group(spec.queue, spec.group),
            pauses_in_debugger=Invocation.debugger_time is not None,
        )

    @property
    def _exit_grace_s(self) -> float:
        """The time that a worker has to exit. A drain follows a halt and has its own deadline."""
        return math.inf if self._halt_flag.cell[0] else self._grace_s

    def _wait(self) -> None:
        waitables: list[Any] = [self._wake_reader]
        now = self._monotonic()
        deadlines = [now + poll_interval(self.spec.options.timeout)]
        deadlines += [slot.start_at for slot in self._vacant_slots()]
        deadlines += [slot.terminate_at for slot in self._slots]
        if self._requested_stage:
            deadlines.append(now + _SHUTDOWN_POLL_S if self._workers else now)
        for worker in self._workers:
            waitables += worker.waitables
            deadlines.append(worker.deadline(self._exit_grace_s))
        if self._wake_reader in wait_for_any(waitables, max(0.005, min(deadlines) - now)):
            self._wake_reader.recv_bytes()

    def _check_worker(self, worker: WorkerHandle) -> None:
        has_ended = worker.has_ended  # Read first, so that its last notifications are not missed.
        for notification in worker.notifications():
            self._handle_notification(worker, notification)
        if has_ended:
            self._reap(worker)
            return
        if worker.status.is_outdated and worker.state is State.SERVING and not worker.status.busy:
            worker.stop()
        worker.check_cancellation(self.runner.backend)
        worker.check(self._exit_grace_s)
        if not worker.holds_slot:
            self._vacate(worker, self._workers[worker], failed=not worker.was_ready)

    def _handle_notification(self, worker: WorkerHandle, notification: Notification) -> None:
        if notification.kind == "event":
            self._forward_event(notification.text, times=1, **dict(notification.fields))
        elif notification.kind == "log":
            with suppress(Exception):  # A broken log handler must not stop the supervisor.
                entry = msgspec.convert(notification.fields, LogEntry)
                context_with(self.runner.hooks.variables, entry.context).run(entry.write)
        elif notification.kind == "released":
            self.runner.commits.append(int(notification.text))
        elif notification.kind == "deleted":
            self.close()
        elif notification.kind == "near_limit":
            worker.needs_successor = True
        elif notification.kind == "recycle":
            worker.needs_successor = True
            self._report_recycling(worker, notification.text)
        elif notification.kind == "replace" and not self._requested_stage:
            subprocesses = msgspec.convert(notification.fields["subprocesses"], dict[int, float])
            worker.on_replace(subprocesses)
            self._report_recycling(worker, notification.text)
        elif notification.kind == "stopped":
            worker.has_run_stop_hooks = True
        else:
            self._handle_start_outcome(worker, notification)

    def _report_recycling(self, worker: WorkerHandle, reason: str) -> None:
        number = self._workers[worker].number
        self._emit("worker_recycled", number=number, pid=worker.pid, reason=reason)

    def _handle_start_outcome(self, worker: WorkerHandle, notification: Notification) -> None:
        slot = self._workers[worker]
        if notification.kind == "refused":
            worker.startup_error = notification.text
            final, summary = notification.fields["final"], notification.fields.get("summary", "")
            self._report_failed_start(slot, notification.text, str(summary), final=bool(final))
        elif notification.kind == "urlconf":
            worker.startup_error = notification.text
            self._skip_urlconf(notification.text)
        elif notification.kind == "above_max_rss":
            self._report_start_above_max_rss(int(notification.text))
        elif notification.kind == "ready":
            worker.on_ready()
            slot.start_error, slot.failed_starts = "", 0

    def _report_start_above_max_rss(self, rss: int) -> None:
        if self._has_reported_max_rss:
            return
        self._has_reported_max_rss = True
        with suppress(Exception):  # A broken log handler must not stop the supervisor.
            logging.getLogger("embedq.workers").warning(
                "queue %r: a worker process of %s uses %s before its first call, but max_rss is "
                "%s, so it is replaced after every call that leaves it that large; raise max_rss, "
                "or load less in imports and start hooks",
                self.spec.queue,
                self.spec.name,
                humanize.size(rss),
                humanize.size(self.spec.pool_options.max_rss or 0),
            )

    def _skip_urlconf(self, reason: str) -> None:
        if not self._has_urlconf_failed:
            self._has_urlconf_failed = True
            with suppress(Exception):  # A broken log handler must not stop the supervisor.
                logging.getLogger("embedq.workers").warning(reason)

    def _hand_over(self, slot: _Slot) -> None:
        """Let a slot's worker serve after its predecessor, and begin to replace it if it asks."""
        old, new = slot.predecessor, slot.worker
        if old is not None and old.is_too_old and new is not None and new.was_ready:
            old.stop()
        if new is None or (old is not None and old.in_service):
            return
        slot.predecessor, new.status.may_serve = None, True
        if new.needs_successor and len(self._workers) < 2 * self.size:
            slot.predecessor, slot.worker = new, None

    def _recycle_one(self) -> None:
        """Begin to replace one worker that has reached `max_age`."""
        if self.spec.pool_options.max_age is None or self._requested_stage or self._is_recycling():
            return
        for slot in self._slots:
            worker = slot.predecessor or slot.worker
            if worker is None or worker.state is not State.SERVING:
                continue
            if (age_s := self._monotonic() - worker.started_at) >= self.spec.pool_options.max_age:
                worker.is_too_old = True
                self._report_recycling(worker, f"{age_s:.0f} seconds")
                if any(each.state is State.STOPPING for each in self._workers):
                    worker.stop()  # A successor would exceed the concurrency by more than one.
                elif worker is slot.worker:
                    slot.predecessor, slot.worker = worker, None
                return

    def _is_recycling(self) -> bool:
        """Return whether the next worker must wait, which limits the number of processes."""
        now = self._monotonic()
        return (
            any(slot.predecessor and slot.predecessor.is_too_old for slot in self._slots)
            or len(self._workers) > 2 * self.size
            or any(
                worker.state is State.EXITING
                or (worker.state is State.STOPPING and now < worker.changed_at + self._grace_s)
                for worker in self._workers
            )
        )

    def _reap(self, worker: WorkerHandle) -> None:
        self._apply_stage()  # A worker that has seen the halt flag has exited on request.
        worker_exit = worker.reap()
        code, slot = worker_exit.code or 0, self._workers.pop(worker)
        self._finished += worker.status.finished
        self._released += worker.status.released
        if self._requested_stage != _RUN:
            self._released += worker.status.busy
        with SPAWN_LOCK:
            self._watchdog.watch(self.pids)
        if self._requested_stage == _RUN:
            self.runner.metrics.restarts += 1
        is_stable = self._monotonic() - worker.started_at >= _STABLE_UPTIME_S
        was_healthy = worker.was_ready and (code == 0 or is_stable or worker.status.finished > 0)
        was_interrupted = worker.is_replaced or worker.status.is_cancelled
        self._vacate(worker, slot, failed=not (was_healthy or was_interrupted))
        self._application.report_worker_exit(worker_exit)
        was_stopped = code <= 0 and self._requested_stage != _RUN
        if not (worker.was_ready or worker.startup_error or was_stopped):
            text = _describe_failed_start(code)
            self._report_failed_start(slot, text, final=code == EXIT_UNGUARDED)

    def _vacate(self, worker: WorkerHandle, slot: _Slot, *, failed: bool) -> None:
        """Remove a worker from its slot, so that another one can start."""
        subprocesses, worker.startup_subprocesses = worker.startup_subprocesses, {}
        if subprocesses and still_running(subprocesses):
            slot.old_subprocesses |= subprocesses
            slot.terminate_at = self._monotonic() + _SUBPROCESS_EXIT_S
        if worker is slot.predecessor:
            slot.predecessor = None
        elif worker is slot.worker:
            slot.worker = None
            self._schedule_restart(slot, failed=failed)

    def _schedule_restart(self, slot: _Slot, *, failed: bool) -> None:
        shortest, longest = _RESTART_BACKOFF_S
        delay = shortest * 2 ** min(slot.failures, 10) if failed and slot.failures else 0.0
        slot.failures = slot.failures + 1 if failed else 0
        slot.start_at = self._monotonic() + min(longest, delay)

    def _report_failed_start(
        self, slot: _Slot, error: str, summary: str = "", *, final: bool
    ) -> None:
        """Report why a worker cannot start. After a `final` error, no other worker is started."""
        # Redact first: a truncated secret might not match its pattern.
        summary = safe_redactor(self.runner.backend.redact)(summary or error)
        slot.start_error = " ".join(summary.split())[:_START_ERROR_CHARS]
        slot.failed_starts += 1
        if not (final and self._spawning_disabled):
            self._spawning_disabled |= final
            self._emit("worker_refused", number=slot.number, error=error)

    def is_current_handler(self) -> bool:
        """Return False, because handlers run in other processes."""
        return False

    def uses_current_loop(self) -> bool:
        """Return False, because handlers run in other processes."""
        return False

    def replace_workers(self) -> None:
        """Replace each worker after its call, because it reads its policy and hooks only once."""
        for worker in list(self._workers):
            worker.status.is_outdated = True
        self._wake_supervisor()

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
        """Kill the workers, except those whose release may be waiting for the next host."""
        self._request_stage(_KILL)

    def release_remaining(self) -> None:
        """Kill all workers. The host releases their messages."""
        self._request_stage(_KILL_ALL)

    def _request_stage(self, stage: int) -> None:
        self._requested_stage = max(self._requested_stage, stage)
        self._wake_supervisor()

    def _wake_supervisor(self) -> None:
        # The supervisor has exited or, on Windows, another thread is already waking it.
        with suppress(OSError, ValueError):
            self._wake_writer.send_bytes(b"\0")

    def stop_at_exit(self) -> None:
        """Stop the workers of a program that exits without stopping its broker."""
        for step in (self.cancel, self.release_remaining):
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


_pools: weakref.WeakSet[ProcessPool] = weakref.WeakSet()


def _busy_workers() -> frozenset[bytes]:
    """Return the busy workers of all pools. A host ignores the sessions of other databases."""
    with _pools_lock:
        pools = [pool for pool in _pools if not pool.ended]
    return frozenset(token for pool in pools for token in pool.busy_sessions())


@atexit.register
def _stop_all_at_exit() -> None:
    for pool in list(_pools):
        _stop_at_exit(weakref.ref(pool))


def _stop_at_exit(reference: weakref.ref[ProcessPool]) -> None:
    pool = reference()
    if pool is not None and not pool.ended:
        pool.stop_at_exit()


def _describe_failed_start(code: int) -> str:
    """Describe the exit of a worker that sent neither "ready" nor an error."""
    cause = f"exit code {code}" if code >= 0 else f"killed by signal {-code}"
    if is_frozen():
        return (
            f"{cause} before it was ready; a frozen program must call "
            "multiprocessing.freeze_support() before it uses a broker or reads its arguments"
        )
    if code == EXIT_UNGUARDED:
        return UNGUARDED_TEXT
    package = Path(__file__).parents[2]
    # The parent may be a zip file. Unlike `Path`, these functions never raise PermissionError.
    if not (os.path.isdir(package) or os.path.isfile(package.parent)):  # noqa: PTH112, PTH113
        return (
            "a new worker needs embedq's installed files; restart the application from the "
            f"current installation, because {package} has been deleted or cannot be read"
        )
    return f"{cause} before it was ready; check its standard error"
