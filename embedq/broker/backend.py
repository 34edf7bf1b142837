"""The interface shared by the host's `Engine` and a client's `RemoteEngine`.

Queues and groups are handles. Pass a handle only to the backend that returned it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from embedq.broker.admin import Admin
from embedq.broker.claim import ClaimResult
from embedq.broker.settle import SettlePairs
from embedq.broker.state import Lease, Waiter
from embedq.events import Events
from embedq.ids import MessageIds
from embedq.limits import Limits
from embedq.message import Draft, Receipt
from embedq.policy import QueuePolicy


class QueueHandle(Protocol):
    """A queue."""

    @property
    def id(self) -> int:
        """Its number in the store."""

    @property
    def name(self) -> str:
        """Its name."""

    @property
    def policy(self) -> QueuePolicy:
        """Its settings, as they are known here."""

    @property
    def paused(self) -> bool:
        """Whether nothing is delivered from it, as far as is known here."""

    @property
    def groups(self) -> Sequence[GroupHandle]:
        """The groups that are known here."""


class GroupHandle(Protocol):
    """A consumer group. `limit`: attempts of a message that does not say, set by its consumer."""

    max_attempts_override: int | None

    @property
    def id(self) -> int:
        """Its number in the store."""

    @property
    def name(self) -> str:
        """Its name."""

    @property
    def queue(self) -> QueueHandle:
        """Its queue."""


class Backend(Protocol):
    """A desk. Every method is safe to call from any thread; those for coroutines never block."""

    redact: Callable[[str], str] | None
    monotonic: Callable[[], float]

    @property
    def listener_session(self) -> int:
        """The session of deliveries to clients of listeners; 0 where the host is another process.

        Claims name it; a host elsewhere is told by a word in the request.
        """

    @property
    def ids(self) -> MessageIds:
        """Makes message ids of seqs, and the other way round."""

    @property
    def limits(self) -> Limits:
        """The bounds that hold."""

    @property
    def events(self) -> Events:
        """The hub of events."""

    @property
    def path(self) -> str:
        """Where the database is."""

    @property
    def admin(self) -> Admin:
        """Everything but the handling of messages."""

    def now_ms(self) -> int:
        """Return the host's wall clock in milliseconds."""

    def declare(self, name: str, changes: Mapping[str, object]) -> Any:
        """Create a queue, or change what is said about it."""

    def existing_queue(self, name: str) -> Any:
        """Return a queue that exists. Raises QueueNotFound."""

    def group(self, queue: Any, name: str = ..., start: str = ...) -> Any:
        """Return a group, creating it if need be."""

    def existing_group(self, queue: Any, name: str) -> Any:
        """Return a group that exists. Raises GroupNotFound."""

    def set_max_attempts(self, group: Any, limit: int) -> None:
        """Bound the attempts of messages of a group that do not say; 0 is endless."""

    def put(self, queue: Any, body: bytes, kind: int = ...) -> int:
        """Store a plain message; return its seq once it is durable."""

    def put_many(self, queue: Any, bodies: Sequence[bytes], kind: int = ...) -> range:
        """Store plain messages in one transaction."""

    def put_drafts(
        self, queue: Any, drafts: Sequence[Draft], timeout: float | None = ...
    ) -> list[Receipt]:
        """Store messages of any kind; wait up to `timeout` seconds for room."""

    def aput(self, queue: Any, body: bytes, kind: int = ...) -> Awaitable[int]:
        """Do the same as `put`, from a coroutine."""

    async def aput_drafts(
        self, queue: Any, drafts: Sequence[Draft], timeout: float | None = ...
    ) -> list[Receipt]:
        """Do the same as `put_drafts`, from a coroutine."""

    def wait_claim(self, group: Any, most: int = ..., timeout: float | None = ...) -> list[Lease]:
        """Lease up to `limit` messages; wait for the first one."""

    async def await_claim(
        self, group: Any, most: int = ..., timeout: float | None = ...
    ) -> list[Lease]:
        """Do the same as `wait_claim`, from a coroutine."""

    def settle_and_claim(
        self,
        group: Any,
        pairs: SettlePairs = ...,
        limit: int = ...,
        *,
        timeout: float | None = ...,
        waiter: Waiter | None = ...,
        auto_renew: bool = ...,
    ) -> ClaimResult:
        """Settle deliveries and claim the next ones together."""

    async def asettle_and_claim(
        self,
        group: Any,
        pairs: SettlePairs = ...,
        limit: int = ...,
        *,
        timeout: float | None = ...,
        session: int | None = ...,
        auto_renew: bool = ...,
    ) -> ClaimResult:
        """Do the same as `settle_and_claim`, from a coroutine."""

    def settle(self, pairs: SettlePairs) -> list[Lease]:
        """Settle deliveries; return those that no longer counted."""

    async def asettle(self, pairs: SettlePairs) -> list[Lease]:
        """Do the same as `settle`, from a coroutine."""

    def extend(self, lease: Lease, seconds: float) -> None:
        """Let a lease end `seconds` from now. Raises StaleLease."""

    def auto_renew(self, lease: Lease, alive: Callable[[], bool]) -> None:
        """Renew a lease for as long as `alive()` says so."""

    def stop_auto_renew(self, lease: Lease) -> None:
        """Renew a lease no more."""

    def cancel_wait(self, *waiters: Waiter) -> None:
        """Let waiters wait no more."""

    def record_crashes(self) -> None:
        """Let a crash of this process be written down, where that is of use."""

    def abort(self, component: str, error: BaseException) -> None:
        """Fail the broker because the internal thread `component` cannot continue."""

    def announce(self) -> None:
        """Tell that the desk is open."""

    def close(self) -> None:
        """Give back what is held and end. Safe to call twice."""
