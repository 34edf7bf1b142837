"""The thread and event loop that serve all listeners of a broker."""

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

from embedq.broker.backend import Backend, GroupHandle
from embedq.errors import EmbedqError, ListenFailed, join_hint
from embedq.net.dispatch import Dispatcher
from embedq.net.errors import log_callback_error, result_or_error
from embedq.net.pacing import WaitBudget
from embedq.net.puts import PutBatcher
from embedq.net.queues import QueueCreator, QueueResolver
from embedq.net.stream import MAX_READ_BYTES
from embedq.net.tcp_acks import TcpAcks, wait_for_recent
from embedq.net.timers import Timers
from embedq.platform.sockets import MAX_LOOP_SOCKETS
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.storage.disk import descriptors
from embedq.support.executors import add_fallback_executor

_log = logging.getLogger("embedq.net")
#: Minimum interval between accept warnings for one listener.
LOG_INTERVAL_S: Final = 60.0
_MEMORY_HINT: Final = "free memory on this machine"
#: Hints for the accept errors that asyncio retries once a second.
_ACCEPT_HINTS: Final = {
    errno.EMFILE: "raise the open file limit (`ulimit -n`, LimitNOFILE=) or use fewer clients",
    errno.ENFILE: "raise the system's open file limit (`sysctl fs.file-max`)",
    errno.ENOBUFS: _MEMORY_HINT,
    errno.ENOMEM: _MEMORY_HINT,
}


class AcceptErrorHandler:
    """Loop exception handler that logs resource exhaustion as one rate-limited warning."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._urls: dict[int, str] = {}
        self._logged_at: dict[str, float] = {}

    def register(self, sock: socket.socket, url: str) -> None:
        """Record the URL of a listening socket."""
        self._urls[sock.fileno()] = url

    def unregister(self, sock: socket.socket) -> None:
        """Forget a socket before it is closed, because its descriptor may be reused."""
        url = self._urls.pop(sock.fileno(), "")
        self._logged_at.pop(url, None)

    def handle(self, loop: AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log a failed accept, and pass all other errors to the default handler."""
        error, sock = context.get("exception"), context.get("socket")
        if isinstance(error, ValueError) and "._start_serving(" in context["message"]:
            return  # asyncio retried on a socket that has since been closed
        url = None if sock is None else self._urls.get(sock.fileno())
        if url is None or not isinstance(error, OSError) or error.errno not in _ACCEPT_HINTS:
            loop.default_exception_handler(context)
            return
        now = self._monotonic()
        last = self._logged_at.get(url)
        if last is None or now - last >= LOG_INTERVAL_S:
            self._logged_at[url] = now
            template = "%s cannot accept connections: %s. Clients wait in the backlog; %s"
            _log.warning(template, url, error.strerror, _ACCEPT_HINTS[error.errno])


T = TypeVar("T")
#: Time allowed for pending operations after the last connection has closed.
_SHUTDOWN_TIMEOUT_S: Final = 10.0
#: How long a command waits for earlier settlements, which are retried while there is no host.
_SETTLE_TIMEOUT_S: Final = 10.0
_FINAL_ITERATIONS: Final = 10
#: For the loop's own wakeup socket, and for those that asynchronous authenticators open.
_RESERVED_SOCKETS: Final = 32
_MIN_RESTART_DELAY_S: Final = 0.01
_MAX_RESTART_DELAY_S: Final = 1.0


class Network:
    """The listener thread, and the state that all connections of a broker share.

    Only `run`, `post`, `stop` and `is_alive` may be called from other threads. Raises ListenFailed
    if the event loop, which needs three descriptors, cannot be created.
    """

    def __init__(
        self, backend: Backend, handler_loop: Callable[[], asyncio.AbstractEventLoop] | None = None
    ) -> None:
        self.backend = backend
        #: Returns the event loop of the application's async handlers. Thread-safe.
        self.handler_loop = handler_loop or (lambda: self.loop)
        #: Used for closed connections, which must not create queues.
        self.null_creator = QueueCreator(backend, 0)
        self.monotonic = backend.monotonic
        #: The receive buffer, shared by all connections.
        self.read_buffer = memoryview(bytearray(MAX_READ_BYTES))
        self.accept_errors = AcceptErrorHandler(backend.monotonic)
        #: State shared through `Site.share`, by protocol name.
        self.shared: dict[str, object] = {}
        #: Set when a broker in memory stops: nothing consumes or keeps the messages of new puts.
        self.discards_puts = False
        #: How many more listening sockets and connections the loop can serve.
        self.free_sockets = MAX_LOOP_SOCKETS - _RESERVED_SOCKETS
        #: The connections with deliveries that the peer's TCP has yet to acknowledge.
        self.in_transit: set[TcpAcks] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._dispatchers: dict[GroupHandle, Dispatcher] = {}
        self._callbacks: list[Callable[[], object]] = []
        self._ready = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="embedq-net", daemon=True)
        reserve_standard_descriptors()
        with join_hint():
            self._thread.start()
        self._ready.wait()
        if self._failure is not None:
            raise ListenFailed(
                f"cannot start the listener event loop for {backend.path}: {self._failure}",
                hint=f"{descriptors.HINT}, and restart the process",
            ) from self._failure
        self._unsubscribe = backend.events.on(
            "queue_deleted", lambda event: self.post(lambda: self.names.forget_queue(event.queue))
        )

    def _run(self) -> None:
        try:
            # The application's loop policy does not apply. A server of uvloop cannot stop
            # accepting, so clients that must wait in the backlog would be refused.
            with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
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
        add_fallback_executor(loop)
        self.loop.set_exception_handler(self.accept_errors.handle)
        self._stopped = self.loop.create_future()
        self.names = QueueResolver(self.backend, self.loop)
        self.puts = PutBatcher(self.backend, self.loop, self.names, self._ready_groups)
        self.timers = Timers(self.loop, self.monotonic)
        self._ready.set()

    def is_alive(self) -> bool:
        """Return whether the listener thread is running. Leases are renewed while it is."""
        return self._thread.is_alive()

    def run(self, coroutine: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Run a coroutine on the loop from another thread and return its result.

        After `timeout` seconds, cancels the coroutine and raises TimeoutError.
        """
        future = asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        try:
            return future.result(timeout)
        except TimeoutError:
            future.cancel()
            raise

    def post(self, call: Callable[[], object]) -> None:
        """Schedule a callback on the loop. Thread-safe."""
        self.loop.call_soon_threadsafe(call)

    async def _wait_for_tasks(self) -> None:
        """Wait until all pending puts and settlements have finished."""
        while busy := [*self._tasks, *self.puts.tasks]:
            await asyncio.wait(busy)
            await asyncio.sleep(0)

    async def _shut_down(self) -> None:
        try:
            await asyncio.wait_for(self._wait_for_tasks(), _SHUTDOWN_TIMEOUT_S)
        except TimeoutError:
            _log.warning("listener shutdown timed out; cancelling pending puts and settlements")
        for task in [*self._tasks, *self.puts.tasks]:
            task.cancel()
        # Let connections that were accepted during shutdown be refused and closed.
        for _ in range(_FINAL_ITERATIONS):
            await asyncio.sleep(0)
        if not self._stopped.done():
            self._stopped.set_result(None)

    def stop(self) -> None:
        """Stop the loop and join its thread. Drain the listeners first. Idempotent."""
        self._unsubscribe()
        if self._thread.is_alive():
            with suppress(RuntimeError):  # the loop is closed
                asyncio.run_coroutine_threadsafe(self._shut_down(), self.loop)
            self._thread.join()

    def start(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task that `stop` waits for."""
        task = self.loop.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            _log.error("unexpected error in a listener task", exc_info=error)

    def soon(self, call: Callable[[], object]) -> None:
        """Schedule a callback for the next iteration. All of them share one `call_soon`."""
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

    def dispatcher(self, group: GroupHandle) -> Dispatcher:
        """Return the dispatcher of a group, creating it if necessary."""
        found = self._dispatchers.get(group)
        if found is None:
            found = self._dispatchers[group] = Dispatcher(self, group)
        return found

    def forget(self, dispatcher: Dispatcher) -> None:
        """Drop the dispatcher and cached handle of a removed group."""
        self._dispatchers.pop(dispatcher.group, None)
        self.names.forget(dispatcher.group.queue.name, dispatcher.group.name)

    def _ready_groups(self, queue: str) -> dict[str, WaitBudget]:
        return {
            group.name: dispatcher.wait_budget
            for group, dispatcher in self._dispatchers.items()
            if group.queue.name == queue and dispatcher.has_consumers
        }

    def after_settlements(self, call: Callable[[], object]) -> None:
        """Run a callback once the settlements so far, including automatic acks, are committed."""

        async def wait() -> None:
            # The task starts after the scheduled writes, which queue their automatic acks.
            await wait_for_recent(self.in_transit)
            futures = (each.settled for each in self._dispatchers.values())
            if pending := [each for each in futures if each is not None and not each.done()]:
                await asyncio.wait(pending, timeout=_SETTLE_TIMEOUT_S)
            call()

        self.start(wait())

    def call(self, function: Callable[[], T], then: Callable[[T | EmbedqError], object]) -> None:
        """Run a blocking function in the executor and pass its result or error to `then`."""
        future: asyncio.Future[T | EmbedqError] = self.loop.run_in_executor(None, function)
        future.add_done_callback(lambda done: then(result_or_error(done)))
