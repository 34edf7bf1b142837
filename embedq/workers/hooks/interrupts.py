"""End the wait for a blocked start or stop hook when the user repeats Ctrl-C."""

from __future__ import annotations

import _thread
import contextvars
import logging
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

from embedq.workers.signal_handlers import install_handler, uninstall_handler

_log = logging.getLogger("embedq.workers")

_POLL_S: Final = 0.1
_WAITING: Final = "waiting for the %s hooks; press Ctrl-C again to interrupt them"


class Interrupts:
    """Makes every SIGINT after the first interrupt the start-up or the stop hooks of a broker.

    `Broker.run`, asyncio and web servers replace the handler that raises KeyboardInterrupt, and
    their own shutdown waits for the hooks.
    """

    def __init__(self) -> None:
        self._watching = 0
        self._main_thread_blocked = False
        #: The kind of the hooks that are running.
        self._blocked_in = ""
        self._count = 0

    @contextmanager
    def watch(self, *, is_repeated: bool = False) -> Iterator[None]:
        """Observe SIGINT in this block, if it runs on the main thread.

        The previous handler is still called. With `is_repeated`, one signal has already arrived.
        """
        previous = signal.getsignal(signal.SIGINT)
        if self._watching or not callable(previous) or not _on_main_thread():
            yield
            return

        def handle(number: int, frame: FrameType | None) -> None:
            nonlocal is_repeated
            interrupts, is_repeated = is_repeated, True
            try:
                previous(number, frame)
            except KeyboardInterrupt:
                self._count += 1
                raise
            if interrupts:
                self._count += 1
                if self._main_thread_blocked:
                    raise KeyboardInterrupt
            elif self._blocked_in:  # Logging is not safe in a signal handler.
                _thread.start_new_thread(_log.warning, (_WAITING, self._blocked_in))

        try:
            self._watching += 1
            install_handler(signal.SIGINT, handle)
            yield
        finally:
            self._watching = 0
            try:
                uninstall_handler(signal.SIGINT, handle)
            except KeyboardInterrupt:  # raised by the handler that is being removed
                uninstall_handler(signal.SIGINT, handle)
                raise

    @contextmanager
    def allow(self) -> Iterator[None]:
        """Let a repeated SIGINT raise KeyboardInterrupt in this block on the main thread."""
        if self._main_thread_blocked or not _on_main_thread():
            yield
            return
        try:
            self._main_thread_blocked = True
            yield
        finally:
            self._main_thread_blocked = False

    @contextmanager
    def start_hooks(self) -> Iterator[None]:
        """Let a repeated SIGINT interrupt the start hooks that run in this block."""
        with self._running("on_worker_start"), self.watch(), self.allow():
            yield

    @contextmanager
    def _running(self, kind: str) -> Iterator[None]:
        try:
            self._blocked_in = kind
            yield
        finally:
            self._blocked_in = ""

    def call_stop_hooks(self, hooks: Callable[[], object]) -> None:
        """Call `hooks`, and stop waiting for it after a repeated SIGINT.

        Only the main thread can be interrupted. While that thread waits for another one to drain,
        the hooks run on a daemon thread, which can be abandoned.
        """
        with self._running("on_worker_stop"):
            if self._watching and not _on_main_thread():
                self._call_on_daemon_thread(hooks)
            else:
                with self.watch(), self.allow():
                    hooks()

    def _call_on_daemon_thread(self, hooks: Callable[[], object]) -> None:
        errors: list[BaseException] = []

        def work() -> None:
            # Threads that the hooks start inherit this flag, and must still delay the exit.
            thread._daemonic = False  # type: ignore[attr-defined]  # noqa: SLF001
            try:
                hooks()
            except BaseException as error:  # noqa: BLE001 - raised on the caller's thread
                errors.append(error)

        count, context = self._count, contextvars.copy_context()
        thread = threading.Thread(
            target=context.run, args=(work,), name="embedq-stop-hooks", daemon=True
        )
        thread.start()
        while thread.is_alive():
            if self._count != count:
                _log.warning("interrupted: no longer waiting for the on_worker_stop hooks")
                return
            thread.join(_POLL_S)
        if errors:
            raise errors[0]


def _on_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
