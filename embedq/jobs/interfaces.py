"""The interface through which jobs use their broker."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from embedq.message import Draft, Receipt
from embedq.policy import Duration

if TYPE_CHECKING:
    from embedq.access.view import View
    from embedq.broker.backend import Backend
    from embedq.broker.redaction.redaction import Redact
    from embedq.broker.redaction.redaction_rules import Rule
    from embedq.limits import Limits
    from embedq.storage.read.jobs import JobRecord
    from embedq.telemetry.propagation import Variables
    from embedq.workers.consumer.spec import ConsumerSpec
    from embedq.workers.manager import ConsumerManager
    from embedq.workers.services import ServiceFactory

T = TypeVar("T")

#: By queue name: the bodies of some calls, and the options of `Queue.put` for each.
Batches = Mapping[str, tuple[list[bytes], list[Mapping[str, Any]]]]


class BatchProducer(Protocol):
    """Stores calls in several queues in one commit."""

    def put(self, batches: Batches, timeout: Duration | None) -> list[Receipt]:
        """Return the receipts of the first queue, followed by those of the next."""

    async def aput(self, batches: Batches, timeout: Duration | None) -> list[Receipt]:
        """Async variant of `put`."""

    def put_in_outbox(
        self, batches: Batches, timeout: Duration | None, transaction: object
    ) -> list[Receipt]:
        """Like `put`, but insert the calls in a transaction of the application's database."""

    async def aput_in_outbox(
        self, batches: Batches, timeout: Duration | None, transaction: object
    ) -> list[Receipt]:
        """Async variant of `put_in_outbox`."""

    def templates(self, queue: str, options: Sequence[Mapping[str, Any]]) -> list[Draft]:
        """Declare a queue, and return a draft without a body for each set of options."""


class JobOutboxes(Protocol):
    """The part of `Outboxes` that jobs depend on."""

    def pending_job(self, key: str) -> JobRecord | None:
        """Describe a call whose row is committed and not relayed yet."""

    def relay_job(self, key: str) -> None:
        """Relay a committed call now."""

    def cancel(self, key: str) -> None:
        """Cancel a call, unless it has been relayed."""

    def call(
        self, query: Callable[[], T], deadline: float, is_needed: Callable[[], bool] | None = None
    ) -> T | None:
        """Return the result of a query of the outboxes, or raise TimeoutError at `deadline`."""

    async def acall(
        self, query: Callable[[], T], deadline: float, is_needed: Callable[[], bool] | None = None
    ) -> T | None:
        """Async variant of `call`."""


class JobRuntime(Protocol):
    """The part of `Runtime` that jobs depend on."""

    requires_start: bool
    is_eager: bool

    def job_queue(self, backend: Backend, name: str) -> str:
        """Return the queue for a call by name."""

    def job_placement(self, backend: Backend, name: str, queue: str) -> tuple[str, int]:
        """Return the queue and the default priority of a call by name that requests `queue`."""

    def run_due_jobs(self) -> None:
        """Run the due jobs in the caller, if the runtime is eager."""

    async def arun_due_jobs(self) -> None:
        """Async variant of `run_due_jobs`."""

    def wait_time(self) -> float:
        """Return the time in seconds on the clock that the timeout of `prepare_wait` uses."""

    def prepare_wait(self, done: Callable[[], object], timeout: float | None, /) -> float | None:
        """Prepare a wait for handlers, and return how long the caller may block in real time."""

    async def aprepare_wait(
        self, done: Callable[[], object], timeout: float | None, /
    ) -> float | None:
        """Async variant of `prepare_wait`."""


class JobSettings(Protocol):
    """The part of `Settings` that jobs depend on."""

    @property
    def redact(self) -> Redact | None:
        """The application's function that removes secrets from text."""

    @property
    def job_logs(self) -> str:
        """The level from which jobs store their log records, or "off"."""


class JobHolder(Protocol):
    """The part of `BackendHolder` that jobs depend on."""

    limits: Limits
    runner: ConsumerManager | None
    job_queues: set[str]
    variables: Variables
    job_parameters: dict[str, Callable[[], Sequence[str]]]

    @property
    def runtime(self) -> JobRuntime:
        """Runs the handlers, in the background or in a sandbox."""

    @property
    def current(self) -> object:
        """The open host or client, or None while the database is closed."""

    @property
    def settings(self) -> JobSettings:
        """The effective settings."""

    @property
    def path(self) -> str:
        """The database path."""

    @property
    def view(self) -> View:
        """Reads the database, also after the broker has stopped."""

    def redaction_rules(self) -> list[Rule]:
        """Return the rules for the broker's redaction settings and jobs."""

    def store_redaction(self, backend: Backend) -> None:
        """Store the redaction rules for other processes."""

    def forget_queue(self, name: str, *, deleted: bool = False) -> None:
        """Remove the declaration of a queue."""


class JobTransactions(Protocol):
    """The part of `Transactions` that jobs depend on."""

    @property
    def outboxes(self) -> JobOutboxes | None:
        """None unless the application has declared an outbox."""

    def transaction_for(self, argument: object) -> object:
        """Return the transaction of a put with this `transaction` argument, or None."""

    async def atransaction_for(self, argument: object) -> object:
        """Async variant of `transaction_for`."""


class JobBroker(Protocol):
    """The part of `Broker` that jobs depend on."""

    @property
    def holder(self) -> JobHolder:
        """The settings, the declarations and the state of the database."""

    @property
    def transactions(self) -> JobTransactions:
        """The outboxes, and the transaction that a call takes part in."""

    @property
    def backend(self) -> Backend:
        """The local or remote engine."""

    @property
    def consumers(self) -> Iterable[ConsumerSpec]:
        """The registered consumers."""

    def queue(self, name: str, *, retain: Duration | None = ...) -> Any:  # noqa: ANN401
        """Declare a queue."""

    def add_consumer(self, spec: ConsumerSpec) -> None:
        """Register a consumer."""

    def add_service(self, service: ServiceFactory) -> None:
        """Register a background service."""
