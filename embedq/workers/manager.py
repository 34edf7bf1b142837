"""Start and drain all consumers of one broker in this process."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from embedq.broker.backend import Backend
from embedq.broker.host import MEMORY
from embedq.broker.limits.options import apply_limits
from embedq.errors import StorageError, UsageError
from embedq.policy import Rng
from embedq.support.locks import new_lock
from embedq.workers.hooks import Hooks
from embedq.workers.metrics_reporter import MetricsReporter
from embedq.workers.prefetch import Prefetcher
from embedq.workers.registry import Consumers, Service
from embedq.workers.runner import Runner
from embedq.workers.shutdown import Drain, Report
from embedq.workers.spec import ConsumerSpec
from embedq.workers.task_pool import LoopThread, TaskPool
from embedq.workers.thread_pool import ThreadPool
from embedq.workers.timeout_monitor import Notifier, TimeoutMonitor
from embedq.workers.worker_context import is_worker

if TYPE_CHECKING:
    from embedq.workers.process_pool import Application, ProcessPool

#: The default grace period in seconds.
GRACE_S = 30.0
_LOOP_STOP_TIMEOUT_S = 2.0


class ConsumerManager:
    """Runs one pool per consumer.

    `async def` handlers run on `loop`, or on a background loop if it is None. Methods other than
    `adrain` are thread-safe. `drain` waits for the loop, so it must not be called on the loop's
    thread.
    """

    def __init__(
        self,
        backend: Backend,
        specs: Iterable[ConsumerSpec] = (),
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        rng: Rng | None = None,
        application: Application | None = None,
    ) -> None:
        self._backend = backend
        self._pending = list(specs)
        self._services = list(specs.services) if isinstance(specs, Consumers) else []
        self._hooks = specs.hooks if isinstance(specs, Consumers) else Hooks()
        self._loop = loop
        self._rng = rng
        self._application = application
        #: Called when a handler in a worker process stops the broker. Set it before `start`.
        self.request_stop: Callable[[], object] | None = None
        self._halted = False
        self._loop_thread: LoopThread | None = None
        self._notifier = Notifier()
        self._metrics = MetricsReporter(backend)
        self._prefetcher = Prefetcher(backend)
        self.monitor = TimeoutMonitor(self._notifier, backend.monotonic)
        self.pools: list[ThreadPool | TaskPool | ProcessPool] = []
        self._lock = new_lock()
        self._started = False
        self._drain: Drain | None = None
        self._ended = threading.Event()
        self._report: Report | None = None
        self._grace_ended = False

    @property
    def running(self) -> int:
        """The number of messages being handled."""
        return sum(pool.running for pool in self.pools)

    @property
    def stuck(self) -> int:
        """The number of abandoned handlers that are still running."""
        return sum(pool.stuck for pool in self.pools)

    def start(self) -> None:
        """Run the start hooks, then start all consumers. Safe to call twice."""
        if is_worker():
            raise UsageError(
                "cannot start consumers inside a worker process",
                hint="start the broker in the application; a handler can put without starting it",
            )
        if not self._started:
            self._hooks.run_start()
        with self._lock:
            self._started = True
            specs, self._pending = self._pending, []
            services = list(self._services)
        for spec in specs:
            self._start(spec)
        for service in services:
            service.start()

    def add_service(self, service: Service) -> None:
        """Start and stop `service` with the consumers. If they are running, start it now."""
        with self._lock:
            if self._drain is not None:
                return
            self._services.append(service)
            started = self._started
        if started:
            service.start()

    def add(self, spec: ConsumerSpec, replaces: Sequence[ConsumerSpec] = ()) -> None:
        """Add a consumer, and start it now if the others are running.

        The consumers in `replaces` stop claiming and finish their current messages.
        """
        previous = {id(each) for each in replaces}
        with self._lock:
            self._pending = [each for each in self._pending if id(each) not in previous]
            replaced = [pool for pool in self.pools if id(pool.spec) in previous]
            if not self._started:
                self._pending.append(spec)
                return
        for pool in replaced:
            pool.close()
        self._start(spec)

    def _start(self, spec: ConsumerSpec) -> None:
        self._backend.record_crashes()
        self._backend.events.consumers_started()
        group = self._backend.group(self._backend.declare(spec.queue, {}), spec.group)
        apply_limits(self._backend.admin, spec.queue, spec.group, spec.limits)
        if spec.retry is not None:
            self._backend.set_max_attempts(group, spec.retry.stored_max_attempts)
        if spec.router is not None:
            self._backend.set_job_attempts(group, spec.router.attempt_limits())
        runner = Runner(self._backend, group, spec, self._rng, self._hooks)
        pool = self._make_pool(spec, runner)
        with self._lock:
            if self._drain is not None:
                return
            self.pools.append(pool)
        self._metrics.add(runner.metrics)
        if isinstance(pool, TaskPool) or (
            isinstance(pool, ThreadPool) and runner.needs_monitoring
        ):
            self.monitor.add(pool, spec.timeout)
        if self._halted:
            pool.halt()
        pool.start()
        kind = "async" if spec.signature.is_async else "thread"
        runner.emit(
            "consumer_registered",
            concurrency=spec.concurrency,
            kind="process" if spec.uses_processes else kind,
        )

    def _make_pool(
        self, spec: ConsumerSpec, runner: Runner
    ) -> ThreadPool | TaskPool | ProcessPool:
        if spec.uses_processes:
            return self._make_process_pool(spec, runner)
        if spec.signature.is_async and spec.batch is None:
            return TaskPool(runner, self._notifier, self._prefetcher, self._event_loop())
        return ThreadPool(runner, self._notifier, self._prefetcher, self._event_loop)

    def _make_process_pool(self, spec: ConsumerSpec, runner: Runner) -> ProcessPool:
        from embedq.workers.process_pool import ProcessPool  # noqa: PLC0415  # loads multiprocessing

        if self._application is None or self._application.path == MEMORY:
            raise UsageError(
                f"{spec!r} uses worker processes, which cannot connect to a broker in memory",
                hint="give the broker a file path, or remove pool=",
            )
        return ProcessPool(runner, self._application, self._notifier, self.request_stop)

    def _event_loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is not None:
            return self._loop
        with self._lock:
            if self._loop_thread is None:
                self._loop_thread = LoopThread()
            return self._loop_thread.loop

    def check_caller(self, *, blocks: bool) -> None:
        """Raise UsageError if a drain would deadlock by waiting for its own caller.

        `blocks` is true if the caller will block its thread while it waits.
        """
        for pool in self.pools:
            if pool.is_current_handler():
                raise UsageError(
                    f"cannot stop the broker from handler {pool.spec.name!r}: it would deadlock",
                    hint=(
                        "stop the broker where it was started, or start it with broker.run(), "
                        "which allows broker.stop() in a handler"
                    ),
                )
            if blocks and pool.uses_current_loop():
                raise UsageError(
                    f"stop() would deadlock: the handlers of {pool.spec.name!r} run on this loop",
                    hint="use `await broker.astop()`",
                )

    def halt(self) -> None:
        """Prevent further handlers from starting, before a drain. Safe in a signal handler.

        A drain reaches the pools only after milliseconds, in which hundreds of prefetched messages
        could start.
        """
        self._halted = True
        for pool in self.pools:
            pool.halt()

    def drain(self, grace_s: float = GRACE_S, *, reason: str = "stop") -> Report:
        """Stop claiming, wait up to `grace_s` for handlers, and release unfinished messages.

        A release does not count as an attempt. Later calls return the report of the first.
        """
        with self._lock:
            if self._drain is None:
                drain = self._drain = Drain(self.pools, self._notifier, self._backend.monotonic)
            else:
                drain = None
        if drain is None:
            self._ended.wait()
            assert self._report is not None  # noqa: S101 - set before `ended`
            return self._report
        self.halt()
        if self._grace_ended:
            drain.end_grace_period()
        for service in self._services:
            service.stop()
        emit = self._backend.events.emit
        emit("drain_started", running=self.running, grace_s=grace_s, reason=reason)
        report = Report(0, 0, self.stuck, 0.0)  # Used if the drain raises.
        try:
            report = drain.run(grace_s)
            for pool in self.pools:
                pool.runner.attempt_log.flush()
            if self._started:
                self._hooks.run_stop()
        finally:
            self._report = report
            self._ended.set()
            self._prefetcher.close()
            self.monitor.stop()
            self._metrics.stop()
            if self._loop_thread is not None:
                self._loop_thread.stop(_LOOP_STOP_TIMEOUT_S)
        emit(
            "drain_finished",
            finished=report.finished,
            released=report.released,
            stuck=report.stuck,
            seconds=round(report.seconds, 3),
        )
        return report

    async def adrain(self, grace_s: float = GRACE_S, *, reason: str = "stop") -> Report:
        """Drain from a coroutine, which may run on the consumers' loop.

        Cancellation ends the grace period, and propagates once the drain has finished.
        """
        self.halt()
        work = asyncio.get_running_loop().run_in_executor(
            None, lambda: self.drain(grace_s, reason=reason)
        )
        cancelled: asyncio.CancelledError | None = None
        while not work.done():
            try:
                await asyncio.wait([work])
            except asyncio.CancelledError as error:
                cancelled = error
                self.end_grace_period()
        if cancelled is not None:
            raise cancelled
        return work.result()

    def end_grace_period(self) -> None:
        """End the grace period of the current or next drain immediately."""
        self._grace_ended = True
        drain = self._drain
        if drain is not None:
            drain.end_grace_period()

    def stop(self) -> Report:
        """Drain without a grace period."""
        self.end_grace_period()
        with suppress(StorageError):
            return self.drain(0.0)
        return Report(0, 0, self.stuck, 0.0)
