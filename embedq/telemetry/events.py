"""The event dispatcher: counts and logs broker events and calls their listeners.

Listeners and the logger run in order on a dedicated thread. Events can therefore be emitted while
the writer lock is held, and a slow listener does not block the broker.
"""

from __future__ import annotations

import inspect
import logging
import queue as stdlib_queue
import threading
from collections.abc import Callable, Mapping
from typing import ClassVar, Final, NamedTuple

from embedq.clock import Clock, SystemClock
from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.names import check_queue_name
from embedq.platform.waits import interruptible
from embedq.support.locks import new_lock
from embedq.support.printable import log_text
from embedq.telemetry.catalogue import CATALOGUE, COUNTED, REDACTED_FIELDS, log_level, log_template
from embedq.telemetry.log_entries import LogEntry
from embedq.telemetry.log_records import install_record_defaults
from embedq.telemetry.log_routing import prints_attempts, write_selectively

#: Maximum number of undispatched events. Further events are dropped and counted.
BACKLOG: Final = 10_000
#: The subscription with which a client asks to write the host's ERROR records of failed attempts.
FAILURE_RECORDS: Final = "failure_records"
#: These events repeat the record of an attempt, from `workers.attempt_log` or
#: `broker.failure_log`. Handlers that print that record as text do not receive them.
_PART_OF_ATTEMPT: Final = frozenset(
    {"handler_failed", "handler_timeout", "dead", "crashed_delivery", "suspect"}
)

install_record_defaults()
_log = logging.getLogger("embedq")


class Notice(NamedTuple):
    """An event as passed to listeners. `at` is the Unix time in seconds."""

    name: str
    at: float
    fields: Mapping[str, object]

    @property
    def text(self) -> str:
        """The log message. Control characters are escaped, because fields hold external text."""
        known = dict.fromkeys(CATALOGUE[self.name].fields) | dict(self.fields)
        return log_text(log_template(self.name, known).format_map(known))

    @property
    def queue(self) -> str | None:
        """The name of the queue that the event concerns, if any."""
        queue = self.fields.get("queue")
        return queue if isinstance(queue, str) else None


Listener = Callable[[Notice], object]
Counts = dict[tuple[str, str | None], int]
_Subscription = tuple[Listener, str | None]


class Events:
    """A thread-safe event dispatcher."""

    #: In a worker's sidecar, this receives the events and entries in place of the loggers.
    relay: ClassVar[Callable[[Notice | LogEntry], object] | None] = None

    def __init__(self, clock: Clock | None = None) -> None:
        self.clock: Clock = clock or SystemClock()
        # Looked up at call time, because gevent may patch these modules after the import.
        self._lock = new_lock()
        self._counts: dict[str | None, dict[str, int]] = {}  # by queue, then event
        self._sources: list[Callable[[], Counts]] = []
        self._listeners: dict[str, tuple[_Subscription, ...]] = {}
        self._pending: stdlib_queue.SimpleQueue[Notice | LogEntry | threading.Event | None] = (
            stdlib_queue.SimpleQueue()
        )
        self._thread: threading.Thread | None = None
        self._closed = False
        #: Number of events dropped because the backlog was full or the dispatcher was closed.
        self.dropped = 0
        #: Redaction function, applied to REDACTED_FIELDS.
        self.hide: Callable[[str], str] | None = None
        #: Whether this process has started consumers, and so has the application's log handlers.
        self.runs_consumers = False
        #: In a host, functions that send an entry to a client that runs consumers.
        self.log_targets: list[Callable[[LogEntry], object]] = []

    def emit(self, name: str, /, *, times: int = 1, **fields: object) -> None:
        """Count an event and queue it for listeners and the log, without blocking."""
        queue = fields.get("queue")
        self.add(name, queue if isinstance(queue, str) else None, times)
        if self.wanted(name):
            self._enqueue(Notice(name, self.clock.time(), fields))

    def log(self, entry: LogEntry) -> None:
        """Queue an entry for the log, without blocking."""
        self._enqueue(entry)

    def consumers_started(self) -> None:
        """Record that this process runs consumers."""
        self.runs_consumers = True

    def add(self, name: str, queue: str | None, times: int = 1) -> None:
        """Count an event without dispatching it."""
        with self._lock:
            counts = self._counts.setdefault(queue, {})
            counts[name] = counts.get(name, 0) + times

    def queue_counts(self, queue: str) -> dict[str, int]:
        """Return one queue's counts by event name, excluding those of `add_source`."""
        with self._lock:
            return dict(self._counts.get(queue, {}))

    def forget_queue(self, queue: str) -> None:
        """Drop the counts of a deleted queue. They remain part of the totals."""
        with self._lock:
            totals = self._counts.setdefault(None, {})
            for name, count in self._counts.pop(queue, {}).items():
                totals[name] = totals.get(name, 0) + count

    def wanted(self, name: str) -> bool:
        """Return whether the event is logged or has a listener."""
        return name in self._listeners or _log.isEnabledFor(CATALOGUE[name].level or -1)

    def has_listeners(self, name: str) -> bool:
        """Return whether the event has a listener."""
        return name in self._listeners

    @property
    def is_congested(self) -> bool:
        """Whether bulk operations should slow down so that no events are dropped."""
        return self._pending.qsize() > BACKLOG // 5

    def _enqueue(self, notice: Notice | LogEntry) -> None:
        if self._closed or self._pending.qsize() >= BACKLOG:
            self.dropped += 1
            return
        self._pending.put(notice)
        if self._thread is None:
            self._start()

    def _start(self) -> None:
        with self._lock:
            if self._thread is None and not self._closed:
                thread = threading.Thread(target=self._run, name="embedq-events", daemon=True)
                try:
                    thread.start()
                except RuntimeError as error:
                    if not str(error).endswith("interpreter shutdown"):
                        raise
                    return  # Python 3.12.0 to 3.12.2 is exiting, so `close` dispatches the events.
                self._thread = thread

    def _run(self) -> None:
        while True:
            item = self._pending.get()
            if item is None:
                return
            if isinstance(item, threading.Event):
                item.set()
            else:
                # A failing log handler or a MemoryError must not stop later events.
                try:
                    self._dispatch(item)
                except BaseException:  # noqa: BLE001
                    self.dropped += 1

    def _redact(self, notice: Notice) -> Notice:
        hide = self.hide
        if hide is None or REDACTED_FIELDS.isdisjoint(notice.fields):
            return notice
        fields = {
            name: hide(str(value)) if name in REDACTED_FIELDS else value
            for name, value in notice.fields.items()
        }
        return notice._replace(fields=fields)

    def _write(self, entry: LogEntry) -> None:
        # A host without consumers, such as a sidecar, lacks the application's error tracker.
        forwards = entry.level >= logging.ERROR and not self.runs_consumers
        targets = self.log_targets[-1:] if forwards else []
        (targets[0] if targets else Events.relay or LogEntry.write)(entry)

    def _dispatch(self, notice: Notice | LogEntry) -> None:
        if isinstance(notice, LogEntry):
            self._write(notice)
            return
        try:
            notice = self._redact(notice)
        except Exception:  # noqa: BLE001  # Drop the event instead of leaking a secret.
            _log.exception("dropped event %r because redaction failed", notice.name)
            return
        (Events.relay or self._log_event)(notice)
        for listener, queue in self._listeners.get(notice.name, ()):
            if queue is not None and queue != notice.queue:
                continue
            try:
                listener(notice)
            except BaseException:  # noqa: BLE001  # The other listeners must still run.
                _log.exception("listener for event %r failed: %r", notice.name, listener)

    def _log_event(self, notice: Notice) -> None:
        try:
            level = log_level(notice.name, notice.fields)
            if not _log.isEnabledFor(level):
                return
            repeats = notice.name in _PART_OF_ATTEMPT
            extra = {"event": notice.name, "embedq": dict(notice.fields)}
            # An error tracker already reports the failed attempt of a stuck handler.
            if repeats or notice.name == "stuck_slot":
                record = _log.makeRecord(
                    _log.name, level, __file__, 0, "%s", (notice.text,), None, extra=extra
                )
                write_selectively(_log, record, lambda h: not (repeats and prints_attempts(h)))
            else:
                _log.log(level, "%s", notice.text, extra=extra)
        except Exception:  # noqa: BLE001  # A field's __repr__ can raise.
            _log.exception("could not log event %r", notice.name)

    def on(self, name: str, listener: Listener, *, queue: str | None = None) -> Callable[[], None]:
        """Register a listener and return a function that removes it.

        Args:
            name: The event name, or "*" for all events.
            listener: Called with a `Notice` on the dispatcher thread. Exceptions are logged.
            queue: Receive only the events of this queue.

        Raises:
            InvalidOption: The event is unknown or is only counted.
        """
        check_listener(name, listener, queue)
        subscription: _Subscription = (listener, queue)
        names = [name] if name != "*" else [known for known in CATALOGUE if CATALOGUE[known].level]
        with self._lock:
            for event in names:
                self._listeners[event] = (*self._listeners.get(event, ()), subscription)

        def unsubscribe() -> None:
            with self._lock:
                for event in names:
                    remaining = tuple(
                        r for r in self._listeners.get(event, ()) if r is not subscription
                    )
                    if remaining:
                        self._listeners[event] = remaining
                    else:
                        self._listeners.pop(event, None)

        return unsubscribe

    def add_source(self, source: Callable[[], Counts]) -> None:
        """Include counters that another component maintains in `counts()`."""
        self._sources.append(source)

    def counts(self) -> Counts:
        """Return the total for each (event name, queue name or None)."""
        with self._lock:
            totals = {
                (name, queue): count
                for queue, counts in self._counts.items()
                for name, count in counts.items()
            }
        for source in self._sources:
            for key, count in source().items():
                totals[key] = totals.get(key, 0) + count
        return totals

    def count(self, name: str, queue: str | None = None) -> int:
        """Return how often an event occurred, in one queue or in all."""
        return sum(
            count
            for (known, event_queue), count in self.counts().items()
            if known == name and queue in {None, event_queue}
        )

    def flush(self, timeout: float | None = 5.0) -> bool:
        """Wait until all pending events are dispatched. Return False on timeout."""
        thread = self._thread
        if thread is None or thread is threading.current_thread():
            return True
        flushed = threading.Event()
        self._pending.put(flushed)
        return interruptible(flushed.wait, timeout=timeout)

    def close(self, timeout: float = 5.0) -> None:
        """Dispatch the pending events and stop the thread. Later events are only counted."""
        with self._lock:
            self._closed = True
            thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            self._pending.put(None)
            thread.join(timeout)
        elif thread is None and not self._pending.empty():
            self._pending.put(None)
            self._run()


def check_listener(name: object, listener: object, queue: str | None = None) -> None:
    """Validate the arguments of `Events.on`. Raises InvalidOption or InvalidName."""
    if queue is not None:
        check_queue_name(queue)
    if not isinstance(name, str) or (name != "*" and name not in CATALOGUE):
        raise InvalidOption(
            f"unknown event {short_repr(name)}",
            hint='use a name from docs/reference/events.md, or "*" for all events',
            argument="name",
        )
    if name != "*" and CATALOGUE[name].level == COUNTED:
        raise InvalidOption(
            f"event {name!r} is only counted and cannot have listeners",
            hint="read its count from stats().events",
            argument="name",
        )
    if not callable(listener) or inspect.iscoroutinefunction(listener):
        hint = "to reach asyncio code, call loop.call_soon_threadsafe() from the listener"
        raise invalid_value("listener", listener, "a synchronous function of one argument", hint)
