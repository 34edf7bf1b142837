"""The pipes between a worker and its own sidecar, which carry one JSON value per line.

The sidecar sends its events and log entries. The worker sends the counts of its events, and
`null` to stop the sidecar.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import threading
import weakref
from contextlib import suppress
from itertools import chain
from typing import IO, TYPE_CHECKING, Final, cast

import msgspec

from embedq.support.printable import log_text
from embedq.telemetry.catalogue import CATALOGUE
from embedq.telemetry.events import Events, Notice
from embedq.telemetry.log_entries import LogEntry

if TYPE_CHECKING:
    from embedq.ipc.client.engine import RemoteEvents

#: How long the sidecar gets to close the database before it is killed.
EXIT_TIMEOUT_S: Final = 10.0


def send(pipe: IO[bytes], value: object) -> bool:
    """Write a line. Return False if the pipe is closed, or is full and non-blocking."""
    with suppress(OSError, ValueError):
        os.write(pipe.fileno(), json.dumps(value, default=str).encode() + b"\n")
        return True
    return False


def send_event(pipe: IO[bytes], item: Notice | LogEntry) -> None:
    """Send an event or a log entry to the worker. If it has died, print warnings and errors."""
    if isinstance(item, Notice):
        send(pipe, [item.name, dict(item.fields)])
    elif not send(pipe, ["", msgspec.structs.asdict(item)]) and item.level >= logging.WARNING:
        with suppress(OSError):
            os.write(2, f"{log_text(item.text)}\n".encode(errors="replace"))


class WorkerSidecar:
    """A sidecar that stops with this process's broker, and logs through this process."""

    def __init__(self, process: subprocess.Popen[bytes], startup_events: list[bytes]) -> None:
        self.pid = process.pid
        self._process = process
        self._input = cast("IO[bytes]", process.stdin)
        self._lines = chain(startup_events, process.stdout or ())
        self._events = Events()
        self._reader = threading.Thread(target=self._read, name="embedq-sidecar", daemon=True)
        if set_blocking := getattr(os, "set_blocking", None):  # not on Windows with Python 3.11
            set_blocking(self._input.fileno(), False)

    def announce(self, events: RemoteEvents) -> None:
        """Log the sidecar's events, and pass on those that a client cannot subscribe to."""
        if self._reader.ident is None:
            events.own_host = cast("Events", self)  # only `add` is called
            self._events.hide = events.hide
            self._events.on("started", events.forward)
            self._events.on("unclean_start", events.forward)
            self._events.on("stopped", events.dispatch_from_host)
            self._reader.start()

    def add(self, name: str, queue: str | None, times: int) -> None:
        """Count an event of this process in the host's statistics."""
        if self._process.poll() is None:
            send(self._input, [name, queue, times])

    def _read(self) -> None:
        for line in self._lines:
            with suppress(ValueError):  # a sidecar that is killed can leave part of a line
                name, fields = json.loads(line)
                if name in CATALOGUE:
                    self._events.emit(name, **fields)
                else:
                    self._events.log(msgspec.convert(fields, LogEntry))
        self._process.wait()

    def close(self) -> None:
        """Stop the sidecar, and wait for its exit and its last events."""
        kill = weakref.finalize(self, self._process.kill)  # also if the worker exits meanwhile
        if self._process.poll() is None:
            send(self._input, None)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_TIMEOUT_S)
        kill()
        if self._reader.is_alive():
            self._reader.join(EXIT_TIMEOUT_S)
        self._events.close()
        if not self._reader.is_alive():
            self._process.__exit__(None, None, None)  # closes the pipes and reaps the process
