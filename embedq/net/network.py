"""X."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine
from contextlib import suppress
from time import sleep
from typing import Any, Final, TypeVar

from embedq.broker.port import DeskPort, GroupPort
from embedq.errors import EmbedqError, ListenFailed
from embedq.net.dispatch import Dispatcher
from embedq.net.errors import as_error, log_callback_error
from embedq.net.puts import PutBatcher
from embedq.net.queues import QueueCreator, QueueResolver
from embedq.net.stream import MAX_READ_BYTES
from embedq.net.timers import Timers

_log = logging.getLogger("embedq.net")
#: Seconds after which it is told again of a listener.
LOG_INTERVAL_S: Final = 60.0
_MEMORY_HINT: Final = "free some memory of this machine"
#: What asyncio tries again at, and what helps.
_ACCEPT_HINTS: Final = {
    errno.EMFILE: "let this process have more open files (`ulimit -n`, LimitNOFILE=), or fewer "
    "clients",
    errno.ENFILE: "let this machine have more open files (`sysctl fs.file-max`)",
    errno.ENOBUFS: _MEMORY_HINT,
    errno.ENOMEM: _MEMORY_HINT,
}


class AcceptErrorHandler:
    """The exception handler of the loop. Belongs to its thread."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._urls: dict[int, str] = {}
        self._logged_at: dict[str, float] = {}

    def register(self, sock: socket.socket, url: str) -> None:
        """Know a socket that listens."""
        self._urls[sock.fileno()] = url

    def unregister(self, sock: socket.socket) -> None:
        """Forget it: another one may get its number."""
        url = self._urls.pop(sock.fileno(), "")
        self._logged_at.pop(url, None)

    def handle(self, loop: AbstractEventLoop, context: dict[str, Any]) -> None:
        """Tell what the loop could not do: a full process in a line, all else as it would."""
        error, sock = context.get("exception"), context.get("socket")
        if isinstance(error, ValueError) and "._start_serving(" in context["message"]:
            return  # it tries again, at a socket that was closed meanwhile
        url = None if sock is None else self._urls.get(sock.fileno())
        if url is None or not isinstance(error, OSError) or error.errno not in _ACCEPT_HINTS:
            loop.default_exception_handler(context)
            return
        now = self._monotonic()
        last = self._logged_at.get(url)
        if last is None or now - last >= LOG_INTERVAL_S:
            self._logged_at[url] = now
            template = "%s cannot let clients in: %s. They wait; %s"
            _log.warning(template, url, error.strerror, _ACCEPT_HINTS[error.errno])


T = TypeVar("T")
#: Seconds that what is under way may take once the last connection is closed.
_SHUTDOWN_TIMEOUT_S: Final = 10.0
_FINAL_ITERATIONS: Final = 10
_MIN_RESTART_DELAY_S: Final = 0.01
_MAX_RESTART_DELAY_S: Final = 1.0


class Network:
    """The loop of the listeners of one backend. `run` is called from other threads.

    Raises ListenFailed when there can be none: a loop takes three descriptors.
    """

    def __init__(self, backend: DeskPort) -> None:
        self.backend = backend
        self.desk = backend  # Compatibility alias (0.1.0).
        #: Used for closed connections, which must not create queues.
        self.null_creator = QueueCreator(backend, 0)
        self.monotonic = backend.monotonic
        #: What all connections read into, one after the other.
        self.read_buffer = memoryview(bytearray(MAX_READ_BYTES))
        self.accept_errors = AcceptErrorHandler(backend.monotonic)
        #: What sites of one protocol share, by its name.
        self.shared: dict[str, object] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        self._dispatchers: dict[GroupPort, Dispatcher] = {}
        self._callbacks: list[Callable[[], object]] = []
        self._ready = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="embedq-net", daemon=True)
        self._thread.start()
        self._ready.wait()
        if self._failure is not None:
            raise ListenFailed(
                f"the listeners of {backend.path} cannot be served: {self._failure}",
                hint="let this process have more open files (`ulimit -n`), and start it again",
            ) from self._failure

    def _run(self) -> None:
        try:
            with asyncio.Runner() as runner:
                self._set_up(runner.get_loop())
                self._run_loop()
        except BaseException as error:
            if self._ready.is_set():
                raise
            self._failure = error
        finally:
            self._ready.set()

    def _run_loop(self) -> None:
        """Run the loop until `stop`. Connections and tasks survive a restart of the loop."""
        delay = _MIN_RESTART_DELAY_S
        while not self._stopped.done():
            try:
                self.loop.run_until_complete(self._stopped)
            except BaseException:  # noqa: BLE001  # such as MemoryError or SystemExit
                with suppress(MemoryError):
                    _log.exception("unexpected error in the listener event loop; restarting it")
                sleep(delay)
                delay = min(2 * delay, _MAX_RESTART_DELAY_S)

    def _set_up(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.loop.set_exception_handler(self.accept_errors.handle)
        self._stopped = self.loop.create_future()
        self.names = QueueResolver(self.backend, self.loop)
        self.puts = PutBatcher(self.backend, self.loop)
        self.timers = Timers(self.loop, self.monotonic)
        self._ready.set()

    def is_alive(self) -> bool:
        """Whether the loop's thread lives: then leases of its clients are renewed."""
        return self._thread.is_alive()

    def run(self, coroutine: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Run a coroutine on the loop and return what it returns. From any other thread.

        Raises TimeoutError after `timeout` seconds; the coroutine is cancelled then.
        """
        future = asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        try:
            return future.result(timeout)
        except TimeoutError:
            future.cancel()
            raise

    def post(self, call: Callable[[], object]) -> None:
        """Call something on the loop soon. From any thread."""
        self.loop.call_soon_threadsafe(call)

    async def _wait_for_tasks(self) -> None:
        """Wait until what clients have left behind is stored and settled."""
        while True:
            busy = [*self._tasks, *self.puts.tasks]
            if not busy:
                return
            await asyncio.wait(busy)
            await asyncio.sleep(0)

    async def _shut_down(self) -> None:
        try:
            await asyncio.wait_for(self._wait_for_tasks(), _SHUTDOWN_TIMEOUT_S)
        except TimeoutError:
            _log.warning("the listeners ended before all that clients had sent was settled")
        for task in [*self._tasks, *self.puts.tasks]:
            task.cancel()
        # Connections that were being accepted when the doors closed are refused and closed.
        for _ in range(_FINAL_ITERATIONS):
            await asyncio.sleep(0)
        if not self._stopped.done():
            self._stopped.set_result(None)

    def stop(self) -> None:
        """End the loop; its sites are drained already. Safe to call twice."""
        if self._thread.is_alive():
            with suppress(RuntimeError):  # it has ended meanwhile
                asyncio.run_coroutine_threadsafe(self._shut_down(), self.loop)
            self._thread.join()

    def start(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task that is waited for at the end."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.error("a task of the listeners failed", exc_info=error)

    def soon(self, call: Callable[[], object]) -> None:
        """Call something in the next turn of the loop. All of a turn cost the loop one call."""
        if not self._callbacks:
            self.loop.call_soon(self._run_callbacks)
        self._callbacks.append(call)

    def _run_callbacks(self) -> None:
        calls, self._callbacks = self._callbacks, []
        for call in calls:
            try:
                call()
            except BaseException:  # noqa: BLE001
                log_callback_error()

    def dispatcher(self, group: GroupPort) -> Dispatcher:
        """Return who serves the clients of a group."""
        found = self._dispatchers.get(group)
        if found is None:
            found = self._dispatchers[group] = Dispatcher(self, group)
        return found

    def forget(self, dispatcher: Dispatcher) -> None:
        """A group was removed."""
        self._dispatchers.pop(dispatcher.group, None)
        self.names.forget(dispatcher.group.queue.name, dispatcher.group.name)

    def call(self, function: Callable[[], T], then: Callable[[T | EmbedqError], object]) -> None:
        """Call what blocks on another thread; `then` gets its result, or its error, here."""

        def done(future: asyncio.Future[T]) -> None:
            error = None if future.cancelled() else future.exception()
            if future.cancelled() or error is not None:
                then(as_error(error))
            else:
                then(future.result())

        self.loop.run_in_executor(None, function).add_done_callback(done)
