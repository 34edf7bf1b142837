"""TODO."""

from __future__ import annotations

import logging
import queue
from collections.abc import Callable, Mapping, MutableSequence
from enum import IntEnum
from multiprocessing.connection import Connection
from typing import Final

import msgspec

from embedq.catalogue import CATALOGUE, COUNTED
from embedq.clock import SystemClock
from embedq.events import Listener, Notice, check_listener
from embedq.ipc.hearing import RemoteEvents
from embedq.workers.supervision import (
    supervised_thread,
)

#: How many numbers there are.
CELLS: Final = 5
_DEADLINE, _BUSY, _FINISHED, _RELEASED, _ACTION = range(CELLS)


_log = logging.getLogger("embedq.workers")

#: Notes that may wait while the other side does not read; more are dropped.
BACKLOG: Final = 1_000


class SignalAction(IntEnum):
    """What a worker is to do when it gets SIGUSR2."""

    EXPIRE = 0
    INTERRUPT = 1


class WorkerStatus:
    """The numbers of one worker. Each has one writer; reading and writing them never waits."""

    def __init__(self, cells: MutableSequence[float]) -> None:
        self.cells = cells

    @property
    def deadline(self) -> float:
        """When the handler that runs must end (monotonic seconds); 0.0: at no certain time."""
        return self.cells[_DEADLINE]

    @deadline.setter
    def deadline(self, deadline: float) -> None:
        self.cells[_DEADLINE] = deadline

    @property
    def busy(self) -> int:
        """How many messages a handler has now."""
        return int(self.cells[_BUSY])

    @busy.setter
    def busy(self, count: int) -> None:
        self.cells[_BUSY] = count

    @property
    def finished(self) -> int:
        """How many messages have come to an end here."""
        return int(self.cells[_FINISHED])

    @finished.setter
    def finished(self, count: int) -> None:
        self.cells[_FINISHED] = count

    @property
    def released(self) -> int:
        """How many were given back."""
        return int(self.cells[_RELEASED])

    @released.setter
    def released(self, count: int) -> None:
        self.cells[_RELEASED] = count

    @property
    def action(self) -> SignalAction:
        """What SIGUSR2 means. Written by the application."""
        return SignalAction(int(self.cells[_ACTION]))

    @action.setter
    def action(self, action: SignalAction) -> None:
        self.cells[_ACTION] = action


class Notification(msgspec.Struct, frozen=True, array_like=True):
    """What a worker tells.

    `kind`: "ready", "event", "recycle" (it wants to be replaced), "refused" (it cannot start) or
    "ended". `text` is the event's name, or the reason.
    """

    kind: str
    text: str = ""
    fields: Mapping[str, object] = {}


class NotificationSender:
    """Sends notes, on a thread of its own: whoever tells something never waits."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._pending: queue.SimpleQueue[Notification | None] = queue.SimpleQueue()
        #: Notes that were dropped, as too many waited.
        self.dropped = 0
        self._thread = supervised_thread(self._send_all, "embedq-reports")
        self._thread.start()

    def send(self, notification: Notification) -> None:
        """Tell something, unless too much waits already. From any thread."""
        if self._pending.qsize() >= BACKLOG:
            self.dropped += 1
        else:
            self._pending.put(notification)

    def close(self, timeout: float) -> None:
        """Wait until all has been sent, but not for longer than `timeout` seconds."""
        self._pending.put(None)
        self._thread.join(timeout)

    def _send_all(self) -> None:
        while (notification := self._pending.get()) is not None:
            try:
                data = msgspec.msgpack.encode(notification, enc_hook=str)
            except (TypeError, ValueError) as error:
                _log.warning("%s cannot be told: %s", notification.kind, error)
                continue
            try:
                self._pipe.send_bytes(data)
            except OSError:
                return  # nobody watches over this worker any more


class WorkerEvents(RemoteEvents):
    """The hub of a worker: its application counts, logs and hears what happens here.

    Whoever listens in the application's module listens there, so nobody is called in a worker.
    """

    def __init__(self, sender: NotificationSender) -> None:
        super().__init__(SystemClock(), lambda _names: None)
        self._sender = sender

    def wanted(self, name: str) -> bool:
        """Whether the application has to be told."""
        return CATALOGUE[name].level != COUNTED

    def on(self, name: str, listener: Listener, *, queue: str | None = None) -> Callable[[], None]:
        """Check what is asked; nobody is called here. Raises InvalidOption."""
        check_listener(name, listener, queue)
        return lambda: None

    def hear(self, notice: Notice) -> None:
        """The host was not asked for anything."""

    def _enqueue(self, notice: Notice) -> None:
        fields = self._redact(notice).fields
        self._sender.send(Notification("event", notice.name, fields=dict(fields)))
