"""The interface shared by the host's `Engine` and a client's `RemoteEngine`.

Queues and groups are handles. Pass a handle only to the backend that returned it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

from embedq.broker.claims.claim import ClaimResult
from embedq.broker.core import Core
from embedq.broker.settlement.settle import SettlePairs
from embedq.broker.state import GroupUse, Lease, LivenessCheck, Waiter
from embedq.envelope.ids import MessageIds
from embedq.limits import Limits
from embedq.message import Draft, Receipt
from embedq.policy import QueuePolicy
from embedq.telemetry.events import Events

if TYPE_CHECKING:
    from embedq.broker.admin import Admin
    from embedq.broker.producer_admin.admin import ProducerAdmin

#: Whether a client's async requests wait for a host without a timeout. The next host recognizes a
#: put that is still pending, but would store a repeated one again.
waits_for_host: Final = ContextVar("waits_for_host", default=False)


class QueueHandle(Protocol):
    """A queue. In a client, the values are a cached copy of the host's."""

    #: Set in a client whose recreated or restored database lacks it.
    is_lost: bool

    @property
    def id(self) -> int:
        """The queue's id in the store."""

    @property
    def name(self) -> str:
        """The queue name."""

    @property
    def policy(self) -> QueuePolicy:
        """The queue's settings."""

    @property
    def paused(self) -> bool:
        """Whether deliveries are paused."""

    @property
    def groups(self) -> Sequence[GroupHandle]:
        """The queue's groups."""


class GroupHandle(Protocol):
    """A consumer group."""

    is_lost: bool
    max_attempts_override: int | None
    use: GroupUse

    @property
    def id(self) -> int:
        """The group's id in the store."""

    @property
    def name(self) -> str:
        """The group name."""

    @property
    def queue(self) -> QueueHandle:
        """The group's queue."""


class Backend(Protocol):
    """A local or remote engine. All methods are thread-safe; `Engine` documents the details."""

    redact: Callable[[str], str] | None
    monotonic: Callable[[], float]

    @property
    def listener_session(self) -> int:
        """The `session` to pass when claiming for a listener client. Always 0 in a client."""

    @property
    def ids(self) -> MessageIds:
        """The converter between seqs and message ids."""

    @property
    def limits(self) -> Limits:
        """The limits in effect."""

    @property
    def events(self) -> Events:
        """The event dispatcher."""

    @property
    def path(self) -> str:
        """The database path."""

    @property
    def admin(self) -> Admin:
        """The administrative operations."""

    @property
    def producer_admin(self) -> ProducerAdmin:
        """The part of `admin` that a producer needs, which does not import the rest."""

    @property
    def local_engine(self) -> Core | None:
        """The engine if this backend calls it directly, or None if it uses a connection."""

    @property
    def key_file(self) -> str | None:
        """The absolute path of a TCP client's secret key, which its worker processes also use."""

    @property
    def host_pid(self) -> int | None:
        """The host's process id, or None while a client is disconnected."""

    @property
    def handshakes(self) -> int:
        """How often a client has connected or reconnected. Always 0 in the host."""

    @property
    def failure(self) -> Exception | None:
        """The error that has permanently stopped this backend, if any."""

    def wait_for_job(self, seq: int, timeout: float) -> None:
        """Wait until a job finishes, for at most `timeout` seconds or one minute."""

    def watch_job(self, seq: int, seen: bytes, timeout: float) -> bool:
        """Wait for a change of a job. See `Admin.job_watch`."""

    def now_ms(self) -> int:
        """Return the host's wall-clock time in milliseconds."""

    def declare(self, name: str, changes: Mapping[str, object]) -> Any:
        """Return a queue, creating it if necessary, and update the given policy fields."""

    def existing_queue(self, name: str) -> Any:
        """Return an existing queue, or raise QueueNotFound."""

    def group(self, queue: Any, name: str = ..., start: str = ...) -> Any:
        """Return a consumer group, creating it if necessary."""

    def existing_group(self, queue: Any, name: str) -> Any:
        """Return an existing group, or raise GroupNotFound."""

    def set_max_attempts(
        self, group: Any, limit: int | None, jobs: Mapping[str, int | None] | None = ...
    ) -> None:
        """Declare this process's limits for a group. See `Admin.set_attempt_limits`."""

    def put(self, queue: Any, body: bytes, kind: int = ...) -> int:
        """Store a plain message; return its seq once it is durable."""

    def put_many(self, queue: Any, bodies: Sequence[bytes], kind: int = ...) -> range:
        """Store plain messages in one transaction."""

    def put_drafts(
        self, queue: Any, drafts: Sequence[Draft], timeout: float | None = ...
    ) -> list[Receipt]:
        """Store messages with options, waiting up to `timeout` seconds for capacity."""

    def aput(self, queue: Any, body: bytes, kind: int = ...) -> Awaitable[int]:
        """Async variant of `put`."""

    async def aput_drafts(
        self, queue: Any, drafts: Sequence[Draft], timeout: float | None = ...
    ) -> list[Receipt]:
        """Async variant of `put_drafts`."""

    def put_batches(
        self, batches: Sequence[tuple[Any, Sequence[Draft]]], timeout: float | None = ...
    ) -> list[Receipt]:
        """Like `put_drafts`, for several queues in one transaction."""

    async def aput_batches(
        self, batches: Sequence[tuple[Any, Sequence[Draft]]], timeout: float | None = ...
    ) -> list[Receipt]:
        """Async variant of `put_batches`."""

    def wait_claim(self, group: Any, most: int = ..., timeout: float | None = ...) -> list[Lease]:
        """Lease up to `most` messages, waiting up to `timeout` seconds for the first."""

    async def await_claim(
        self, group: Any, most: int = ..., timeout: float | None = ...
    ) -> list[Lease]:
        """Async variant of `wait_claim`."""

    def settle_and_claim(
        self,
        group: Any,
        pairs: SettlePairs = ...,
        limit: int = ...,
        *,
        timeout: float | None = ...,
        waiter: Waiter | None = ...,
        auto_renew: LivenessCheck | bool = ...,
    ) -> ClaimResult:
        """Settle deliveries and claim the next messages in one commit."""

    async def asettle_and_claim(
        self,
        group: Any,
        pairs: SettlePairs = ...,
        limit: int = ...,
        *,
        timeout: float | None = ...,
        session: int | None = ...,
        auto_renew: LivenessCheck | bool = ...,
    ) -> ClaimResult:
        """Async variant of `settle_and_claim`."""

    def settle(self, pairs: SettlePairs) -> list[Lease]:
        """Settle deliveries and return the stale leases."""

    async def asettle(self, pairs: SettlePairs) -> list[Lease]:
        """Async variant of `settle`."""

    async def acall(self, method: str, *args: Any) -> Any:
        """Call an idempotent `Admin` method without blocking the event loop."""

    def extend(self, lease: Lease, seconds: float) -> None:
        """Move a lease's deadline to `seconds` from now. Raises StaleLease if it is stale."""

    def auto_renew(self, lease: Lease, alive: Callable[[], bool]) -> None:
        """Renew a lease at each deadline while `alive()` returns true."""

    def stop_auto_renew(self, lease: Lease) -> None:
        """Stop renewing a lease."""

    def refresh_leases(self) -> None:
        """Bring `Lease.is_held` up to date, unless the host is unavailable."""

    def cancel_wait(self, *waiters: Waiter) -> None:
        """Cancel waiters, so that their current and future claims return immediately."""

    def set_stopping(self, *, stopping: bool) -> None:
        """Set whether this process is shutting down, and so must not wait long for a server."""

    def record_crashes(self) -> None:
        """Enable the crash log for this process, if the backend supports one."""

    def abort(self, component: str, error: BaseException) -> None:
        """Fail the broker because the internal thread `component` cannot continue."""

    def announce(self) -> None:
        """Emit the startup events."""

    def close(self) -> None:
        """Release all leases and close the backend. Idempotent."""
