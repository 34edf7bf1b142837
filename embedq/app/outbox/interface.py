"""The interface through which the rest of a broker uses its outboxes. See `registry.Outboxes`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from embedq.jobs.host import JobOutboxes
from embedq.message import Draft, Receipt

#: The messages of one call, by queue name.
Drafts = Mapping[str, list[Draft]]


class CurrentTransaction(Protocol):
    """Finds the transaction of a framework in which calls do not name their transaction."""

    def get(self) -> object:
        """Return the caller's connection if it is in a transaction, otherwise None."""

    async def aget(self) -> object:
        """Async variant of `get`."""


class DeclaredOutboxes(JobOutboxes, Protocol):
    """The outboxes of one broker."""

    current: CurrentTransaction | None

    def now_ms(self) -> int:
        """Return the broker's time without opening its database file."""

    def insert(self, transaction: object, drafts: Drafts, *, is_job: bool) -> list[Receipt]:
        """Insert messages in the caller's transaction. Return their receipts, queue by queue."""

    async def ainsert(self, transaction: object, drafts: Drafts, *, is_job: bool) -> list[Receipt]:
        """Async variant of `insert`."""

    def pending_queues(self) -> set[str]:
        """Return the queues that have committed, readable rows."""

    def relay_now(self) -> None:
        """Relay the committed rows on this thread, except those of full queues."""

    def relay_in_sandbox(self) -> None:
        """Like `relay_now`, but only if this broker has written rows in the current test."""
