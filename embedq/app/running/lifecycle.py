"""The one owner of a broker's start and stop."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

from embedq.app.redefinition import Redefinable, warn_about_old_handlers
from embedq.app.running.backlog import log_backlog
from embedq.app.running.join import stop_after
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, UsageError, WrongVersion, join_hint
from embedq.ipc.routes import IN_PROCESS
from embedq.node.backend import BackendHolder
from embedq.node.failed_exit import current_failure
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.policy import Duration
from embedq.storage import reentry
from embedq.storage.disk.descriptors import restore_limit
from embedq.support.database_url import is_postgres_url
from embedq.support.fork import detect_fork
from embedq.support.imports import imported_module
from embedq.support.locks import LazyRLock
from embedq.support.preloading import load_runtime_modules
from embedq.workers.consumer.registry import Consumers
from embedq.workers.hooks.hooks import PreserveError

if TYPE_CHECKING:
    import asyncio

    from embedq.app.listeners import ListenerService
    from embedq.app.running.standby import Standby
    from embedq.broker.backend import Backend
    from embedq.node.roles import Node
    from embedq.workers.manager import ConsumerManager
    from embedq.workers.shutdown import Report, Signals

#: How long a stop waits for a start, which blocks while the host does not respond.
_START_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.005


class State(Enum):
    """The states of a broker, in the order in which it passes through them."""

    STOPPED = auto()
    STARTING = auto()
    #: The start hooks are running. They may block, so a stop does not wait for them.
    CALLING_HOOKS = auto()
    RUNNING = auto()
    DRAINING = auto()


class _NotStartedError(Exception):
    """Ends a start that has left the broker on standby, or whose standby a stop has ended."""


class Lifecycle:
    """Starts and stops the consumers, services and listeners of one broker. Thread-safe.

    The state changes only under the transition lock, which a thread holds until its start or stop
    is complete. Other threads wait for it. The thread that holds it can get here again from a
    signal handler or a hook, and receives UsageError instead of waiting for itself.

    A start that meets a host of another release leaves the state STOPPED, and begins a `Standby`,
    which repeats the start later. The broker counts as started meanwhile.
    """

    def __init__(
        self,
        holder: BackendHolder,
        consumers: Consumers,
        *,
        owner: Redefinable,
        before_consumers: Callable[[Backend], object],
    ) -> None:
        self._holder = holder
        self._consumers = consumers
        #: The broker. This reference keeps it alive during a run or a standby.
        self._owner = owner
        #: Called before a run starts its consumers. It can refuse the start by raising an error.
        self._before_consumers = before_consumers
        self._transition = LazyRLock()
        self._state = State.STOPPED
        #: Set while `run` is active.
        self._signals: Signals | None = None
        #: The exception that the application was already handling when it started the broker.
        self._earlier_error: BaseException | None = None
        #: The exception that has caused the stop in progress.
        self._failure: Exception | None = None
        #: Set by a start that is refused. The repeated start or a stop resets it.
        self._standby: Standby | None = None
        #: The run that the exit has ended, until the database is closed or another run starts.
        self._stopped_at_exit: ConsumerManager | None = None
        #: Set by `starting_until_exit`, and never reset.
        self.is_in_server = False
        #: The non-daemon threads of start hooks and services. See `starting_until_exit`.
        self.own_threads: frozenset[threading.Thread] = frozenset()
        self._exit_grace: float | None = None
        self.listeners: ListenerService | None = None
        #: The event loop of `async with broker:` or the ASGI lifespan, while it is active.
        self.loop: asyncio.AbstractEventLoop | None = None

    def forked_in_child(self) -> None:
        """Mark the broker as stopped, even if the forking thread was starting or stopping it."""
        self._transition, self._state = LazyRLock(), State.STOPPED
        self._signals = self.loop = self._consumers.stop_application = self._standby = None
        self._stopped_at_exit = None
        _running.pop(self, None)

    @property
    def manager(self) -> ConsumerManager | None:
        """The consumers of the current run, or None if the broker is stopped."""
        detect_fork()
        return self._holder.runner

    @property
    def is_started(self) -> bool:
        """Whether the broker has a run, or is on standby."""
        return self.manager is not None or self._standby is not None

    @property
    def is_started_here(self) -> bool:
        """Whether this process has started the broker, instead of inheriting it by a fork."""
        return self.is_started and not self._holder.is_forked

    @property
    def path(self) -> str:
        """The database of the current run, as its backend names it."""
        node = self._holder.current
        return self._holder.path if node is None else node.backend.path

    def _lock(self) -> threading.RLock:
        """Return the transition lock. Raises UsageError if waiting for it would deadlock."""
        lock = self._transition.get()
        if reentry.is_owned(lock):
            raise UsageError(
                f"{self._holder.label} is already starting or stopping on this thread, so the "
                "call would deadlock",
                hint="in a signal handler, only set a flag or event, or let broker.run() handle "
                "signals; in a stop hook, remove the call",
            )
        if self._state in (State.STARTING, State.DRAINING):  # that thread needs the holder's lock
            reentry.check_guard(self._holder.lock)
        if self.listeners is not None:
            reentry.check_guard(self.listeners.lock.get())
        return lock

    # Starting

    def start(self, resumed: Standby | None = None) -> None:
        """Start a run, or a standby that starts it later."""
        with suppress(_NotStartedError):
            self._start(None, self._resume, resumed)

    def _start(
        self,
        signals: Signals | None,
        resume: Callable[[Standby], object] | None,
        resumed: Standby | None,
    ) -> ConsumerManager:
        with PreserveError(self._starting(None, signals, resume, resumed)) as manager:
            manager.run_start_hooks()
        return manager

    async def astart(self, resumed: Standby | None = None) -> None:
        """Like `start`, for a run whose async handlers and hooks use the current event loop."""
        import asyncio  # noqa: PLC0415

        manager, loop = None, asyncio.get_running_loop()

        def resume(standby: Standby) -> None:
            with self._stopping_on_failure():
                asyncio.run_coroutine_threadsafe(self.astart(standby), loop).result()

        try:
            starting = self._starting(loop, None, resume, resumed)
            with suppress(_NotStartedError), PreserveError(starting) as manager:
                await manager.arun_start_hooks()
        finally:
            if manager is not None and self.manager is not manager and manager.hooks.uses_loop:
                await asyncio.to_thread(manager.run_stop_hooks)

    def _resume(self, standby: Standby) -> None:
        with self._stopping_on_failure():
            self.start(standby)

    @contextmanager
    def _stopping_on_failure(self) -> Iterator[None]:
        """Stop the broker if the start after a standby fails, because that start has no caller."""
        try:
            yield
        except (Exception, SystemExit) as error:
            text = f"{self._holder.label} could not start after its wait for another release"
            hint = "correct the error, and restart this process"
            logging.getLogger("embedq").exception("%s; %s", text, hint)
            self._holder.start_failure = f"{text}: {type(error).__name__}; {hint}"
            self._owner.stop()

    @contextmanager
    def _starting(
        self,
        loop: asyncio.AbstractEventLoop | None,
        signals: Signals | None,
        resume: Callable[[Standby], object] | None,
        resumed: Standby | None,
    ) -> Iterator[ConsumerManager]:
        """Start a run. The block calls the start hooks, and the consumers start after it.

        With `resume`, a host of another release causes a standby that calls it, instead of
        WrongVersion. `resumed` is the standby that repeats its start.
        """
        from embedq.app.running.process_reporter import ProcessReporter  # noqa: PLC0415

        self._check_stopped(resumed)  # A drain may be waiting for the caller.
        self._check_threads_can_start()
        reserve_standard_descriptors()
        load_runtime_modules()
        manager, is_mine, started = None, False, False
        try:
            with self._lock():
                self._check_stopped(resumed)
                is_mine, self._earlier_error, self._failure = True, sys.exception(), None
                self._state, self._signals = State.STARTING, signals
                self._holder.start_failure = None
                try:
                    node = self._open()
                except WrongVersion as refusal:
                    if resume is None:
                        raise
                    self._stand_by(refusal, resume)
                    self._state, self.loop, started = State.STOPPED, loop, True
                    raise _NotStartedError from None
                node.serve_now()
                # A consumer or service that is added now is either copied or sees the manager.
                with self._holder.lock:
                    manager = self._holder.runtime.consumer_manager(node, self._consumers, loop)
                    manager.grace_s = self._holder.settings.grace
                    manager.keep_call = node.keep_call
                    self._holder.runner, self.loop = manager, loop
                self._end_standby()
                node.set_consumers(self._consumers, manager.has_consumers)
                _running[self] = self._owner
                if signals is not None:  # before the first handler, which may call `stop`
                    self._configure_for_run(manager)
                self._state = State.CALLING_HOOKS
            self.warn_about_old_handlers()
            with manager.keep_loop():
                yield manager
                with self._lock():
                    if self.manager is manager:
                        self._state = State.STARTING
                        self._before_consumers(node.backend)
                        manager.start()
                        manager.add_service(ProcessReporter(node, manager, self._listener_stats))
                        self._check_unknown_calls(manager)
                        self._register_for_exit()  # after the exit handler of process pools
                        self._state, started = State.RUNNING, True
                        return
                manager.run_stop_hooks()
        finally:
            if is_mine and not started:
                self._undo_start(manager)

    def _configure_for_run(self, manager: ConsumerManager) -> None:
        manager.request_stop = self.request_stop
        manager.can_share_thread = not self._may_serve()

    def _may_serve(self) -> bool:
        """Return whether this process may run a server's event loop, now or after a failover."""
        settings = self._holder.pinned_settings
        if self.listeners is not None:
            return True
        location = settings.location
        is_client = location.is_remote or settings.sidecar or settings.role == "client"
        return not (location.is_memory or is_client)

    def _check_threads_can_start(self) -> None:
        """Fail before the start hooks if Python would refuse the threads of the consumers."""
        if not threading.main_thread().is_alive() and list(self._consumers):
            with join_hint():
                threading.Thread(name="embedq-probe", daemon=True).start()

    def _open(self) -> Node:
        node = self._holder.open(reopen=True)
        if (refusal := self._holder.wrong_version) is not None:  # it was opened earlier
            raise WrongVersion(refusal.message)
        return node

    def _stand_by(self, refusal: WrongVersion, resume: Callable[[Standby], object]) -> None:
        from embedq.app.running.standby import Standby  # noqa: PLC0415  # lazy import

        self._holder.stand_by(refusal)
        self._standby = Standby(self._holder, resume)
        self._standby.start()
        self._register_for_exit()

    def _register_for_exit(self) -> None:
        from embedq.app.running import process_exit  # noqa: PLC0415  # lazy import

        self._stopped_at_exit = None
        process_exit.register(self)

    def _end_standby(self) -> None:
        standby, self._standby = self._standby, None
        if standby is not None:
            standby.stop()

    def warn_about_old_handlers(self) -> None:
        """Warn if another running broker has an older definition of one of the handlers."""
        warn_about_old_handlers(self._owner, list(_running.values()))

    def _check_unknown_calls(self, manager: ConsumerManager) -> None:
        """Start the check in a worker without jobs. Otherwise the first job has registered it."""
        from embedq.jobs.inspection.unknown import UnknownCallCheck  # noqa: PLC0415

        consumers, only_runs = self._consumers, self._signals and self.listeners is None
        has_check = any(isinstance(each, UnknownCallCheck) for each in consumers.services)
        if not has_check and (len(consumers) or consumers.is_worker or only_runs):
            manager.add_service(UnknownCallCheck((), {}))

    def _check_stopped(self, resumed: Standby | None) -> None:
        if resumed is not None and resumed is not self._standby:
            raise _NotStartedError
        if resumed is None and self.is_started:
            raise UsageError(
                f"{self._holder.label} is already running", hint="start the broker only once"
            )

    def _undo_start(self, manager: ConsumerManager | None) -> None:
        """Stop what a failed start has started. The database stays open."""
        with self._transition.get():
            if self.manager is manager:
                self._end(close_database=False)

    def _listener_stats(self) -> list[Any]:
        return [] if self.listeners is None else self.listeners.stats()

    def run(
        self, grace: Duration | None, finish_burst: Callable[[], object], *, burst: bool
    ) -> Report:
        """Start, wait for a signal or `request_stop`, and stop. See `Broker.run`."""
        from embedq.app.running.burst import stop_on_start_failure  # noqa: PLC0415
        from embedq.workers.shutdown import Report, Signals, drain_on_signal  # noqa: PLC0415

        seconds = self._grace_period(grace)
        burst = self._holder.runtime.prepare_run(finish_burst, burst=burst)
        interrupts = self._consumers.hooks.interrupts
        with Signals(self._halt) as signals, PreserveError(interrupts.watch()):
            try:
                manager = self._start_in_run(signals, burst=burst)
                if manager is None:
                    return Report(0, 0, 0, 0.0)
                node = self._holder.node
                with (
                    node.stop_on_failure(signals.stop),
                    stop_after(finish_burst, signals.stop) if burst else nullcontext(),
                    stop_on_start_failure(manager, node.backend, signals.stop)
                    if burst
                    else nullcontext(),
                ):
                    report = drain_on_signal(manager, signals, seconds, self.listeners)
                if manager.failure is not None:
                    raise manager.failure
                return report
            finally:
                if self._signals is signals:
                    self._finish(self.manager)

    def _start_in_run(self, signals: Signals, *, burst: bool) -> ConsumerManager | None:
        """Start on this thread. Return None if a signal or `stop` has ended a standby."""
        resume = None if burst else lambda _: signals.stop()  # a burst must end by itself
        interrupts = self._consumers.hooks.interrupts
        standby = None
        while True:
            with (
                suppress(_NotStartedError),
                PreserveError(interrupts.allow()),
            ):
                return self._start(signals, resume, standby)
            standby = self._standby
            if standby is None or signals.wait() is not None or not standby.is_due:
                break
        if signals.failure is not None:
            raise signals.failure
        return None

    # Stopping

    def request_stop(self) -> bool:
        """Ask `run` to shut down. Return False if it is not active in this process."""
        if self._consumers.stop_application is not None:
            self._consumers.stop_application()
        signals = self._signals
        if signals is not None:
            self._halt()
            signals.stop()
        return signals is not None

    def _halt(self) -> None:
        if (manager := self.manager) is not None:
            manager.halt()

    def _grace_period(self, grace: Duration | None) -> float:
        """Return the handlers' grace period. Listeners get it only if it is set explicitly."""
        settings = self._holder.settings
        seconds = settings.grace_or(grace)
        if self.listeners is not None:
            explicit = grace is not None or settings.sources["grace"] != "default"
            self.listeners.set_grace(seconds if explicit else None)
        return seconds

    def _note_failure(self) -> None:
        """Record the exception of the calling thread, because another thread may close."""
        self._failure = self._failure or current_failure(self._earlier_error)

    def stop(self, grace: Duration | None) -> Report | None:
        """Drain the consumers and close the database. See `Broker.stop`."""
        node = self._holder.current  # another thread may be stopping too
        if self.request_stop():
            return None
        if node is not None:
            node.check_caller()
        seconds, lock = self._grace_period(grace), self._lock()
        if (stopping := self.manager) is not None:
            stopping.check_caller(blocks=True)
            stopping.halt()
        if self._state is State.DRAINING and threading.current_thread().name.startswith("embedq"):
            return None  # The thread that is stopping waits for this one.
        self._note_failure()
        self._wait_for_start()
        with lock:
            if self.request_stop():
                return None
            manager = self.manager
            try:
                self._state = State.DRAINING
                if manager is None:
                    stopping = stopping or self._stopped_at_exit
                    return None if stopping is None else stopping.report
                return manager.drain(seconds)
            finally:
                self._end()

    def _wait_for_start(self) -> None:
        deadline = SystemClock.monotonic() + _START_TIMEOUT_S
        while self._state is State.STARTING:
            if SystemClock.monotonic() > deadline:
                self._holder.close()  # The blocked call fails, which ends the start.
                return
            time.sleep(_POLL_S)

    async def astop(self, grace: Duration | None) -> Report | None:
        """Async variant of `stop`. It completes even if the caller is cancelled."""
        import asyncio  # noqa: PLC0415

        if self.request_stop():
            return None
        if (manager := self.manager) is not None:
            manager.check_caller(blocks=False)
            self._holder.settings.grace_or(grace)  # an invalid value must not halt the consumers
            manager.halt()
        self._note_failure()
        with self._watch_stop_hooks(is_repeated=False):
            return await asyncio.shield(asyncio.to_thread(self.stop, grace))

    async def ashutdown(self, before: Callable[[ConsumerManager], object] | None = None) -> None:
        """Like `astop`, but cancellation ends the grace period.

        A server that has received a signal passes `before`, which is called before the drain.
        """
        import asyncio  # noqa: PLC0415

        manager = self.manager
        if self._holder.is_forked:
            return
        self._end_standby()
        self._note_failure()
        try:
            if manager is not None:
                if before is not None:
                    before(manager)
                with self._watch_stop_hooks(is_repeated=before is not None):
                    await manager.adrain(self._holder.settings.grace)
        finally:
            await asyncio.to_thread(self._finish, manager)

    def _watch_stop_hooks(self, *, is_repeated: bool) -> AbstractContextManager[None]:
        if not self._consumers.hooks.has("on_worker_stop"):
            return nullcontext()
        return self._consumers.hooks.interrupts.watch(is_repeated=is_repeated)

    def _finish(self, manager: ConsumerManager | None) -> None:
        """End the run of `manager`, unless another thread has ended it and started a new one."""
        with self._transition.get():
            if self.manager in (manager, None):
                self._end()

    @contextmanager
    def starting_until_exit(
        self, grace: float | None = None, *, is_server: bool
    ) -> Iterator[None]:
        """Enclose a start for which the application has no `stop()`. The exit uses `grace`.

        In a server, no thread delays that stop: its main thread ends when it has been told to
        exit, and it is killed soon after. Elsewhere, only the threads that begin in the block are
        exempt, because a stop hook or a service's `stop` may be what ends them.
        """
        earlier = set(threading.enumerate())
        yield
        started = () if is_server else set(threading.enumerate()) - earlier
        self.own_threads = frozenset(each for each in started if not each.daemon)
        self.is_in_server, self._exit_grace = is_server, grace

    def stop_at_exit(self) -> None:
        """Like `stop`, but leave the database open for exit handlers."""
        seconds = self._grace_period(self._exit_grace)
        self._wait_for_start()
        with self._lock():
            self._end_standby()
            if (manager := self.manager) is None:
                return
            self._state = State.DRAINING
            # Tasks and async hooks cannot finish on an application's loop that has stopped.
            can_drain = self.loop is None or self.loop.is_running()
            try:
                if can_drain:
                    manager.drain(seconds, reason="exit")
            finally:
                try:
                    if can_drain:
                        manager.stop()
                    else:
                        manager.stop_own_services()
                    if self.listeners is not None:
                        self.listeners.close()
                finally:
                    self._state = State.STOPPED
                    self._stopped_at_exit = manager
                    self._holder.runner = self.loop = None

    def close_at_exit(self) -> None:
        """Close the database without a drain, and without waiting for another thread's stop."""
        self._end_standby()
        if self._holder.current is not None and not self._holder.is_forked:
            self._note_failure()
            if (manager := self.manager) is not None:
                manager.halt()
                manager.stop_own_services()
            self._close(close_database=True)

    def _end(self, *, close_database: bool = True) -> None:
        """Complete a drain that has failed or not begun, and close."""
        try:
            self._state = State.DRAINING
            self._end_standby()
            if (manager := self.manager) is not None:
                manager.stop()
        finally:
            try:
                self._close(close_database=close_database)
            except BaseException:  # Each step can be repeated.
                self._close(close_database=close_database)
                raise

    def _close(self, *, close_database: bool) -> None:
        manager = self.manager or self._stopped_at_exit
        node = self._holder.current
        failure, self._failure, self._earlier_error = self._failure, None, None
        try:
            if self.listeners is not None:
                self.listeners.close()
            if failure is not None and node is not None and self._holder.runtime.closes_backends:
                with suppress(EmbedqError):  # The application must see its own exception.
                    node.fail_pulled(failure)
            if close_database and manager is not None and node is not None:
                failed = [pool.spec for pool in manager.process_pools if pool.start_errors()]
                log_backlog(
                    node,
                    {(pool.spec.queue, pool.spec.group) for pool in manager.pools},
                    {(spec.queue, spec.group) for spec in failed},
                )
        finally:
            try:
                # A file must be unlocked on return, and closing waits for the event thread.
                has_server = node and (node.route != IN_PROCESS or is_postgres_url(node.path))
                is_listener = threading.current_thread().name == "embedq-events"
                if close_database and manager is not None and has_server and not is_listener:
                    manager.close_connection(self._holder.close)
                elif close_database:
                    self._holder.close()
            finally:
                self._state = State.STOPPED
                self._holder.runner = self.loop = self._signals = self._stopped_at_exit = None
                _running.pop(self, None)
                restore_limit(lambda: _running)
                if module := imported_module("embedq.jobs.workflows.step_reporter"):
                    module.STEP_REPORTER.stop_if_idle()


#: Keeps running brokers reachable, because their threads outlive the application's references.
_running: dict[Lifecycle, Redefinable] = {}
