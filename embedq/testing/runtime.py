"""The runtime that a sandbox gives to all brokers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from embedq.app.broker import all_brokers
from embedq.app.running.process_reporter import ProcessReporter
from embedq.broker.backend import Backend
from embedq.clock import Clock
from embedq.limits import Limits
from embedq.node.roles import Node
from embedq.node.runtime import Runtime
from embedq.node.settings import Settings
from embedq.testing.database import SandboxEngine, SandboxHooks, SandboxHost
from embedq.testing.loops import POSTPONES_JOBS
from embedq.testing.worker_hooks import WorkerHooks
from embedq.workers.consumer.registry import Consumers
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.hooks.hooks import Hooks
from embedq.workers.manager import ConsumerManager
from embedq.workers.services import Service, ServiceFactory


class SandboxRuntime(Runtime):
    """In-memory databases, and handlers that run on the thread of the caller that waits."""

    closes_backends = False
    requires_start = False
    shares_connections = True

    def __init__(
        self, sandbox: SandboxHooks, clock: Clock, worker_of: Callable[[Hooks], WorkerHooks]
    ) -> None:
        self._worker_of = worker_of
        self._sandbox = sandbox
        self._clock = clock
        self.engines: dict[object, SandboxEngine] = {}

    def job_queue(self, backend: Backend, name: str) -> str:
        """Return the job's declared queue, or its name if the test has not imported the job."""
        for broker in reversed(all_brokers()):
            for spec in broker.consumers:
                if name in (spec.jobs or ()) and broker.backend is backend:
                    return spec.queue
        return name

    def job_placement(self, backend: Backend, name: str, queue: str) -> tuple[str, int]:
        """Return the placement of a call by name, using the jobs that the test has imported."""
        for broker in reversed(all_brokers()):
            is_declared = any(name in (spec.jobs or ()) for spec in broker.consumers)
            if is_declared and broker.backend is backend and (job := broker.jobs.declared(name)):
                if job.needs_own_queue and _runs_only_other_jobs(backend, queue, name):
                    queue = job.queue
                return queue, job.options.priority or 0
        return queue, 0

    def run_due_jobs(self) -> None:
        """Run the due jobs, unless the caller is a handler, which must finish first."""
        if self.is_eager and not POSTPONES_JOBS.get():
            self._sandbox.run_due_jobs()

    async def arun_due_jobs(self) -> None:
        """Async variant of `run_due_jobs`."""
        if self.is_eager and not POSTPONES_JOBS.get():
            await self._sandbox.arun_due_jobs()

    @contextmanager
    def postpone_jobs(self) -> Iterator[None]:
        """Keep `run_due_jobs` from running jobs in the block."""
        token = POSTPONES_JOBS.set(True)
        try:
            yield
        finally:
            POSTPONES_JOBS.reset(token)

    def open_node(
        self, owner: object, settings: Settings, _clock: Clock | None, limits: Limits, /
    ) -> SandboxHost:
        """Return a broker's database. Brokers with the same file path share one."""
        key = owner if settings.location.is_memory else settings.path
        if key not in self.engines:
            self.engines[key] = SandboxEngine(self._sandbox, self._clock, limits)
        return SandboxHost(self.engines[key])

    def consumer_manager(
        self, node: Node, consumers: Consumers, loop: asyncio.AbstractEventLoop | None, /
    ) -> ConsumerManager:
        """Return a manager that starts no threads."""
        if loop is None or not consumers.hooks.uses_loop:
            return _IdleManager(node, loop, Hooks(), None)
        return _IdleManager(node, loop, consumers.hooks, self._worker_of(consumers.hooks))

    def prepare_run(self, join: Callable[[], object], /, *, burst: bool) -> bool:
        """Handle all messages now, so that `Broker.run` returns immediately."""
        del burst
        join()
        return True

    def wait_time(self) -> float:
        """Return the virtual time."""
        return self._clock.time()

    def prepare_wait(self, done: Callable[[], object], timeout: float | None, /) -> float:
        """Complete the wait in virtual time."""
        self._sandbox.run_until(done, timeout)
        return 0

    async def aprepare_wait(self, done: Callable[[], object], timeout: float | None, /) -> float:
        """Async variant of `prepare_wait`."""
        await self._sandbox.arun_until(done, timeout)
        return 0


class _IdleManager(ConsumerManager):
    def __init__(
        self,
        node: Node,
        loop: asyncio.AbstractEventLoop | None,
        hooks: Hooks,
        worker: WorkerHooks | None,
    ) -> None:
        super().__init__(node.backend, loop=loop, application=node)
        self.hooks = hooks
        #: Set if async hooks use the application's loop, which can end before the sandbox.
        self._worker = worker

    def run_start_hooks(self) -> None:
        """Do nothing, because the sandbox calls them before the first handler."""

    async def arun_start_hooks(self) -> None:
        """Start the hooks that use the application's loop."""
        if self._worker is not None:
            await self._worker.astart()

    def run_stop_hooks(self) -> None:
        """Stop the hooks that use the application's loop."""
        if self._worker is not None and not self._blocks_hooks():
            self._worker.stop()

    def add(self, spec: ConsumerSpec, replaces: Sequence[ConsumerSpec] = ()) -> None:
        """Do nothing, because the sandbox calls the handlers."""

    def add_service(self, service: Service | ServiceFactory) -> None:
        """Start only the process reporter, which needs no thread in a host."""
        if isinstance(service, ProcessReporter):
            super().add_service(service)


def _runs_only_other_jobs(backend: Backend, queue: str, name: str) -> bool:
    """Return whether the latest broker that has jobs in `queue` does not declare `name` there."""
    for broker in reversed(all_brokers()):
        for spec in broker.consumers:
            if spec.queue == queue and spec.router is not None and broker.backend is backend:
                return name not in spec.router.members
    return False
