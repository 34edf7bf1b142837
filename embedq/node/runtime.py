"""`Runtime`: how brokers open databases, run handlers and wait for them."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from embedq.clock import Clock, SystemClock
from embedq.limits import Limits
from embedq.node.roles import Node, open_node
from embedq.node.settings import Settings
from embedq.support.imports import imported_module

if TYPE_CHECKING:
    import asyncio

    from embedq.broker.backend import Backend
    from embedq.workers.consumer.registry import Consumers
    from embedq.workers.manager import ConsumerManager


class Runtime:
    """Real databases, and handlers that run in the background.

    `embedq.testing` substitutes a subclass in which the caller that waits runs the handlers.
    """

    #: Whether a stopped broker's backend is closed, so that only a restart can use it again.
    closes_backends = True
    #: Whether handlers run only while their broker is started.
    requires_start = True
    #: Whether an outbox may use the application's own database connection on the caller's thread.
    shares_connections = False
    #: Whether each enqueue runs the due jobs.
    is_eager = False

    def job_queue(self, backend: Backend, name: str) -> str:
        """Return the queue for a call by name. Raises QueueNotFound."""
        from embedq.node.named_calls import find_job_queue  # noqa: PLC0415  # lazy import

        return find_job_queue(backend, name, option="queue= to jobs.named()")

    def job_placement(self, backend: Backend, name: str, queue: str) -> tuple[str, int]:
        """Return the queue and the default priority of a call by name that requests `queue`."""
        return backend.producer_admin.job_placement(name, queue)

    def run_due_jobs(self) -> None:
        """Run the due jobs in the caller, if the runtime is eager."""

    async def arun_due_jobs(self) -> None:
        """Async variant of `run_due_jobs`."""

    def postpone_jobs(self) -> AbstractContextManager[object]:
        """Return a context manager in which `run_due_jobs` does nothing."""
        return nullcontext()

    def open_node(
        self, _owner: object, settings: Settings, clock: Clock | None, limits: Limits, /
    ) -> Node:
        """Open a database. The first argument identifies the broker."""
        return open_node(settings, clock, limits)

    def consumer_manager(
        self, node: Node, consumers: Consumers, loop: asyncio.AbstractEventLoop | None, /
    ) -> ConsumerManager:
        """Return the manager that starts and stops a broker's consumers and services."""
        from embedq.workers.manager import ConsumerManager  # noqa: PLC0415  # loads asyncio

        return ConsumerManager(node.backend, consumers, loop=loop, application=node)

    def prepare_run(self, _join: Callable[[], object], /, *, burst: bool) -> bool:
        """Prepare `Broker.run`, and return whether it ends once no messages are left."""
        return burst

    def wait_time(self) -> float:
        """Return the time in seconds on the clock that the timeout of `prepare_wait` uses."""
        return SystemClock.monotonic()

    def prepare_wait(self, _done: Callable[[], object], timeout: float | None, /) -> float | None:
        """Prepare a wait for handlers, and return how long the caller may block in real time."""
        return timeout

    async def aprepare_wait(
        self, _done: Callable[[], object], timeout: float | None, /
    ) -> float | None:
        """Async variant of `prepare_wait`."""
        return timeout


def django_test_directory() -> str | None:
    """In a run of Django's tests, set `TEST_DIRECTORY`, and return the process's directory."""
    if imported_module("django") is None and imported_module("pytest_django") is None:
        return None
    from embedq.node.django_test_run import is_test_run  # noqa: PLC0415  # lazy import

    if imported_module("django.test.utils") is None and not is_test_run():
        return None
    from embedq.node import django_tests  # noqa: PLC0415  # lazy import

    return django_tests.activate()


def is_django_reloader_parent() -> bool:
    """Return whether this is the parent process of `runserver`, which never reloads its code."""
    reloads = sys.argv[1:2] == ["runserver"] and "--noreload" not in sys.argv
    is_child = os.environ.get("RUN_MAIN") == "true"  # Django's DJANGO_AUTORELOAD_ENV
    return reloads and not is_child and imported_module("django") is not None
