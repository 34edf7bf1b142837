"""TODO."""

from __future__ import annotations

import contextvars
import faulthandler
import importlib
import os
import pkgutil
import signal
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, MutableSequence, Sequence
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from types import FrameType
from typing import TYPE_CHECKING, Final, NamedTuple

from embedq.broker.dispositions import RELEASED
from embedq.broker.state import Lease, Waiter
from embedq.errors import EmbedqError
from embedq.ipc.handles import RemoteGroup
from embedq.ipc.remote import RemoteDesk
from embedq.ipc.traffic import Fetch
from embedq.workers.claims import Claimer
from embedq.workers.process_tree import SubprocessCleanup, descendants, resident_bytes, send_signal
from embedq.workers.runner import Invocation, Runner, Settlements, count_released
from embedq.workers.shutdown import install_handler
from embedq.workers.spec import Consumers, ConsumerSpec, HandlerReference
from embedq.workers.supervision import (
    supervised_thread,
)
from embedq.workers.worker_context import CURRENT_WORKER, EXIT_UNGUARDED
from embedq.workers.worker_status import (
    Notification,
    NotificationSender,
    SignalAction,
    WorkerEvents,
    WorkerStatus,
)

if TYPE_CHECKING:
    import asyncio

#: Seconds that an orphan has to finish the message in work.
ORPHAN_GRACE_S: Final = 4.0
#: Exit codes beside 0, here.UNGUARDED and those of signals.
EXIT_STARTUP_FAILED: Final = 70
EXIT_ORPHANED: Final = 71
#: Seconds to find a host at the start.
CONNECT_TIMEOUT_S: Final = 10.0
#: Seconds to tell the last things.
_FLUSH_TIMEOUT_S: Final = 1.0


#: Seconds of work that are fetched ahead.
PREFETCH_S: Final = 0.02
#: Messages that are asked for at once, at most.
PREFETCH_MAX: Final = 512
#: From how many messages in AHEAD_S on half of them are fetched while the others are handled.
_PIPELINE_MIN: Final = 32
#: How much one batch changes what is known of the pace.
_SMOOTHING: Final = 0.3


class WorkerConfig(NamedTuple):
    """What a worker is told at its start. `max_…`: when it asks to be replaced."""

    path: str
    reference: HandlerReference
    name: str
    session: bytes
    parent_session: bytes
    max_messages: int | None = None
    max_rss: int | None = None  # bytes
    setup: tuple[str, ...] = ()


class WorkerChannels(NamedTuple):
    """What connects a worker with the process that watches over it.

    `pipe`: notes to it, and its end. `crash_log`: what faulthandler writes. `cells`: see Board.
    """

    pipe: Connection
    crash_log: Connection
    cells: MutableSequence[float]


class WorkerBackend(RemoteDesk):
    """The connection of a worker, which its handlers use, too."""

    def announce(self) -> None:
        """Tell nobody: the application knows."""


def main(config: WorkerConfig, channels: WorkerChannels) -> None:
    """Run a worker process to its end."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # blocked by seat.py until here
    faulthandler.enable(channels.crash_log.fileno())
    sender = NotificationSender(channels.pipe)
    try:
        worker = Worker(config, channels, sender)
    except BaseException as error:  # noqa: BLE001 - told by the application
        unguarded = isinstance(error, SystemExit) and error.code == EXIT_UNGUARDED
        if not unguarded:
            sender.send(Notification("refused", _format_startup_error(error)))
        sender.close(_FLUSH_TIMEOUT_S)
        sys.exit(EXIT_UNGUARDED if unguarded else EXIT_STARTUP_FAILED)
    worker.run()


class Worker:
    """A worker process that is connected and has its handler."""

    def __init__(
        self, config: WorkerConfig, channels: WorkerChannels, sender: NotificationSender
    ) -> None:
        self._config = config
        self._pipe = channels.pipe
        self._status = WorkerStatus(channels.cells)
        self._sender = sender
        self._recycle_requested = False
        self._timer = threading.Event()
        for name in config.setup:
            pkgutil.resolve_name(name)()
        spec, consumers = load_consumer(config.reference)
        self._hooks = consumers.hooks
        backend = self._backend = self._make_backend(consumers)
        backend.open(CONNECT_TIMEOUT_S)
        CURRENT_WORKER.backend = backend
        self._hooks.run_start()
        self._executor = self._make_executor(spec, backend)
        install_handler(signal.SIGTERM, self._on_sigterm)
        install_handler(signal.SIGUSR2, self._on_sigusr2)

    def _make_backend(self, consumers: Consumers) -> WorkerBackend:
        config = self._config
        backend = WorkerBackend(
            config.path,
            name=config.name,
            session=config.session,
            boss=config.parent_session,
            patience_s=None,
        )
        backend.redact = consumers.redact()
        backend.events = WorkerEvents(self._sender)
        backend.events.hide = backend.redact
        return backend

    def _make_executor(self, spec: ConsumerSpec, backend: RemoteDesk) -> SerialExecutor:
        group = backend.group(backend.declare(spec.queue, {}), spec.group)
        if spec.retry is not None:
            group.max_attempts_override = spec.retry.stored_max_attempts
        runner = Runner(backend, group, spec, hooks=self._hooks)
        runner.failure_log.write = lambda text, fields: self._sender.send(
            Notification("log", text, fields=fields)
        )
        progress = ProgressRecorder(backend, self._status)
        return SerialExecutor(runner, group, backend, progress, after_chunk=self._check_recycling)

    def run(self) -> None:
        """Handle messages until told to end, or until the application is gone."""
        supervised_thread(self._monitor_parent, "embedq-parent-monitor").start()
        self._sender.send(Notification("ready"))
        try:
            self._executor.serve()
        finally:
            self._executor.runner.failure_log.flush()
            self._hooks.run_stop()
            self._backend.close()
            self._sender.close(_FLUSH_TIMEOUT_S)

    def _on_sigterm(self, _signal: int, _frame: FrameType | None) -> None:
        if self._executor.timed_out:  # it has swallowed the exception
            self._executor.interrupt()
        self._executor.close()

    def _on_sigusr2(self, _signal: int, _frame: FrameType | None) -> None:
        if self._status.action is SignalAction.INTERRUPT:
            self._executor.interrupt()
        else:
            self._executor.expire()

    def _monitor_parent(self) -> None:
        """Wait for the end of the application: its pipe breaks when it dies."""
        with suppress(EOFError, OSError):
            while True:
                self._pipe.recv_bytes()
        self._executor.close()
        # A handler that has not ended by then is given back by the host, as that of any worker.
        self._timer.wait(ORPHAN_GRACE_S)
        send_signal(descendants([os.getpid()]), signal.SIGKILL)
        os._exit(EXIT_ORPHANED)

    def _check_recycling(self) -> None:
        """Ask to be replaced, once, when there is a reason to. After each batch of messages."""
        reason = None if self._recycle_requested else self._recycle_reason()
        if reason is not None:
            self._recycle_requested = True
            self._sender.send(Notification("recycle", reason))

    def _recycle_reason(self) -> str | None:
        config, finished = self._config, self._status.finished
        if config.max_messages is not None and finished >= config.max_messages:
            return f"{finished} messages"
        if config.max_rss is not None:
            rss = resident_bytes(os.getpid())
            if rss >= config.max_rss:
                return f"{rss >> 20} MB of memory"
        return None


def _format_startup_error(error: BaseException) -> str:
    if isinstance(error, EmbedqError):
        return str(error)
    return "".join(traceback.format_exception(error))


class NoHandler(EmbedqError):
    """A worker process cannot find the consumer that it was started for."""

    code = "no_handler"
    hint = "declare consumers at the top level of a module that can be imported"


class LoadedConsumer(NamedTuple):
    """A consumer, and all those of its broker."""

    spec: ConsumerSpec
    consumers: Consumers


def load_consumer(reference: HandlerReference) -> LoadedConsumer:
    """Import the module of a consumer and return what was registered there.

    Raises NoHandler; whatever the module raises.
    """
    importlib.import_module(reference.module)
    for consumers in Consumers.instances():
        for spec in consumers:
            if _matches(spec, reference):
                return LoadedConsumer(spec, consumers)
    raise NoHandler(
        f"{reference}: importing the module registers no consumer {reference.name!r} of queue "
        f"{reference.queue!r}, group {reference.group!r}",
        hint='register it when the module is imported, not below `if __name__ == "__main__"`',
    )


def _matches(spec: ConsumerSpec, reference: HandlerReference) -> bool:
    function = spec.function
    module = getattr(function, "__module__", None)
    if module == "__mp_main__":  # what another process sees of a program's own file
        module = "__main__"
    found = (module, getattr(function, "__qualname__", None))
    where = (spec.queue, spec.group, spec.name, spec.ordinal)
    return found == reference[:2] and where == reference[2:]


class ProgressRecorder:
    """Where a worker notes what it is at."""

    def __init__(self, backend: RemoteDesk, status: WorkerStatus) -> None:
        self._backend = backend
        self._status = status

    def started(self, leases: Sequence[Lease], deadline: float | None) -> None:
        """A handler is about to get these messages; it must end by then."""
        self._backend.started(*leases)
        self._status.busy = len(leases)
        if deadline is not None:
            self._status.deadline = deadline

    def ended(self, settlements: Settlements) -> None:
        """A handler has ended, and so its messages will."""
        status = self._status
        status.deadline = 0.0
        status.busy = 0
        self._backend.ended(settlements)
        released_count = count_released(settlements)
        status.released += released_count
        status.finished += len(settlements) - released_count


class SerialExecutor:
    """Runs the handler of one consumer on the thread that calls `serve`.

    `after_chunk` is called there after each batch of messages, before they are settled.
    """

    def __init__(
        self,
        runner: Runner,
        group: RemoteGroup,
        backend: RemoteDesk,
        progress: ProgressRecorder,
        *,
        after_chunk: Callable[[], object] = lambda: None,
    ) -> None:
        self.runner = runner
        self.spec = runner.spec
        self.backend = backend
        self.finished = 0
        self.released = 0
        self.closed = False
        self._group = group
        self._progress = progress
        self._after_chunk = after_chunk
        self._waiter = Waiter()
        self._claimer = Claimer(
            runner,
            self._waiter,
            is_closed=lambda: self.closed,
            close=self.close,
            wait=self._waiter.wait,
            ahead=True,
        )
        self._subprocesses = SubprocessCleanup()
        self._started_at = 0.0
        self._invocation: Invocation | None = None
        self._duration_s: float | None = None
        self._fetch: Fetch | None = None
        self._is_async = self.spec.signature.is_async
        self._loop: asyncio.AbstractEventLoop | None = None

    def serve(self) -> None:
        """Handle messages until `close`."""
        with ExitStack() as stack:
            if self._is_async:
                import asyncio  # noqa: PLC0415  # most handlers are none

                self._loop = stack.enter_context(asyncio.Runner()).get_loop()
            settlements: Settlements = []
            while not self.closed:
                leases = self._next(settlements)
                settlements = self._handle(leases)
                self._after_chunk()
            self._shut_down(settlements)

    def _next(self, settlements: Settlements) -> Sequence[Lease]:
        """Settle what has ended, and return the next messages; those after them may be fetched."""
        if self.spec.batch is not None:
            return self._claimer.claim_batch(settlements, self.spec.batch)
        limit, pipelined = self._prefetch_plan()
        fetch, self._fetch = self._fetch, None
        leases = () if fetch is None else self._finish_prefetch(fetch)
        requested = 0 if fetch is None else fetch.most
        if not leases:
            requested = limit
            leases, settlements = self._claimer.settle_and_claim(settlements, limit), []
        if pipelined and not self.closed and (settlements or len(leases) >= requested):
            self._fetch = self._start_prefetch(settlements, limit)
        elif settlements:
            self._claimer.settle(settlements)
        return leases

    def _prefetch_plan(self) -> tuple[int, bool]:
        """Return how many messages to ask for, and whether others are fetched meanwhile.

        As many as are done in AHEAD_S, and one of what is slow.
        """
        duration = self._duration_s
        if duration is None:
            return 1, False
        limit = max(1, int(PREFETCH_S / max(duration, 1e-6)))
        pipelined = limit >= _PIPELINE_MIN
        return min(PREFETCH_MAX, limit // 2 if pipelined else limit), pipelined

    def _handle(self, leases: Sequence[Lease]) -> Settlements:
        if not leases:
            return []
        settlements: Settlements = []
        began = self.backend.monotonic()
        waiting = deque([leases] if self.spec.batch else [(lease,) for lease in leases])
        while waiting and not self.closed:
            ended = self._call(waiting.popleft())
            self._progress.ended(ended)
            self.runner.failure_log.record(ended)
            settlements += ended
        unstarted = [(lease, RELEASED) for call in waiting for lease in call]
        released_count = count_released(settlements) + len(unstarted)
        self.released += released_count
        self.finished += len(settlements) + len(unstarted) - released_count
        if not unstarted:
            self._record_duration((self.backend.monotonic() - began) / len(leases))
        return [*settlements, *unstarted]

    def _record_duration(self, seconds: float) -> None:
        duration = self._duration_s
        if duration is None or seconds > duration:
            self._duration_s = seconds  # slower: nothing may wait behind it
        else:
            self._duration_s = duration + _SMOOTHING * (seconds - duration)

    def _call(self, leases: Sequence[Lease]) -> Settlements:
        timeout = self.spec.timeout
        self._started_at = self.backend.monotonic()
        deadline = None if timeout is None else self._started_at + timeout
        self._progress.started(leases, deadline)
        invocation = Invocation(leases, deadline)
        try:
            return self._interruptible(invocation)
        except (HandlerTimeout, WorkerStopped):  # it struck just behind the handler
            self._invocation = None
            return self.runner.abandoned(invocation, invocation.cancel_reason or "drain")
        finally:
            if invocation.cancel_reason is not None:
                self._terminate_subprocesses()
                self._subprocesses.kill_remaining()

    def _terminate_subprocesses(self) -> None:
        self._subprocesses.terminate(self.backend.monotonic() - self._started_at)

    def _interruptible(self, invocation: Invocation) -> Settlements:
        """Call the handler. From here on exceptions may strike anywhere, until there is no run."""
        context = contextvars.copy_context()
        self._invocation = invocation
        try:
            return context.run(self._run_async if self._is_async else self.runner.run, invocation)
        except (HandlerTimeout, WorkerStopped):
            raise
        except BaseException as error:  # noqa: BLE001 - a defect of ours must not end the worker
            return self.runner.internal_error(invocation.leases, error)
        finally:
            self._invocation = None

    def _run_async(self, invocation: Invocation) -> Settlements:
        from asyncio import CancelledError  # noqa: PLC0415  # loaded by serve

        loop = self._loop
        assert loop is not None  # noqa: S101 - set by serve
        arguments = self.runner.decode_arguments(invocation)
        if arguments is None:
            return invocation.undecoded
        task = loop.create_task(self.runner.await_handler(arguments))
        invocation.on_cancel = lambda: loop.call_soon_threadsafe(task.cancel)
        try:
            value, error = loop.run_until_complete(task)
        except CancelledError as cancelled:
            if invocation.cancel_reason == "timeout":
                return self.runner.abandoned(invocation, "timeout")
            invocation.cancel_reason = "drain"
            return self.runner.raised(invocation, cancelled)
        if error is not None:
            return self.runner.raised(invocation, error)
        return self.runner.returned(invocation, value)

    def expire(self) -> None:
        """End the handler that runs, as its time is over. On its own thread: raises in it."""
        invocation = self._invocation
        if (
            invocation is None
            or invocation.cancel_reason is not None
            or invocation.deadline is None
        ):
            return
        if self.backend.monotonic() < invocation.deadline:
            return  # the one that was meant has ended, and this is the next one
        self.runner.report_timeout(invocation)
        invocation.cancel("timeout")
        self._terminate_subprocesses()
        if not self._is_async:
            seconds = self.spec.timeout or 0.0
            raise HandlerTimeout(f"the handler ran for longer than {seconds:g} seconds")

    def interrupt(self) -> None:
        """End the handler that runs: the worker has to go. On its own thread: raises in it."""
        self.close()
        invocation = self._invocation
        if invocation is None:
            return
        if invocation.cancel_reason is None:
            invocation.cancel("drain")
        elif self._is_async:
            invocation.cancel(invocation.cancel_reason)
        self._terminate_subprocesses()
        if not self._is_async:
            if self.timed_out:
                seconds = self.spec.timeout or 0.0
                raise RepeatedTimeout(
                    f"the handler ran for longer than {seconds:g} seconds, twice"
                )
            raise WorkerStopped("the worker process is being stopped")

    @property
    def timed_out(self) -> bool:
        """Whether the handler that runs was told that its time is over."""
        invocation = self._invocation
        return invocation is not None and invocation.cancel_reason == "timeout"

    def close(self) -> None:
        """Claim nothing more; `serve` returns after the handler that runs. From any thread."""
        self.closed = True
        self.backend.cancel_wait(self._waiter)

    def _start_prefetch(self, settlements: Settlements, limit: int) -> Fetch | None:
        """Settle, and let the messages after the next ones come meanwhile."""
        try:
            return self.backend.fetch(self._group, settlements, limit)
        except Exception as error:  # noqa: BLE001 - as below
            if self.runner.report_error(error):
                self.closed = True
            else:
                self._claimer.settle(settlements)
            return None

    def _finish_prefetch(self, fetch: Fetch) -> Sequence[Lease]:
        """Return what has come; what it was to settle is settled, in this way or another."""
        try:
            return fetch.result()
        except Exception as error:  # noqa: BLE001 - as below
            if self.runner.report_error(error):
                self.closed = True
                return ()
            return self._claimer.settle_and_claim(fetch.pairs, 0)

    def _shut_down(self, settlements: Settlements) -> None:
        """Settle the last messages, and give back what was fetched and not begun."""
        fetch, self._fetch = self._fetch, None
        unstarted = () if fetch is None else self._finish_prefetch(fetch)
        self.released += len(unstarted)
        settlements = [*settlements, *((lease, RELEASED) for lease in unstarted)]
        if settlements:
            self._claimer.settle(settlements)


class HandlerTimeout(TimeoutError):
    """Raised in a handler whose time is over. People see a Timeout, whatever ends the handler."""

    __module__ = "builtins"
    __qualname__ = "Timeout"


class WorkerStopped(BaseException):
    """Raised in a handler whose worker has to go; the message is given back."""


class RepeatedTimeout(WorkerStopped):
    """Raised in a handler that has swallowed its HandlerTimeout. The same for people."""

    __module__ = "builtins"
    __qualname__ = "Timeout"
