"""How a worker reports to its pool: counters in shared memory and notifications over a pipe."""

from __future__ import annotations

import logging
import queue
from collections.abc import Callable, Mapping, MutableSequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast

import msgspec

from embedq.clock import SystemClock
from embedq.ipc.client.engine import RemoteEvents
from embedq.platform.pipes import PipeEnd, read_available, send_frame
from embedq.support.locks import new_lock
from embedq.telemetry.catalogue import CATALOGUE, COUNTED
from embedq.telemetry.events import Listener, Notice, check_listener
from embedq.telemetry.log_entries import LogEntry
from embedq.workers.supervision import supervised_thread

#: The number of values in `WorkerStatus`.
CELLS: Final = 14
_DEADLINE, _BUSY, _SEQ, _FINISHED, _RELEASED = range(5)
_ACTION, _TIMEOUT, _RETRY_DELAY, _STOPPING, _GIVES_UP, _MAY_SERVE, OUTDATED = range(5, 12)
_INTERRUPTIBLE_SEQ, _CANCELLED_SEQ = range(12, CELLS)
#: The longest interval between a pool's checks of its workers.
_POLL_S: Final = 5.0

T = TypeVar("T", bound=float)
_log = logging.getLogger("embedq.workers")

#: The maximum number of unsent notifications. Further events are dropped.
BACKLOG: Final = 1_000
#: The size of the length that `send_frame` writes before a message.
_HEADER_BYTES: Final = 4


class SignalAction(IntEnum):
    """The meaning of the CANCEL signal for a worker."""

    EXPIRE = 0
    INTERRUPT = 1


def poll_interval(timeout: float | None) -> float:
    """Return how often the pool of a consumer with `timeout` reads its workers' status."""
    return min(_POLL_S, timeout or _POLL_S)


def as_doubles(cells: Any) -> MutableSequence[float]:  # noqa: ANN401
    """Return a view of a shared ctypes array, which is faster to index than the array."""
    return cast("MutableSequence[float]", memoryview(cells).cast("B").cast("d"))


class HaltFlag(NamedTuple):
    """A flag that a pool shares with all its workers. Once it is set, no handler starts."""

    #: A shared array with one element.
    cell: Any
    #: Whether `broker.stop()` in a handler sets the flag and stops the application.
    handlers_may_set: bool


class _Cell(Generic[T]):
    """An attribute of `WorkerStatus` that is stored in one of its cells."""

    def __init__(self, index: int, kind: Callable[[float], T]) -> None:
        self._index = index
        self._kind = kind

    def __get__(self, status: WorkerStatus, _owner: type) -> T:
        return self._kind(status.cells[self._index])

    def __set__(self, status: WorkerStatus, value: T) -> None:
        status.cells[self._index] = value


class WorkerStatus:
    """A worker's counters, readable even if it is blocked or dead. Each has a single writer."""

    #: The monotonic deadline of the running handler, or 0.0 if there is none.
    deadline = _Cell(_DEADLINE, float)
    #: The number of messages being handled.
    busy = _Cell(_BUSY, int)
    #: The number of messages whose handler has finished.
    finished = _Cell(_FINISHED, int)
    #: The number of messages released unfinished.
    released = _Cell(_RELEASED, int)
    #: Whether the worker will exit without starting another handler.
    stopping = _Cell(_STOPPING, bool)
    #: Whether a timeout of the running handler dead-letters its messages.
    gives_up = _Cell(_GIVES_UP, bool)
    #: What the CANCEL signal means. Written by the application.
    action = _Cell(_ACTION, lambda value: SignalAction(int(value)))
    #: Whether the worker may claim, because it has no predecessor. Written by the application.
    may_serve = _Cell(_MAY_SERVE, bool)
    #: Whether the worker must start no further call with its policy. Written by the application.
    is_outdated = _Cell(OUTDATED, bool)
    #: The latest call that a forced cancellation may stop.
    interruptible_seq = _Cell(_INTERRUPTIBLE_SEQ, int)
    #: The latest of those calls that was cancelled. Written by the application.
    cancelled_seq = _Cell(_CANCELLED_SEQ, int)

    def __init__(self, cells: MutableSequence[float]) -> None:
        self.cells = cells

    def call_started(self, count: int, deadline: float | None, seq: int = 0) -> None:
        """Record the start of a handler call for `count` messages, of which `seq` is the first."""
        self.cells[_SEQ] = seq
        self.cells[_BUSY] = count
        if deadline is not None:
            self.cells[_DEADLINE] = deadline

    def call_ended(self, finished: int, released: int) -> None:
        """Record the end of a handler call."""
        cells = self.cells
        cells[_DEADLINE] = cells[_BUSY] = 0.0
        cells[_FINISHED] += finished
        if released:
            cells[_RELEASED] += released

    def must_stop(self) -> bool:
        """Return whether the running handler has passed its deadline, or `is_cancelled`."""
        return 0 < self.deadline <= SystemClock.monotonic() or self.is_cancelled

    @property
    def is_cancelled(self) -> bool:
        """Whether the running call is interruptible, and was cancelled by force."""
        return 0 < self.cancelled_seq == self.interruptible_seq == self.seq

    @property
    def timeout(self) -> tuple[float, float]:
        """The running handler's timeout, and its retry delay if it is killed, in seconds."""
        return self.cells[_TIMEOUT], self.cells[_RETRY_DELAY]

    @timeout.setter
    def timeout(self, seconds: tuple[float, float]) -> None:
        self.cells[_TIMEOUT], self.cells[_RETRY_DELAY] = seconds

    @property
    def seq(self) -> int:
        """The first message being handled, or 0."""
        return int(self.cells[_SEQ]) if self.busy else 0


class Notification(msgspec.Struct, frozen=True, array_like=True):
    """A message from a worker to its pool.

    `kind` is "ready", "event", "log", "recycle", "status" (the shared memory has changed),
    "deleted" (the group), "released" or "refused" (startup failed, for good if "final" is true).
    `text` is the event name, count or reason. The field "summary" of
    "refused" is the reason without a traceback. The `fields` of "log" are those of a `LogEntry`.
    "recycle" means that the worker has reached a limit, and "near_limit" that it soon will.
    "urlconf" means that it exits because it cannot import Django's URLconf.
    "replace" means that it exits because of an interruption; the field "subprocesses" has those of
    its start-up. "stopped" follows its stop hooks. "above_max_rss" has its bytes at the start.
    """

    kind: str
    text: str = ""
    fields: Mapping[str, object] = {}


_decode = msgspec.msgpack.Decoder(Notification).decode


class PipeReader:
    """Reads a worker's pipe without blocking, even if the worker stalls inside a message."""

    def __init__(self, connection: PipeEnd | None) -> None:
        #: None after the end of the stream.
        self.connection = connection
        self._data = bytearray()

    def read(self) -> bytearray:
        """Append the available bytes to the buffer, and return the buffer."""
        if self.connection is not None:
            data = read_available(self.connection)
            if data is None:
                self.close()
            else:
                self._data += data
        return self._data

    def notifications(self) -> list[Notification]:
        """Remove and return the notifications that have arrived completely."""
        data, found = self.read(), []
        while len(data) >= (end := _HEADER_BYTES + int.from_bytes(data[:_HEADER_BYTES])):
            message = data[_HEADER_BYTES:end]
            del data[:end]
            found.append(_decode(message))
        return found

    def close(self) -> None:
        """Close the pipe. Safe to call twice."""
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()


class NotificationSender:
    """Sends notifications from a background thread, so that a full pipe never blocks a handler.

    A crash loses the queued notifications. Use `send_now` for those that the pool must receive.
    """

    def __init__(self, pipe: PipeEnd) -> None:
        self._pipe = pipe
        self._pending: queue.SimpleQueue[Notification | None] = queue.SimpleQueue()
        self.dropped = 0
        self._pipe_lock = new_lock()
        self._thread = supervised_thread(self._send_all, "embedq-reports")
        self._thread.start()

    def send(self, notification: Notification) -> None:
        """Queue a notification, or drop an event if the backlog is full. Signal-safe."""
        if notification.kind == "event" and self._pending.qsize() >= BACKLOG:
            self.dropped += 1
        else:
            self._pending.put(notification)

    def send_now(self, notification: Notification) -> None:
        """Write a notification before returning, unless the application has exited."""
        with suppress(OSError):
            self._write(notification)

    def send_log(self, entry: LogEntry) -> None:
        """Send a log entry now, so that neither a backlog nor a later crash loses it."""
        data = msgspec.msgpack.encode(Notification("log", fields=msgspec.structs.asdict(entry)))
        with self._pipe_lock:
            send_frame(self._pipe, data)

    def close(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the backlog to be sent."""
        self._pending.put(None)
        self._thread.join(timeout)

    def _send_all(self) -> None:
        with suppress(OSError):  # The application has exited.
            while (notification := self._pending.get()) is not None:
                self._write(notification)

    def _write(self, notification: Notification) -> None:
        try:
            data = msgspec.msgpack.encode(notification, enc_hook=str)
        except (TypeError, ValueError) as error:
            _log.warning("cannot encode worker notification %r: %s", notification.kind, error)
            return
        with self._pipe_lock:
            send_frame(self._pipe, data)


class WorkerEvents(RemoteEvents):
    """Forwards a worker's events to the application, which counts and logs them.

    Listeners are not called here: the same module has registered them in the application.
    """

    def __init__(self, sender: NotificationSender) -> None:
        super().__init__(SystemClock(), lambda _names: None)
        self._sender = sender

    def wanted(self, name: str) -> bool:
        """Whether the event is forwarded."""
        return CATALOGUE[name].level != COUNTED

    def on(self, name: str, listener: Listener, *, queue: str | None = None) -> Callable[[], None]:
        """Validate the arguments without registering the listener."""
        check_listener(name, listener, queue)
        return lambda: None

    def _enqueue(self, notice: Notice | LogEntry) -> None:
        if isinstance(notice, LogEntry):
            self._sender.send_log(notice)
            return
        fields = self._redact(notice).fields
        self._sender.send(Notification("event", notice.name, fields=dict(fields)))
