"""The child process of `embedq dev`, which runs the consumers as a client of its parent.

It reads commands from one pipe and writes JSON messages to another, one per line. It ignores
SIGINT, because the parent coordinates shutdown, and exits when the parent's pipe closes.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, TextIO

from embedq.app.broker import Broker
from embedq.cli.application import NoApplication, load
from embedq.cli.commands.run import consumer_lines
from embedq.errors import EmbedqError
from embedq.net.shared_sockets import borrow_sockets
from embedq.platform.pipes import has_input, inherited_descriptor
from embedq.platform.signals import leave_interrupts_to_parent, signal_main_thread
from embedq.platform.sockets import inherited_socket
from embedq.support.database_url import with_password
from embedq.support.locks import new_lock
from embedq.telemetry.command_output import flush_printed_lines, keep_loggers_enabled
from embedq.workers.calling.debugger import pause_timeouts_in_debugger
from embedq.workers.manager import ConsumerManager
from embedq.workers.reporting.console_log import ConsoleHandler, ConsoleOptions

#: How long handlers may take to finish before a reload.
GRACE_S: Final = 2.0
#: A child whose parent has died exits after this long, even if its handlers are stuck.
_ORPHAN_S: Final = 4.0
_WAIT_S: Final = 60.0
_WRITE_POLL_S: Final = 0.5
ORPHANED: Final = 71
#: Holds the URL of --db with its password, because other users can read a command line.
URL_VARIABLE: Final = "_EMBEDQ_DEV_URL"
#: Events that the parent reports itself or that would repeat on every reload.
_IGNORED_EVENTS: Final = frozenset(
    "started stopped connected consumer_registered drain_started drain_finished".split()
)


class Parent:
    """The pipes to and from the parent process."""

    def __init__(self, commands: BinaryIO, messages: TextIO) -> None:
        self._commands = commands
        self._messages = messages
        self._lock = new_lock()

    def send(self, kind: str, **fields: object) -> None:
        """Send a message. A closed pipe is ignored, because `receive` detects the exit."""
        with suppress(OSError, ValueError), self._lock:
            self._messages.write(json.dumps({"kind": kind, **fields}) + "\n")
            self._messages.flush()

    def receive(self) -> str:
        """Wait for the next command. Returns "" if the parent has exited."""
        while not has_input(self._commands.fileno(), _WAIT_S):
            pass  # unlike a read, this wait runs signal handlers on every platform
        return self._commands.readline().decode().strip()


def console_options(level: str, style: str) -> ConsoleOptions:
    """Return the logging options of all processes. `level` is empty without --log-level."""
    return ConsoleOptions(level or "info", "stdout", style == "json", bool(level), _IGNORED_EVENTS)


def main() -> None:
    """Run the child: `dev_child COMMAND_FD MESSAGE_FD SOCKET_FD LEVEL STYLE APPLICATION [DB]`."""
    leave_interrupts_to_parent()
    commands, messages, sockets, level, style, application, *db = sys.argv[1:]
    db = [os.environ.pop(URL_VARIABLE, each) for each in db]
    with (
        os.fdopen(inherited_descriptor(int(commands)), "rb", buffering=0) as reads,
        os.fdopen(inherited_descriptor(int(messages)), "w") as writes,
        keep_loggers_enabled(),
        flush_printed_lines(),
    ):
        borrow_sockets(inherited_socket(int(sockets), reads.fileno()))
        parent, pid = Parent(reads, writes), os.getpid()
        try:
            _load_and_run(parent, application, db, console_options(level, style))
        finally:
            if os.getpid() == pid:  # not a process that the application has forked
                parent.send("exiting")


def _load_and_run(
    parent: Parent, application: str, db: list[str], console: ConsoleOptions
) -> None:
    try:
        broker = load(application)
        broker.override(role="client", sidecar=False, **({"path": db[0]} if db else {}))
        settings = broker.settings
    except EmbedqError as error:
        trace = error.traceback if isinstance(error, NoApplication) else ""
        parent.send("failed", text=error.message, hint=error.hint, traceback=trace)
        return
    ConsoleHandler.install(console, broker.consumers.redact_line)
    path = str(Path(settings.path).absolute()) if settings.location.is_file else settings.path
    parent.send("loaded", path=with_password(path), durability=settings.durability)
    if parent.receive() == "start":
        _run(parent, broker)


def _run(parent: Parent, broker: Broker) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    broker.consumers.is_worker = True
    pause_timeouts_in_debugger()
    try:
        broker.start()
    except EmbedqError as error:
        parent.send("failed", text=error.message, hint=error.hint, traceback="")
        return
    parent.send("running", consumers=consumer_lines(list(broker.consumers)))
    # Exit if an internal thread fails, so that the parent starts a new child.
    terminate = partial(signal_main_thread, signal.SIGTERM)
    with broker.holder.node.stop_on_failure(terminate):
        command = parent.receive()
    if not command:
        end = threading.Timer(_ORPHAN_S, os._exit, [ORPHANED])
        end.daemon = True
        end.start()
    report_writes = partial(_report_writes, parent, broker.holder.runner)
    threading.Thread(target=report_writes, name="embedq-writes", daemon=True).start()
    report = broker.stop(GRACE_S)
    if report is not None:
        parent.send("drained", released=report.released, stuck=report.stuck)
        if report.stuck:
            os._exit(0)  # stuck threads would block a normal exit


def _report_writes(parent: Parent, manager: ConsumerManager | None) -> None:
    """Keep the parent from killing this process while the drain waits for a Spark write."""
    while manager is not None and manager.report is None:
        if any(pool.is_writing for pool in manager.pools):
            parent.send("writing")
        time.sleep(_WRITE_POLL_S)


if __name__ == "__main__":
    main()
