"""Decides whether a put takes part in a transaction of the application's database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from embedq.errors import InvalidOption
from embedq.node.backend import BackendHolder

if TYPE_CHECKING:
    from embedq.outbox.registry import Outboxes


class CurrentTransaction(Protocol):
    """Finds the transaction of a framework in which calls do not name their transaction."""

    def get(self) -> object:
        """Return the caller's connection if it is in a transaction, otherwise None."""

    async def aget(self) -> object:
        """Async variant of `get`."""


class Transactions:
    """Finds the transaction of a put, and holds the outboxes that store such puts.

    Each broker has one. `embedq.outbox` is imported only when an outbox is declared.
    """

    def __init__(self, holder: BackendHolder) -> None:
        self._holder = holder
        #: None unless the application has declared an outbox.
        self.outboxes: Outboxes | None = None
        #: Set by a framework integration after it has declared its outbox.
        self.current: CurrentTransaction | None = None

    def transaction_for(self, argument: object) -> object:
        """Return the transaction of a put with this `transaction` argument, or None."""
        if argument is False:
            return None
        if argument is None:
            return None if self.current is None else self.current.get()
        if self.outboxes is None:
            raise InvalidOption(
                f"transaction= needs an outbox, but {self._holder.label} has none",
                hint="declare one with broker.outbox(), and pass it an SQLAlchemy engine or a "
                "function that opens a connection",
                argument="transaction",
            )
        return argument

    async def atransaction_for(self, argument: object) -> object:
        """Async variant of `transaction_for`."""
        if argument is None and self.current is not None:
            return await self.current.aget()
        return self.transaction_for(argument)
