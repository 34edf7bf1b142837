"""The code that runs in a worker process: import the handler, connect, and handle messages.

SIGTERM stops the worker after its current message. `CANCEL` (SIGUSR2) times out or interrupts the
handler, depending on `WorkerStatus.action`. SIGINT is ignored, because Ctrl-C reaches every
process in the terminal and the application coordinates the shutdown.

A worker only reports its state: "ready" once it has started, and `WorkerStatus.stopping` once it
will exit. The deadlines are enforced by `worker_handle`, or by `watchdog` if the application dies.
"""

from __future__ import annotations

import contextvars
import faulthandler
import logging
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from types import FrameType
from typing import Final, cast

from embedq.broker.core import HANDLER_OF
from embedq.broker.dispositions import RELEASED, Ack
from embedq.broker.state import Lease, Waiter
from embedq.errors import EmbedqError
from embedq.ipc.client.engine import Fetch, RemoteEngine
from embedq.ipc.client.handles import RemoteGroup
from embedq.platform.pipes import descriptor_of
from embedq.platform.process_tree import SubprocessCleanup, descendants
from embedq.platform.signals import CANCEL, KILL, leave_interrupts_to_parent, send_signal
from embedq.support.database_url import hide_password
from embedq.support.preloading import load_runtime_modules
from embedq.support.printable import escape_controls
from embedq.telemetry.command_output import flush_printed_lines, keep_loggers_enabled
from embedq.telemetry.propagation import context_without
from embedq.workers.calling.debugger import pause_timeouts_in_debugger
from embedq.workers.calling.invocation import Invocation, Settlements
from embedq.workers.calling.runner import Runner, count_released
from embedq.workers.child.consumer_loading import LoadedConsumer, load_application
from embedq.workers.child.hook_loading import load_hooks
from embedq.workers.child.main_module import UnguardedMain
from embedq.workers.child.queue_retry import use_queue_retry
from embedq.workers.child.replacement import ReplacementPolicy, has_ended_before_abort
from embedq.workers.child.worker_backend import WorkerBackend, open_group
from embedq.workers.child.worker_config import WorkerChannels, WorkerConfig
from embedq.workers.child.worker_context import (
    CURRENT_WORKER,
    EXIT_STARTUP_FAILED,
    EXIT_UNGUARDED,
    UNGUARDED_TEXT,
)
from embedq.workers.child.worker_limits import WorkerLimits
from embedq.workers.child.worker_loop import WorkerLoop
from embedq.workers.claiming.claims import Claimer
from embedq.workers.claiming.prefetch import PrefetchBuffer, Prefetcher
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.integrations import django_email, django_urls
from embedq.workers.outcomes import gives_up_on_timeout
from embedq.workers.pools.worker_status import (
    OUTDATED,
    Notification,
    NotificationSender,
    SignalAction,
    WorkerStatus,
    as_doubles,
    poll_interval,
)
from embedq.workers.reporting.attempt_log import LogForwarding
from embedq.workers.reporting.console_log import (
    ConsoleHandler,
    name_jobs_in_last_resort,
)
from embedq.workers.reporting.metrics_reporter import MetricsReporter
from embedq.workers.signal_handlers import install_handler
from embedq.workers.supervision import supervised_thread

#: Seconds that a worker has to finish its message after the application has died.
ORPHAN_GRACE_S: Final = 4.0
EXIT_ORPHANED: Final = 71
CONNECT_TIMEOUT_S: Final = 10.0
#: With PostgreSQL, that includes the time until a frozen host is replaced.
POSTGRES_CONNECT_TIMEOUT_S: Final = 30.0
_FLUSH_TIMEOUT_S: Final = 1.0
_STANDBY_POLL_S: Final = 0.02


def main(config: WorkerConfig, channels: WorkerChannels) -> None:
    """Run a worker process until it is stopped."""
    leave_interrupts_to_parent(WorkerStatus(as_doubles(channels.cells)).must_stop)
    faulthandler.enable(descriptor_of(channels.crash_log), all_threads=False)  # as in CrashLog
    CURRENT_WORKER.has_channels.set()
    loggers = keep_loggers_enabled() if config.keeps_loggers_enabled else nullcontext()
    with loggers, flush_printed_lines():
        Worker(config, channels).run()


class Worker:
    """The lifecycle of a worker process: start, serve and stop."""

    def __init__(self, config: WorkerConfig, channels: WorkerChannels) -> None:
        self._config = config
        self._pipe = channels.pipe
        self._status = WorkerStatus(as_doubles(channels.cells))
        self._sender = NotificationSender(channels.pipe)
        self._halt_flag = channels.halt_flag
        self._halted = as_doubles(channels.halt_flag.cell)
        #: Stops the executor. There is nothing to stop until the worker has started.
        self._close: Callable[[], object] = lambda: None

    def run(self) -> None:
        """Start, and handle messages until the worker is stopped or the application dies."""
        supervised_thread(self._monitor_parent, "embedq-parent-monitor").start()
        try:
            self._start()
        except django_urls.UrlconfFailed as error:
            self._sender.send_now(Notification("urlconf", escape_controls(str(error))))
        except BaseException as error:  # noqa: BLE001 - reported to the application
            text, code = _describe_startup_error(error)
            has_traceback = code != EXIT_UNGUARDED and not isinstance(error, EmbedqError)
            summary = "".join(traceback.format_exception_only(error)) if has_traceback else text
            fields = {"final": code == EXIT_UNGUARDED, "summary": summary}
            self._sender.send_now(Notification("refused", text, fields))
            sys.exit(code)
        else:
            self._serve()
        finally:
            self._report_stopping()
            self._sender.close(_FLUSH_TIMEOUT_S)

    def _start(self) -> None:
        config = self._config
        if config.complete_url is not None:
            hide_password(config.complete_url)
        if config.pauses_in_debugger:
            pause_timeouts_in_debugger()
        spec, consumers = load_consumer(config)
        load_runtime_modules(can_host=False)  # A handler's timeout must not include this time.
        self._hooks = consumers.hooks
        load_hooks(self._hooks, config.hooks, config.main)
        if config.test_databases:  # A Django test has started this process.
            django_email.use_in_memory_backend()
        if config.urlconf is not None:
            django_urls.import_urlconf(config.urlconf, consumers)
        consumers.set_path(config.path, config.key_file)  # A factory may have changed it.
        if config.console is not None:
            ConsoleHandler.install(config.console, consumers.redact_line)
        elif config.keeps_loggers_enabled:
            name_jobs_in_last_resort()
        backend = self._backend = WorkerBackend(config, consumers, self._sender)
        backend.open(POSTGRES_CONNECT_TIMEOUT_S if config.complete_url else CONNECT_TIMEOUT_S)
        CURRENT_WORKER.backend = backend
        CURRENT_WORKER.queue = spec.queue
        HANDLER_OF.set((spec.queue, spec.group))
        self._loop = WorkerLoop(is_current=spec.signature.is_async)  # not for `def` jobs
        self._hooks.run_start(self._loop.run_hook)
        # From here on, a request to stop must not skip the stop hooks.
        signals: list[int] = []
        install_handler(signal.SIGTERM, lambda number, _: signals.append(number))
        self._executor = self._make_executor(spec, backend)
        self._close = self._executor.close
        if self._halt_flag.handlers_may_set:
            consumers.stop_application = self._stop_application
        install_handler(signal.SIGTERM, self._on_sigterm)
        install_handler(CANCEL, self._on_cancel)
        if signals:
            self._close()

    def _make_executor(self, spec: ConsumerSpec, backend: RemoteEngine) -> SerialExecutor:
        group = open_group(backend, spec, self._config.group)
        backend.set_local_attempts(group, *spec.attempt_limits())
        if (described := self._config.queue_retry) is not None:
            use_queue_retry(spec, described)
        if spec.router is not None:
            spec.router.importable = self._config.job_modules or {}
        forwarding = LogForwarding(self._sender.send_log, self._config.logs_info)
        runner = Runner(backend, group, spec, hooks=self._hooks, log_forwarding=forwarding)

        def fetch(settlements: Settlements, limit: int) -> Fetch:
            return backend.fetch(cast("RemoteGroup", runner.group), settlements, limit)

        pool_options = self._config.pool_options
        has_limits = pool_options.max_messages or pool_options.max_rss
        return SerialExecutor(
            runner,
            self._status,
            self._halted,
            self._loop,
            # Pipelining holds two claims, which would exceed an explicit `prefetch`.
            fetch=fetch if spec.pool_options.prefetch is None else None,
            limits=WorkerLimits(self._config, self._sender) if has_limits else None,
            on_close=self._report_stopping,
            on_replace=self._request_replacement,
            wake_pool=partial(self._sender.send_now, Notification("status")),
        )

    def _serve(self) -> None:
        runner, metrics = self._executor.runner, MetricsReporter(self._backend)
        metrics.add(runner.metrics)
        self._sender.send_now(Notification("ready"))
        try:
            context_without(self._hooks.variables).run(self._executor.serve)
        finally:
            with suppress(OSError):  # The application has exited.
                runner.attempt_log.flush()
                self._sender.send_now(Notification("released", str(sum(runner.commits))))
                if runner.is_group_deleted:
                    self._sender.send_now(Notification("deleted"))
            metrics.stop()
            self._hooks.run_stop(self._loop.run_hook)
            self._sender.send_now(Notification("stopped"))
            self._loop.close()
            self._backend.close()

    def _request_replacement(self, reason: str, subprocesses: dict[int, float]) -> None:
        self._sender.send_now(Notification("replace", reason, {"subprocesses": subprocesses}))

    def _report_stopping(self) -> None:
        self._status.stopping = True
        self._sender.send(Notification("status"))

    def _stop_application(self) -> None:
        if self._status.busy:  # A stop hook that closes the broker must not stop other workers.
            self._halted[0] = 1
            self._sender.send(Notification("status"))

    def _on_sigterm(self, _signal: int, _frame: FrameType | None) -> None:
        if self._executor.timed_out or self._status.is_cancelled:  # It has ignored CANCEL.
            self._executor.interrupt()
        self._executor.close()

    def _on_cancel(self, _signal: int, _frame: FrameType | None) -> None:
        if self._status.action is SignalAction.INTERRUPT:
            self._executor.interrupt()
        elif self._status.is_cancelled:
            self._executor.stop_cancelled()
        else:
            self._executor.expire()

    def _monitor_parent(self) -> None:
        """Wait until the application dies, which closes the pipe, and then exit."""
        with suppress(EOFError, OSError):
            while True:
                self._pipe.recv_bytes()
        self._close()
        # If the handler is still running after this, the host recovers its message.
        time.sleep(ORPHAN_GRACE_S)
        send_signal(descendants([os.getpid()]), KILL)
        os._exit(EXIT_ORPHANED)


def _describe_startup_error(error: BaseException) -> tuple[str, int]:
    """Return the text for the application, and the exit code."""
    if isinstance(error, SystemExit) and error.code == EXIT_UNGUARDED:
        return UNGUARDED_TEXT, EXIT_UNGUARDED
    if isinstance(error, UnguardedMain):
        return str(error), EXIT_UNGUARDED
    if isinstance(error, EmbedqError):
        return str(error), EXIT_STARTUP_FAILED
    return "".join(traceback.format_exception(error)), EXIT_STARTUP_FAILED


class NoHandler(EmbedqError):
    """A worker process cannot find the consumer that it was started for."""

    code = "no_handler"
    hint = "declare consumers at the top level of a module that can be imported"


def load_consumer(config: WorkerConfig) -> LoadedConsumer:
    """Load the application and return the worker's consumer, or raise NoHandler."""
    if (loaded := load_application(config)) is not None:
        return loaded
    reference = config.reference
    raise NoHandler(
        f"{reference}: importing the module registers no consumer {reference.name!r} of queue "
        f"{reference.queue!r}, group {reference.group!r}",
        hint='register it when the module is imported, not below `if __name__ == "__main__"`',
    )


class SerialExecutor:
    """Runs one handler call at a time on the thread that calls `serve`.

    `on_close` is called, possibly in a signal handler, when no further handler will start.
    `on_replace` receives why the process must be replaced, and the subprocesses of its start-up.
    `wake_pool` makes the pool read `status` before its next periodic check.
    """

    def __init__(
        self,
        runner: Runner,
        status: WorkerStatus,
        halted: Sequence[float],
        loop: WorkerLoop,
        *,
        on_replace: Callable[[str, dict[int, float]], object],
        fetch: Callable[[Settlements, int], Fetch] | None = None,
        limits: WorkerLimits | None = None,
        on_close: Callable[[], object] = lambda: None,
        wake_pool: Callable[[], object] = lambda: None,
    ) -> None:
        self.runner = runner
        self.spec = runner.spec
        self.backend = runner.backend
        self.closed = False
        self._status = status
        self._halted = halted
        self._prefetcher = Prefetcher(runner.backend)
        self._buffer = PrefetchBuffer(runner, self._prefetcher)
        self._limits = limits
        self._on_close = on_close
        self._on_replace = on_replace
        self._replacement = ReplacementPolicy()
        self._wake_pool = wake_pool
        self._poll_s = poll_interval(self.spec.options.timeout)
        self._waiter = Waiter()
        self._claimer = Claimer(
            runner,
            self._waiter,
            is_closed=lambda: self.closed,
            close=self.close,
            wait=self._waiter.wait,
            fetch=fetch,
            ahead=True,
        )
        self._subprocesses = SubprocessCleanup()
        self._started_at = 0.0
        self._invocation: Invocation | None = None
        self._rng = random.Random()  # noqa: S311 - retry jitter
        self._loop = loop

    def serve(self) -> None:
        """Handle messages until `close`, or until a limit is reached."""
        with ExitStack() as stack:
            stack.callback(self._close_loop)
            if self.spec.uses_loop:
                self._loop.get()
            stack.callback(self._prefetcher.close)
            try:
                while not (self._status.may_serve or self.closed or self._halted[0]):
                    self._waiter.wait(_STANDBY_POLL_S)
                while not (self.closed or self._halted[0]):
                    self._handle(self._claimer.next_leases(self._buffer))
            finally:
                self._status.call_ended(0, 0)
                self._on_close()
            self._claimer.flush(self._buffer)

    def _handle(self, leases: Sequence[Lease]) -> None:
        buffer = self._buffer
        if self._status.cells[OUTDATED]:  # faster than `is_outdated`
            buffer.add([(lease, RELEASED) for lease in leases])
            self._flush_and_close()
            return
        if self.closed or self._halted[0] or not leases:
            buffer.add([(lease, RELEASED) for lease in leases])
            return
        if self._limits is not None:
            self._limits.call_started(len(leases))
        self._started_at = self.backend.monotonic()
        self._subprocesses.begin_attempt()
        invocation = self.runner.new_invocation(leases)
        call = self._call if self._status.finished else self._first_call
        settlements = call(invocation)
        acked = len(settlements) == 1 and isinstance(settlements[0][1], Ack)  # The usual case.
        released = 0 if acked else count_released(settlements)
        self._status.call_ended(len(leases) - released, released)
        seconds = self.backend.monotonic() - self._started_at
        log = self.runner.attempt_log
        # After `call_ended`, the call cannot time out while it waits for the host.
        if invocation.route.interruptible and has_ended_before_abort(self.backend, invocation):
            invocation.cancel_reason = "forced"
            self._end_subprocesses(invocation)
        replacement = self._replacement
        if replacement.interrupted or invocation.cancel_reason is not None:
            replacement.record(invocation, settlements)
        if not acked or invocation.cancel_reason is not None or log.wants_all():
            log.record(invocation, settlements, seconds)
        buffer.finish(leases, settlements, seconds)
        self._close_if_due()

    def _close_if_due(self) -> None:
        """Close if the process must be replaced, or has reached one of its limits."""
        if reason := self._replacement.reason:
            self._on_replace(reason, self._subprocesses.preexisting_ages())
            self._flush_and_close()
        elif self._limits is not None and not self._limits.check():
            self._flush_and_close()

    def _flush_and_close(self) -> None:
        self._claimer.flush(self._buffer)  # After `close`, it would give up during an outage.
        self.close()

    def _first_call(self, invocation: Invocation) -> Settlements:
        """Like `_call`, and warn if the handler has replaced that of SIGTERM."""
        before = signal.getsignal(signal.SIGTERM)
        settlements = self._call(invocation)
        if signal.getsignal(signal.SIGTERM) != before:
            logging.getLogger("embedq.workers").warning(
                "%s has replaced the SIGTERM handler of its worker process, so a signal can make "
                "it return a partial result, which counts as a success; leave the signals to "
                "embedq, in Scrapy with start(install_signal_handlers=False)",
                invocation.route.job or self.spec.name,
            )
        return settlements

    def _call(self, invocation: Invocation) -> Settlements:
        route, leases = invocation.route, invocation.leases
        if route.timeout is not None:
            attempt = max(lease.attempt for lease in leases)
            self._status.timeout = route.timeout, route.retry.delay(attempt, self._rng)
            self._status.gives_up = gives_up_on_timeout(route.retry)
        self._status.call_started(len(leases), invocation.deadline, leases[0].seq)
        if route.interruptible:
            self._status.interruptible_seq = leases[0].seq
            self._wake_pool()
        elif route.timeout is not None and route.timeout < self._poll_s:
            self._wake_pool()
        try:
            return self._interruptible(invocation)
        except (HandlerTimeout, WorkerStopped):  # Raised just after the handler returned.
            self._invocation = None
            return self.runner.abandoned(invocation, invocation.cancel_reason or "drain")
        finally:
            if invocation.cancel_reason is not None:
                self._end_subprocesses(invocation)

    def _end_subprocesses(self, invocation: Invocation) -> None:
        self._terminate_subprocesses()
        if invocation.cancel_reason == "forced" and self._subprocesses.has_terminated:
            self._replacement.require_after_abort()  # Later calls may depend on a subprocess.
        self._subprocesses.kill_remaining()

    def _terminate_subprocesses(self) -> None:
        notify = bool if self._invocation is None else self._invocation.note_interruption
        self._subprocesses.terminate(self.backend.monotonic() - self._started_at, notify)

    def _interruptible(self, invocation: Invocation) -> Settlements:
        """Call the handler. Signal handlers can raise anywhere while `_invocation` is set."""
        context = contextvars.copy_context()
        work = self._run_async if invocation.route.is_async else self.runner.run
        self._invocation = invocation
        try:
            return context.run(work, invocation)
        except (HandlerTimeout, WorkerStopped):
            raise
        except BaseException as error:  # noqa: BLE001 - the worker must survive
            return self.runner.internal_error(invocation.leases, error)
        finally:
            self._invocation = None

    def _close_loop(self) -> None:
        if not self.runner.hooks.uses_loop:  # otherwise it is closed after the stop hooks
            self._loop.close()

    def _run_async(self, invocation: Invocation) -> Settlements:
        from asyncio import CancelledError  # noqa: PLC0415 - only async consumers load it

        runner = self.runner
        arguments = runner.decode_arguments(invocation)
        if arguments is None:
            return invocation.undecoded
        try:
            return self._loop.get().run_until_complete(runner.run_async(invocation, arguments))
        except CancelledError:
            return runner.task_cancelled(invocation)

    def expire(self) -> None:
        """Time out the running handler. Called from a signal handler, so it can raise in it."""
        invocation = self._invocation
        if (
            invocation is None
            or invocation.cancel_reason is not None
            or invocation.deadline is None
        ):
            return
        # The signal may be meant for the previous message, or the store may have been away.
        if not invocation.is_overdue(self.backend.monotonic()):
            self._status.deadline = invocation.deadline
            return
        self.runner.report_timeout(invocation)
        invocation.cancel("timeout")
        self._terminate_subprocesses()
        if not invocation.route.is_async:
            invocation.note_interruption(threading.current_thread())
            seconds = invocation.route.timeout or 0.0
            raise HandlerTimeout(f"the handler ran for longer than {seconds:g} seconds")

    def stop_cancelled(self) -> None:
        """Stop the running call after its forced cancellation. Called from a signal handler."""
        invocation = self._invocation
        if invocation is None or invocation.cancel_reason is not None:
            return
        if not invocation.is_interruptible:
            self._status.interruptible_seq = 0  # The pool then sends no further signal.
            return
        invocation.cancel("forced")
        self._terminate_subprocesses()
        if not invocation.route.is_async:
            invocation.note_interruption(threading.current_thread())
            self._replacement.require_after_abort()  # The job's `except Exception` will not run.
            raise WorkerStopped("the job was cancelled")

    def interrupt(self) -> None:
        """Interrupt the running handler and stop. Called from a signal handler."""
        self.close()
        invocation = self._invocation
        if invocation is None:
            return
        if self._status.is_cancelled:  # The call has ignored its abort.
            self._replacement.require_after_abort()
        if invocation.cancel_reason is None:
            invocation.cancel("drain")
        elif invocation.route.is_async:
            invocation.cancel(invocation.cancel_reason)
        self._terminate_subprocesses()
        if not invocation.route.is_async:
            if self.timed_out:
                seconds = invocation.route.timeout or 0.0
                raise RepeatedTimeout(
                    f"the handler ran for longer than {seconds:g} seconds and ignored the timeout"
                )
            invocation.was_stopped = True
            for delivery in invocation.deliveries:
                delivery.cancelled.seen = delivery.cancelled.requested
            raise WorkerStopped("the worker process is being stopped")

    @property
    def timed_out(self) -> bool:
        """Whether the running handler has already been timed out."""
        invocation = self._invocation
        return invocation is not None and invocation.cancel_reason == "timeout"

    def close(self) -> None:
        """Stop claiming; `serve` returns after the current handler. Thread-safe."""
        self.closed = True
        self._on_close()
        self.backend.set_stopping(stopping=True)
        self.backend.cancel_wait(self._waiter)


class HandlerTimeout(TimeoutError):
    """Raised in a handler that has timed out. Recorded as `Timeout`, as in the other pools."""

    __module__ = "builtins"
    __qualname__ = "Timeout"


class WorkerStopped(BaseException):
    """Raised in a handler when its worker must stop or its job was cancelled. Not a failure."""


class RepeatedTimeout(WorkerStopped):
    """Raised in a handler that suppressed `HandlerTimeout`. Also recorded as `Timeout`."""

    __module__ = "builtins"
    __qualname__ = "Timeout"
