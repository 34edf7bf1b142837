"""The state machine of one worker process, as its pool's supervisor thread runs it.

Deadlines are enforced from here because application code can block its own process completely.
"""

from __future__ import annotations

import logging
import math
import multiprocessing
import os
import signal
from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Final

from embedq.broker.backend import Backend
from embedq.ipc.protocol import (
    KILLED_FOR_CANCELLATION,
    KILLED_FOR_DRAIN,
    KILLED_FOR_TIMEOUT,
    WorkerExit,
)
from embedq.platform.pipes import byte_pipe
from embedq.platform.process_tree import descendants
from embedq.platform.processes import (
    exit_status,
    has_ended,
    is_suspended,
    process_exists,
    resident_bytes,
    watch_process,
)
from embedq.platform.signals import CANCEL, KILL, send_signal
from embedq.storage.disk.crashlog import parse_fatal_error
from embedq.workers.calling.cancellation_watch import INTERVAL_S, CancellationWatch
from embedq.workers.child import worker_process
from embedq.workers.child.worker_config import WorkerChannels, WorkerConfig
from embedq.workers.pools.worker_status import (
    CELLS,
    HaltFlag,
    Notification,
    PipeReader,
    SignalAction,
    WorkerStatus,
)

_log = logging.getLogger("embedq.workers")

#: Seconds between the signals sent to a handler that has timed out.
ESCALATION_S: Final = 0.75
#: Seconds that a pool waits for a worker to exit before it starts a replacement.
EXIT_S: Final = 5.0
#: Exit codes after a stop request. A signal can arrive before its handler is installed.
_GRACEFUL_EXIT_CODES: Final = (0, -signal.SIGTERM, -CANCEL)
#: Seconds to wait for the exit code of a process that has exited.
_REAP_S: Final = 1.0
_CRASH_LOG_BYTES: Final = 64 << 10


class State(Enum):
    """The state of a worker process.

    The application decides how long its start and its handlers take, so the first three states
    have only the handler's timeout. A drain or the death of the application ends every state.
    """

    #: It imports the application and runs the start hooks.
    STARTING = auto()
    #: It claims and handles messages.
    SERVING = auto()
    #: It was told to exit, or has decided to, and its last handler is still running.
    STOPPING = auto()
    #: It runs the stop hooks and shuts down the interpreter, for up to `EXIT_S`.
    EXITING = auto()
    #: It is still exiting, until the grace period ends. See `WorkerHandle.holds_slot`.
    LINGERING = auto()
    #: It was sent SIGKILL. If it still exists after `EXIT_S`, it is lingering again.
    KILLED = auto()


class WorkerHandle:
    """One worker process, from `start` to `reap`. Used only by the supervisor thread.

    `report_kill` receives the exit report as soon as the worker is killed, so that the host
    redelivers its messages even if the process is slow to exit.
    """

    def __init__(
        self,
        config: WorkerConfig,
        monotonic: Callable[[], float],
        report_kill: Callable[[WorkerExit], object],
    ) -> None:
        self.state = State.STARTING
        #: The monotonic times of the start and of the last change of state.
        self.started_at = self.changed_at = monotonic()
        self.status = WorkerStatus([0.0] * CELLS)
        self.pid = 0
        self.session = config.session
        self.was_ready = False
        self.startup_error = ""
        self.needs_successor = self.is_too_old = False
        #: Whether it exits because of an interruption, as `ReplacementPolicy` has decided.
        self.is_replaced = False
        self.has_run_stop_hooks = False
        self.startup_subprocesses: dict[int, float] = {}
        self._config = config
        self._monotonic = monotonic
        self._report_kill = report_kill
        self._process: Any = None
        self._pipe = self._crash_pipe = PipeReader(None)
        self._pidfd: int | None = None
        self._rss = 0
        #: The deadline of the handler that has timed out, and the signals sent for it.
        self._expired, self._signals_sent = 0.0, 0
        self._ignored_timeout = False
        self._killed_for = ""
        self._watch: CancellationWatch | None = None
        self._cancelled_at = 0.0

    def start(self, halt_flag: HaltFlag) -> None:
        """Spawn the process."""
        context = multiprocessing.get_context("spawn")
        self.status = WorkerStatus(context.RawArray("d", CELLS))
        own_pipe, pipe = context.Pipe()
        own_crash_pipe, crash_pipe = byte_pipe()
        self._pipe, self._crash_pipe = PipeReader(own_pipe), PipeReader(own_crash_pipe)
        channels = WorkerChannels(pipe, crash_pipe, self.status.cells, halt_flag)
        process = context.Process(
            target=worker_process.main, args=(self._config, channels), name=self._config.name
        )
        # Handlers may start processes, which multiprocessing forbids in a daemon.
        process.daemon = False
        with pipe, crash_pipe:
            process.start()
        self._process, self.pid = process, process.pid or 0
        self._pidfd = watch_process(self.pid)

    # Transitions

    def on_ready(self) -> None:
        """Record that the worker has started and installed its signal handlers."""
        self.was_ready = True
        if self.state is State.STARTING:
            self._enter(State.SERVING)
        elif not self.in_service:  # The first signal was lost if the application ignores SIGTERM.
            self._send(signal.SIGTERM)

    def on_replace(self, startup_subprocesses: dict[int, float]) -> None:
        """Record that the worker exits because of an interruption."""
        self.is_replaced = True
        self.startup_subprocesses = startup_subprocesses

    def stop(self) -> None:
        """Ask the worker to exit after its current message."""
        if self.in_service:
            self._send(signal.SIGTERM)
            self._enter_shutdown()

    def interrupt(self) -> None:
        """Ask the worker to interrupt its handler and exit."""
        self.stop()
        self.status.action = SignalAction.INTERRUPT
        self._send(CANCEL)

    def kill(self, reason: str = KILLED_FOR_DRAIN) -> None:
        """Kill the worker and its subprocesses. The default reason releases its messages."""
        if self.state is not State.KILLED:
            self._killed_for = self._killed_for or reason
            self._send_kill()
            self._enter(State.KILLED)

    def check_cancellation(self, backend: Backend) -> None:
        """Detect the forced cancellation of an interruptible call, which `check` then stops."""
        seq = self.status.seq
        if not seq or seq != self.status.interruptible_seq or self.status.is_cancelled:
            self._watch = None
        elif self._watch is None or self._watch.seq != seq:
            self._watch = CancellationWatch(backend, seq, delay_s=INTERVAL_S)
        elif self._watch.is_cancelled():
            self.status.cancelled_seq, self._cancelled_at = seq, self._monotonic()

    def check(self, grace_s: float) -> None:
        """Follow the worker's own status, and act on the deadlines that have passed."""
        self._rss = resident_bytes(self.pid) or self._rss
        # A handler can start just after the request to stop, so EXITING can return to STOPPING.
        if self.state is not State.KILLED and (self.status.stopping or not self.in_service):
            self._enter_shutdown()
        now, timeout_at = self._monotonic(), self._handler_deadline()
        if now >= self._next_signal_at(timeout_at):
            self._escalate(timeout_at)
        elif now < self._state_deadline(grace_s):
            return
        elif self.state is State.LINGERING or (self.state is State.EXITING and self._has_failed):
            self.kill()
            _log.warning(
                "killed %s (process %d) because it did not exit in time; check for a blocked "
                "on_worker_stop hook, non-daemon thread, child process or atexit function",
                self._config.name,
                self.pid,
            )
        else:
            self._enter(State.LINGERING)

    def _enter_shutdown(self) -> None:
        if self.runs_handler:
            self._enter(State.STOPPING)
        elif self.state is not State.LINGERING:
            self._enter(State.EXITING)

    def _enter(self, state: State) -> None:
        if state is not self.state:
            self.state, self.changed_at = state, self._monotonic()

    def _escalate(self, timeout_at: float) -> None:
        """Send the next of three signals to a handler that has timed out or was cancelled."""
        if timeout_at != self._expired:
            self._expired, self._signals_sent = timeout_at, 0
        self._signals_sent += 1
        if self._signals_sent == 1:
            self._send(CANCEL)
        elif self._signals_sent == 2:  # noqa: PLR2004
            self._ignored_timeout = True
            self._send(signal.SIGTERM)
            self._enter_shutdown()
        elif timeout_at == self._cancelled_at:
            self.kill(KILLED_FOR_CANCELLATION)
            _log.warning(
                "killed %s (process %d) because its job was cancelled and did not stop",
                self._config.name,
                self.pid,
            )
        else:
            self.kill(KILLED_FOR_TIMEOUT)

    def _send(self, number: int) -> None:
        if self._process.exitcode is None:
            send_signal([self.pid], number)

    def _send_kill(self) -> None:
        # A killed worker cannot clean up, and its subprocesses are untraceable afterwards.
        subprocesses = descendants([self.pid]) if self._process.exitcode is None else ()
        if self._process.exitcode is None:  # It may have crashed during the search.
            send_signal([self.pid, *subprocesses], KILL)
            self._report_kill(self._exit_report(-KILL))  # The host then redelivers its messages.

    # Deadlines

    def deadline(self, grace_s: float) -> float:
        """Return the monotonic time at which `check` will act, which can be infinite."""
        due = min(self._next_signal_at(self._handler_deadline()), self._state_deadline(grace_s))
        if self._watch is not None:
            return min(due, self._monotonic() + INTERVAL_S)
        return due

    def _handler_deadline(self) -> float:
        if self.status.is_cancelled:
            return self._cancelled_at
        return self.status.deadline

    def _next_signal_at(self, timeout_at: float) -> float:
        if not timeout_at or self._killed_for:
            return math.inf
        return timeout_at + (
            self._signals_sent * ESCALATION_S if timeout_at == self._expired else 0
        )

    def _state_deadline(self, grace_s: float) -> float:
        limits = {State.EXITING: EXIT_S, State.LINGERING: grace_s - EXIT_S, State.KILLED: EXIT_S}
        return self.changed_at + limits.get(self.state, math.inf)

    @property
    def _has_failed(self) -> bool:
        """Whether the worker must not linger, because each replacement could do the same."""
        return self._ignored_timeout or bool(self.startup_error)

    # The process

    @property
    def runs_handler(self) -> bool:
        """Whether a handler has started and can make progress. Any thread may read this."""
        return bool(self.status.busy) and not is_suspended(self.pid)

    @property
    def in_service(self) -> bool:
        """Whether the worker has neither been told to exit nor decided to."""
        return self.state in {State.STARTING, State.SERVING}

    @property
    def holds_slot(self) -> bool:
        """Whether the pool waits for this worker before it starts another one."""
        if self.state is not State.LINGERING:
            return True
        return self.is_replaced and not (self.has_run_stop_hooks or self._killed_for)

    @property
    def has_ended(self) -> bool:
        """Whether the process has exited and can be reaped."""
        if self._process.exitcode is not None:
            return True
        # There is no exit code if the application ignores SIGCHLD or reaps all children itself.
        return not process_exists(self.pid) if self._pidfd is None else has_ended(self._pidfd)

    @property
    def waitables(self) -> list[Any]:
        """The objects that become readable when the worker needs attention."""
        # A pidfd is preferred because the worker's forked children keep the sentinel open.
        ended = self._process.sentinel if self._pidfd is None else self._pidfd
        pipes = (self._pipe.connection, self._crash_pipe.connection)
        return [ended, *(pipe for pipe in pipes if pipe is not None)]

    def notifications(self) -> list[Notification]:
        """Read both pipes without blocking, so that the worker never blocks on them."""
        del self._crash_pipe.read()[_CRASH_LOG_BYTES:]
        return self._pipe.notifications()

    def reap(self) -> WorkerExit:
        """Collect the exit status and close all descriptors."""
        self._process.join(_REAP_S)
        code = self._process.exitcode and exit_status(self._process.exitcode)
        fatal, frames = parse_fatal_error(self._crash_pipe.read().decode("utf-8", "replace"))
        if code is None:
            self._disown()
        else:
            self._process.close()
        self._pipe.close()
        self._crash_pipe.close()
        if self._pidfd is not None:
            os.close(self._pidfd)
        return self._exit_report(code, fatal, frames)

    def _exit_report(self, code: int | None, fatal: str = "", frames: str = "") -> WorkerExit:
        # With a reason, the host does not count a crash.
        killed_for = self._killed_for if code == -KILL else ""
        timeout_s, delay_s = self.status.timeout
        timed_out = killed_for == KILLED_FOR_TIMEOUT
        is_stopping = self.status.stopping or not self.in_service
        was_stopped = is_stopping and code in _GRACEFUL_EXIT_CODES
        was_replaced = self.is_replaced and bool(killed_for)
        return WorkerExit(
            self._config.session,
            code,
            self._rss,
            fatal,
            frames,
            killed_for,
            timeout_s=timeout_s if timed_out else 0.0,
            delays_s=(delay_s,) if timed_out else (),
            was_requested=was_stopped or was_replaced or killed_for == KILLED_FOR_CANCELLATION,
            gives_up=timed_out and self.status.gives_up,
        )

    def forked_in_child(self) -> None:
        """Let the worker notice its parent's exit, and do not join it when this child exits."""
        self._disown()
        self._pipe.close()

    def _disown(self) -> None:
        """Make `multiprocessing` forget the process, whose exit code it will never get."""
        getattr(multiprocessing.process, "_children", set()).discard(self._process)
