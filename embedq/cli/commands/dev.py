"""`embedq dev`: host the database, and run the consumers in a child that restarts on changes.

A new child imports the code first. The old child is stopped only if that succeeds, and the new one
starts its consumers only after the old one has exited, so two versions never run at once. The
parent also holds the listening sockets, which keeps their ports open during a reload.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final

import click

from embedq.access.location import locate
from embedq.app.broker import Broker
from embedq.cli import output
from embedq.cli.commands.dev_child import GRACE_S, URL_VARIABLE, console_options
from embedq.cli.exits import restore_sigterm
from embedq.cli.options import GlobalOptions, log_level_option, with_global_options
from embedq.cli.output import restore_logging
from embedq.cli.values import UserPath
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, InvalidOption
from embedq.net.shared_sockets import SocketHolder
from embedq.platform.pipes import pass_to_child
from embedq.platform.process_tree import kill_trees
from embedq.platform.processes import exit_status, python_command
from embedq.platform.signals import block, restore_mask
from embedq.platform.sockets import share_with_child
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.platform.watchdog import Watchdog
from embedq.support.fork import on_fork
from embedq.support.printable import escape_controls
from embedq.workers.reporting.console_log import ConsoleHandler
from embedq.workers.watching.reload import SourceTree, SourceWatcher

#: Python runs signal handlers only when the main thread wakes up.
_WAKE_S: Final = 0.2
#: The delay before restarting a child that exited unexpectedly.
_RESTART_DELAY_S: Final = 1.0
#: How long after the grace period a stopping child is killed.
_KILL_DELAY_S: Final = 2.0
#: How long to wait for the last messages of a child. A process that it forked keeps the pipe open.
_LAST_MESSAGES_S: Final = 1.0
_MAX_LISTED_FILES: Final = 5
#: Labels in the text output that differ from the event names in the JSON output.
_LABELS: Final = {"refused": "error"}


@click.command()
@click.argument("application", metavar="MODULE:BROKER")
@click.option(
    "--reload-dir",
    "folders",
    multiple=True,
    type=UserPath(exists=True, file_okay=False),
    help="A directory to watch. Repeatable. Default: the working directory.",
)
@click.option(
    "--reload-include",
    "patterns",
    multiple=True,
    metavar="PATTERN",
    help='Also watch files that match this pattern, such as "*.yaml". Repeatable.',
)
@log_level_option("info")
@with_global_options
def dev(
    common: GlobalOptions,
    application: str,
    folders: Sequence[str],
    patterns: Sequence[str],
    log_level: str | None,
) -> None:
    """Run an application and reload it when its code changes.

    MODULE:BROKER is as for `embedq run`, and can be a factory call such as "shop:create_app()".

    This process hosts the database and keeps listener ports open. Consumers run in a child process
    that is replaced after each change. Running handlers get two seconds to finish; unfinished
    messages are released without counting an attempt. If the new code fails to import, its
    traceback is shown and the old code keeps running. Press Ctrl-C to stop, or twice to stop
    immediately.
    """
    sources = SourceTree([Path(each) for each in folders or ["."]], ("*.py", *patterns))
    logging_arguments = [log_level or "", "json" if common.json else "text"]
    arguments = [*logging_arguments, application]
    if common.db is not None:
        arguments.append(_public(common.db))
    restore_sigterm()
    restore_logging(always=True)
    ConsoleHandler.install(console_options(*logging_arguments))
    Supervisor(arguments, sources, Log(as_json=common.json)).run()


def _public(path: str) -> str:
    return locate(path).public_path()


class Log:
    """Prints one timestamped line per event."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._clock = SystemClock()

    def __call__(self, event: str, text: str, detail: str = "", *, remark: str = "") -> None:
        """Print an event, followed by the optional multi-line `detail`. JSON omits `remark`."""
        now = datetime.fromtimestamp(self._clock.time()).astimezone()
        if self._as_json:
            data = {"event": event, "at": now.isoformat(timespec="milliseconds"), "text": text}
            output.print_json_line(data | ({"detail": detail} if detail else {}))
        else:
            label = _LABELS.get(event, event)
            text = f"{text}; {remark}" if remark else text
            output.echo(f"{now:%H:%M:%S}  {label:8}  {escape_controls(text)}")
            if detail:
                output.echo(escape_controls(detail.rstrip(), keep="\n"))
        output.flush()


class Supervisor:
    """Manages the children. All state changes happen on the main thread, driven by an inbox."""

    def __init__(
        self, arguments: Sequence[str], sources: SourceTree, log: Callable[..., object]
    ) -> None:
        self._arguments = arguments
        self._sources = sources
        self._log = log
        self._inbox: SimpleQueue[tuple[Child | None, dict[str, Any]]] = SimpleQueue()
        self._monotonic = SystemClock().monotonic
        self._host: Broker | None = None
        self._failure_watch = ExitStack()
        self._sockets = SocketHolder()
        self._cwd = Path.cwd()
        self._path = ""
        self._current: Child | None = None
        self._pending: Child | None = None
        self._children: set[Child] = set()
        self._watchdog = Watchdog()
        on_fork(self._watchdog)
        self._signals = 0
        self._restart_at: float | None = None
        self._changed_at: float | None = None

    def run(self) -> None:
        """Run until a signal arrives or the store fails."""
        changes = SourceWatcher(
            self._sources,
            lambda paths: self._inbox.put((None, {"kind": "changed", "paths": paths})),
        )
        with self._catch_signals():
            try:
                watch_error = changes.open()
                if watch_error is not None:
                    self._log("note", f"polling for changes every second: {watch_error}")
                self._spawn()
                while not (self._signals and not self._children):
                    self._handle_next()
            finally:
                changes.close()
                for child in self._children:
                    child.kill()
                    child.wait()
                self._watchdog.close()
                self._sockets.close()
                self._close()
        self._log("ended", "all processes have stopped")

    def _close(self) -> None:
        """Close the database, and raise the store's failure if it caused the shutdown."""
        if self._host is not None:
            try:
                self._failure_watch.close()
            finally:
                self._host.stop()

    @property
    def _runs_old_code(self) -> bool:
        return self._current is not None and not self._current.stopping

    def _request_stop(self) -> None:
        self._inbox.put((None, {"kind": "signal", "number": signal.SIGTERM}))

    @contextmanager
    def _catch_signals(self) -> Iterator[None]:
        def handle(number: int, _frame: object) -> None:
            self._inbox.put((None, {"kind": "signal", "number": number}))

        before = {each: signal.signal(each, handle) for each in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def _handle_next(self) -> None:
        if self._restart_at is not None and self._monotonic() >= self._restart_at:
            self._spawn()
        try:
            child, message = self._inbox.get(timeout=_WAKE_S)
        except Empty:
            return
        if child is not None and message["kind"] in {"loaded", "failed"} and child.stopping:
            return
        getattr(self, f"_on_{message['kind']}")(child, message)

    # Inbox message handlers

    def _on_signal(self, _child: None, message: dict[str, Any]) -> None:
        self._signals += 1
        self._restart_at = None
        if self._signals == 1:
            self._log("ending", f"{signal.Signals(message['number']).name}: waiting for handlers")
        for child in self._children:
            if self._signals == 1 and child is self._current:
                child.stop()
            else:
                child.kill()

    def _on_changed(self, _child: None, message: dict[str, Any]) -> None:
        if self._signals:
            return
        cwd = self._cwd
        names = [
            str(path.relative_to(cwd)) if path.is_relative_to(cwd) else str(path)
            for path in map(Path, message["paths"])
        ]
        more = (
            f" and {len(names) - _MAX_LISTED_FILES} more" if len(names) > _MAX_LISTED_FILES else ""
        )
        remark = ""
        if self._runs_old_code:
            remark = "the old code runs until the new code has been imported"
        self._log("changed", ", ".join(names[:_MAX_LISTED_FILES]) + more, remark=remark)
        self._changed_at = self._monotonic()
        self._spawn()

    def _spawn(self) -> None:
        """Start a child with the current code, replacing any child that is still pending."""
        self._restart_at = None
        if self._pending is not None:
            self._pending.kill()
        self._pending = Child(self._arguments, lambda *item: self._inbox.put(item), self._sockets)
        self._children.add(self._pending)
        self._watchdog.watch(each.pid for each in self._children)

    def _on_loaded(self, child: Child, message: dict[str, Any]) -> None:
        if self._signals or child is not self._pending:
            return
        try:
            self._open(message)
        except EmbedqError as error:
            if self._host is None:
                raise
            self._reject(child, error.message, error.hint, "")
            return
        child.loaded = True
        if self._current is None:
            self._activate(child)
        else:
            self._current.stop()

    def _activate(self, child: Child) -> None:
        self._current, self._pending = child, None
        child.start()

    def _open(self, message: dict[str, Any]) -> None:
        path = _public(message["path"])
        if locate(path).is_memory:
            raise InvalidOption(
                "`embedq dev` cannot share an in-memory database with its child process",
                hint="use a file path or --db, or use `embedq run MODULE`, which does not reload",
            )
        if self._host is None:
            host = Broker(path, durability=message["durability"])
            with ExitStack() as undo:  # the next change tries again
                undo.callback(host.stop)
                host.wait_until_served()
                undo.pop_all()
            self._host, self._path = host, path
            self._sources.database = str(Path(path).resolve())
            self._failure_watch.enter_context(
                self._host.holder.node.stop_on_failure(self._request_stop)
            )
            self._log("host", f"{path}; watching {', '.join(map(str, self._sources.folders))}")
        elif path != self._path:
            raise InvalidOption(
                f"the database path changed to {path}", hint="restart this command"
            )

    def _on_failed(self, child: Child, message: dict[str, Any]) -> None:
        if child is self._current:  # the import succeeded, but the broker failed to start
            self._current = None
        self._reject(child, message["text"], message["hint"], message["traceback"])

    def _reject(self, child: Child, text: str, hint: str | None, trace: str) -> None:
        if child is self._pending:
            self._pending = None
        child.kill()
        state = "the old code keeps running" if self._runs_old_code else "waiting for a change"
        hint = None if trace else hint
        self._log("refused", f"{text}{f' ({hint})' if hint else ''}; {state}", trace)

    def _on_running(self, child: Child, message: dict[str, Any]) -> None:
        self._sockets.close_unused()
        suffix = "" if self._changed_at is None else " with the new code"
        if self._changed_at is not None:
            suffix += f", {self._monotonic() - self._changed_at:.1f} s after the change"
        self._changed_at = None
        self._log("running", f"process {child.pid}{suffix}", "\n".join(message["consumers"]))

    def _on_drained(self, _child: Child, message: dict[str, Any]) -> None:
        if message["released"] or message["stuck"]:
            self._log("left", f"{message['released']} released, {message['stuck']} stuck")

    def _on_writing(self, child: Child, _message: dict[str, Any]) -> None:
        child.restart_deadline()

    def _on_exiting(self, child: Child, _message: dict[str, Any]) -> None:
        child.set_deadline()

    def _on_exited(self, child: Child, message: dict[str, Any]) -> None:
        self._children.discard(child)
        self._watchdog.watch(each.pid for each in self._children)
        child.close()
        was_current = child is self._current
        if was_current:
            self._current = None
            if self._pending is not None and self._pending.loaded:
                self._activate(self._pending)
                return
        elif child is self._pending:
            self._pending = None
        if not child.stopping and not self._signals and self._pending is None:
            self._log("died", f"the application exited with code {message['code']}")
            if was_current:
                self._restart_at = self._monotonic() + _RESTART_DELAY_S


class Child:
    """A child process that runs the application's consumers.

    `on_message(child, message)` is called from other threads. The last message is "exited".
    """

    def __init__(
        self,
        arguments: Sequence[str],
        on_message: Callable[[Child, dict[str, Any]], object],
        sockets: SocketHolder,
    ) -> None:
        self.loaded = False
        self.stopping = False
        self._on_message = on_message
        self._timer: threading.Timer | None = None
        reserve_standard_descriptors()
        commands, self._commands = os.pipe()
        self._messages, messages = os.pipe()
        python, variables = python_command(sys.executable)
        command = [python, "-m", "embedq.cli.commands.dev_child"]
        try:
            with _without_interrupts(), sockets.connect() as channel:
                numbers, options = pass_to_child((commands, messages), (channel.fileno(),))
                self._process = subprocess.Popen(  # noqa: S603
                    [*command, *map(str, numbers), *arguments],
                    env=_environment(arguments[-1]) | variables,
                    **options,
                )
                share_with_child(channel, self._process.pid, self._commands)
        finally:
            os.close(commands)
            os.close(messages)
        threading.Thread(target=self._report_exit, name="embedq-child", daemon=True).start()

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    def _read_messages(self) -> None:
        try:
            with os.fdopen(self._messages) as messages:
                for text in messages:
                    self._on_message(self, json.loads(text))
        except Exception:  # noqa: BLE001 - such as a partial line; the exit is reported
            self._kill_tree()

    def _report_exit(self) -> None:
        reader = threading.Thread(target=self._read_messages, name="embedq-messages", daemon=True)
        reader.start()
        code = exit_status(self._process.wait())
        reader.join(_LAST_MESSAGES_S)
        self._on_message(self, {"kind": "exited", "code": code})

    def start(self) -> None:
        """Tell the child to start its consumers."""
        self._send("start")

    def stop(self) -> None:
        """Tell the child to drain and exit, and kill it if that takes too long."""
        if not self.stopping:
            self.stopping = True
            self._send("stop")
            self.set_deadline()

    def set_deadline(self) -> None:
        """Kill the child unless it exits in time. A later call does not extend the deadline."""
        if self._timer is None:
            self._timer = threading.Timer(GRACE_S + _KILL_DELAY_S, self._kill_tree)
            self._timer.daemon = True
            self._timer.start()

    def restart_deadline(self) -> None:
        """Give a stopping child its full time again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self.set_deadline()

    def kill(self) -> None:
        """Kill the child and its subprocesses immediately."""
        self.stopping = True
        self._kill_tree()

    def _kill_tree(self) -> None:
        if self._process.poll() is None:
            kill_trees([self.pid])

    def wait(self) -> None:
        """Wait for the child to exit."""
        self._process.wait()

    def _send(self, text: str) -> None:
        with suppress(OSError):  # the reader thread reports the exit
            os.write(self._commands, f"{text}\n".encode())

    def close(self) -> None:
        """Close the command pipe after the child has exited."""
        if self._timer is not None:
            self._timer.cancel()
        os.close(self._commands)


@contextmanager
def _without_interrupts() -> Iterator[None]:
    """Block SIGINT, which the child inherits, so that Ctrl-C cannot interrupt its startup."""
    before = block({signal.SIGINT})
    try:
        yield
    finally:
        restore_mask(before)


def _environment(db: str) -> dict[str, str]:
    url = {URL_VARIABLE: complete} if (complete := locate(db).complete_url) else {}
    # Cached bytecode is validated by source size and mtime in seconds, so it would miss a second
    # quick edit of the same size.
    return {**os.environ, **url, "PYTHONDONTWRITEBYTECODE": "1"}
