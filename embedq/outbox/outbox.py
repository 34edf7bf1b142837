"""The public Outbox class."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from embedq.access.status_reader import open_reader
from embedq.broker.async_variant import async_variant
from embedq.clock import parse_duration, to_ms
from embedq.errors import EmbedqError, InvalidOption, OutboxError, UsageError, invalid_value
from embedq.names import check_key
from embedq.outbox.context import Context
from embedq.outbox.drivers import CREATE_HINT, is_missing_table
from embedq.outbox.sources import source_of
from embedq.outbox.table import DIALECTS, Dialect, Owner, Table, ddl
from embedq.outbox.transfer import Transfer, check_owner, new_owner
from embedq.policy import Duration
from embedq.storage.read.outbox import OutboxStatus

T = TypeVar("T")
_REMEMBER_MAX_S: Final = 365 * 86_400


class Outbox:
    """A table of messages in the application's database, returned by `Broker.outbox`.

    Its methods open a connection of their own, and raise `OutboxError` if the database fails.

    Attributes:
        name: The name shown in logs, metrics and the dashboard.
        database: The argument of `Broker.outbox`.
    """

    def __init__(self, context: Context, database: object, name: str, remember: Duration) -> None:
        check_key(name, "outbox name")
        seconds = parse_duration(remember, "remember")
        if seconds > _REMEMBER_MAX_S:
            raise invalid_value("remember", remember, "at most 365 days")
        self.name = name
        self.database = database
        self.remember_ms = to_ms(seconds)
        self._context = context
        self._holder = context.holder
        self.source = source_of(database)

    @staticmethod
    def ddl(dialect: Dialect) -> list[str]:
        """Return the SQL statements of `create_table`, for use in a migration.

        Args:
            dialect: "sqlite" or "postgresql".
        """
        if dialect not in DIALECTS:
            raise invalid_value("dialect", dialect, '"sqlite" or "postgresql"')
        return ddl(dialect)

    def create_table(self) -> None:
        """Create the tables `embedq_outbox` and `embedq_outbox_owner` if they do not exist.

        If they exist, this takes no lock and needs no permission to create tables.
        """
        self.connect(Table.create)

    def status(self) -> OutboxStatus:
        """Count the committed rows that have not been relayed. This needs no host."""
        queues, owner = self.connect(lambda table: (table.counts(), table.owner())) or ((), None)
        error = self._owner_error(owner)
        return OutboxStatus(self.name, self._context.now_ms(), tuple(queues), error)

    def _owner_error(self, owner: Owner | None) -> str | None:
        """Return why the broker cannot receive the rows. This does not create its database."""
        holder = self._holder
        if owner is None or self._context.scope:
            return None
        try:
            if holder.current is None and holder.location.is_postgres:
                with suppress(InvalidOption):  # the schema does not exist yet
                    check_owner(owner, open_reader(holder.path).ids, holder.path)
            elif holder.current is not None or Path(holder.path).exists():
                check_owner(owner, holder.view.ids, str(holder.path))
        except EmbedqError as error:
            return str(error).replace("\nhint: ", "; ")
        return None

    def attach(self) -> None:
        """Make this broker's database the one that receives the rows of the outbox.

        The first broker that runs the relay is attached automatically. Call this after replacing
        its database file, or on a copy of the application's database. Stop the previous broker
        first: a row that it has stored but not yet deleted is relayed again.

        Raises:
            UsageError: The broker is in memory or uses a test database.
        """
        if self._context.scope:
            raise UsageError(
                "an outbox cannot be attached to an in-memory broker or to a test database",
                hint="remove the call; such a broker relays the rows that it has written itself",
            )
        owner = new_owner(self._holder.backend)
        self.connect(lambda table: table.set_owner(owner, replace=True))

    acreate_table = async_variant(create_table)
    astatus = async_variant(status)
    aattach = async_variant(attach)

    @property
    def shares_connection(self) -> bool:
        """Whether a test's own connection is used instead of a new one. For internal use."""
        return self._holder.runtime.shares_connections or self.source.in_test_case

    def connect(self, work: Callable[[Table], T], *, is_relay: bool = False) -> T | None:
        """Call `work` with the table on a new connection. For internal use; see `Source.run`."""
        scope = self._context.scope
        run = (
            self.source.run_shared if self.shares_connection and not is_relay else self.source.run
        )
        try:
            return run(lambda connection: work(Table(*connection, scope)))
        except EmbedqError:
            raise
        except Exception as error:
            detail = str(error).strip().partition("\n")[0]
            raise OutboxError(
                f"cannot use the database of outbox {self.name!r}: "
                f"{type(error).__name__}: {detail}",
                hint=CREATE_HINT if is_missing_table(error) else None,
                outbox=self.name,
            ) from error

    def transfer(self, work: Callable[[Transfer], object]) -> None:
        """Call `work` with a transfer on a new connection. For internal use."""
        backend = self._holder.backend
        self.connect(lambda table: work(Transfer(self._holder, backend, table, self.name)))

    def __repr__(self) -> str:
        return f"<Outbox {self.name!r} of {self._holder.label}>"
