"""`Outboxes`: the outboxes of one broker, as queues, jobs, `join` and the sandbox use them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain, count
from types import SimpleNamespace
from typing import Any, TypeVar, cast

from embedq import tracing
from embedq.broker.backend import Backend
from embedq.broker.jobs.calls import job_name
from embedq.broker.puts.encoding import body_too_large, row_from_draft
from embedq.errors import JobNotFound, OutboxNotAttached
from embedq.message import Draft, Receipt
from embedq.node.backend import BackendHolder
from embedq.outbox import transactions
from embedq.outbox.context import Context
from embedq.outbox.lookups import Lookup
from embedq.outbox.outbox import Outbox
from embedq.outbox.relay import Relays
from embedq.outbox.rows import NewRow, decode_message, new_rows
from embedq.outbox.sources import database_name, engine_of, is_same_database
from embedq.outbox.table import Table
from embedq.outbox.transfer import Transfer, check_owner
from embedq.policy import Duration
from embedq.storage.read.jobs import JobRecord
from embedq.support.executors import to_thread_or_here
from embedq.support.fork import on_fork
from embedq.workers.services import ServiceFactory

T = TypeVar("T")
_log = logging.getLogger("embedq.outbox")

#: The messages of one call, by queue name.
Drafts = Mapping[str, list[Draft]]


def _name_for(database: object, declared: Mapping[str, Outbox]) -> str:
    """Return the first default name that no other database has."""
    names = chain(["default"], (f"default-{number}" for number in count(2)))
    taken = {x.name for x in declared.values() if not is_same_database(x.database, database)}
    return next(name for name in names if name not in taken)


class Outboxes(ServiceFactory):
    """The declared outboxes. It also creates the service that runs their relays."""

    def __init__(self, holder: BackendHolder) -> None:
        self.holder = holder
        self._outboxes: dict[str, Outbox] = {}
        #: The scope in which each outbox without a `name` was declared, by its default name.
        self._unnamed: dict[str, str] = {}
        #: The relays of the current or last run.
        self._relays: Relays | None = None
        self._context = Context(holder)
        self._written_scope: str | None = None
        #: The SQLAlchemy engines that have written rows in that sandbox. None is any other driver.
        self._written_engines: set[object] = set()
        #: The names of the databases that transactions have used.
        self._checked: set[str | None] = {None}
        on_fork(self)

    def add(self, database: object, name: str | None, remember: Duration) -> Outbox:
        """Declare an outbox. The caller holds the broker's lock. See `Broker.outbox`."""
        kept, scope = dict(self._outboxes), self._context.scope
        for earlier, earlier_scope in self._unnamed.items() if name is None else ():
            if earlier_scope != scope:
                del kept[earlier]  # the database of a test replaces those of the application
        key = _name_for(database, kept) if name is None else name
        outbox = Outbox(self._context, database, key, remember)
        is_replaced = key in kept and not is_same_database(kept[key].database, database)
        if is_replaced and not scope:
            _log.warning(
                "outbox %r was declared again, which replaces the earlier declaration; "
                "to use several databases, give each outbox its own name=",
                key,
            )
        self._outboxes = {**kept, key: outbox}
        self._unnamed = {n: x for n, x in self._unnamed.items() if n in kept and n != key}
        if name is None:
            self._unnamed[key] = scope
        if self._relays is not None:
            self._relays.start()
        return outbox

    def now_ms(self) -> int:
        """Return the broker's time without opening its database file."""
        return self._context.now_ms()

    # The relays

    def create_service(self, backend: Backend) -> Relays:
        """Return the relays for a run of the broker."""
        self._relays = Relays(self.holder, backend, lambda: self._outboxes.values())  # noqa: PLW0108
        return self._relays

    def forked_in_child(self) -> None:
        """Forget the parent's relays."""
        self._relays = None

    def relay_now(self) -> None:
        """Relay the committed rows on this thread, except those of full queues."""
        for outbox in self._with_rows():
            outbox.transfer(Transfer.move_all)

    def _with_rows(self) -> list[Outbox]:
        """Return the outboxes that can have rows, so that a sandbox needs no other database."""
        outboxes, written = list(self._outboxes.values()), set(self._written_engines)
        if not written or None in written or self._written_scope != self._context.scope:
            return outboxes
        used = [each for each in outboxes if engine_of(each.database) in written]
        return used if written == {engine_of(each.database) for each in used} else outboxes

    def relay_in_sandbox(self) -> None:
        """Like `relay_now`, but only if this broker has written rows in the current test."""
        if self._written_scope == self._context.scope:
            self.relay_now()

    # Enqueueing

    def insert(self, transaction: object, drafts: Drafts, *, is_job: bool) -> list[Receipt]:
        """Insert messages in the caller's transaction. Return their receipts, queue by queue."""
        with self._rows(drafts, is_job=is_job) as (rows, receipts):
            if rows:
                self._inserted(transactions.insert(transaction, rows, self._databases()))
        return receipts

    async def ainsert(self, transaction: object, drafts: Drafts, *, is_job: bool) -> list[Receipt]:
        """Async variant of `insert`."""
        with self._rows(drafts, is_job=is_job) as (rows, receipts):
            if rows:
                self._inserted(await transactions.ainsert(transaction, rows, self._databases()))
        return receipts

    def _databases(self) -> list[object]:
        return [outbox.database for outbox in self._outboxes.values()]

    def _inserted(self, transaction: object) -> None:
        """Notify the relays, record a test's transaction, and warn once if there is no relay."""
        if (relays := self._relays) is not None:
            relays.expect_commit()
        if self._written_scope:
            for outbox in self._outboxes.values():
                outbox.source.record_test_transaction(transaction)
        if self._context.in_sandbox:
            self._written_engines |= {engine_of(transaction)}
        runtime = self.holder.runtime
        if runtime.is_eager and getattr(transaction, "in_atomic_block", False):
            cast("Any", transaction).on_commit(runtime.run_due_jobs)  # a connection of Django
        if (name := database_name(transaction)) in self._checked:
            return
        self._checked.add(name)
        declared = list(map(database_name, self._databases()))
        if name not in declared and None not in declared:
            _log.warning(
                "a message was inserted in database %r, but no outbox is declared for that "
                "database, so this process will not relay it; use a session of %s, or "
                "declare another outbox with broker.outbox(engine)",
                name,
                " or ".join(map(repr, declared)),
            )

    def _relay_test_case(self) -> None:
        """Relay the rows of a Django TestCase, which the relay's connection cannot see."""
        for outbox in self._outboxes.values():
            if outbox.source.in_test_case and not self._context.in_sandbox:
                outbox.transfer(Transfer.move_all)

    @contextmanager
    def _rows(
        self, drafts: Drafts, *, is_job: bool
    ) -> Iterator[tuple[Sequence[NewRow], list[Receipt]]]:
        """Yield the rows and their receipts, in a send span for each queue."""
        rows: list[NewRow] = []
        receipts: list[Receipt] = []
        scope, now, limits = self._context.scope, self.now_ms(), self.holder.limits
        if scope != self._written_scope:
            self._written_scope, self._written_engines = scope, set()
        with ExitStack() as stack:
            for queue, messages in drafts.items():
                size = max([len(message.body) for message in messages], default=0)
                if size > limits.body_bytes:
                    raise body_too_large(SimpleNamespace(name=queue), size, limits)
                traced = stack.enter_context(tracing.send_span(queue, messages, limits))
                added = new_rows(scope, queue, messages, now, is_job=is_job)
                traced += [Receipt(row["key"], 0) for row in added]
                rows += added
                receipts += traced
            yield rows, receipts

    # Rows that have not been relayed

    def call(
        self, query: Callable[[], T], deadline: float, is_needed: Callable[[], bool] | None = None
    ) -> T | None:
        """Return the result of a query of the outboxes, or raise TimeoutError. See `Lookup`."""
        if self._shares_connection():
            return query()
        return Lookup(self, query, deadline, is_needed).wait()

    async def acall(
        self, query: Callable[[], T], deadline: float, is_needed: Callable[[], bool] | None = None
    ) -> T | None:
        """Async variant of `call`."""
        if self._shares_connection():
            return await to_thread_or_here(query)
        return await Lookup(self, query, deadline, is_needed).await_result()

    def _shares_connection(self) -> bool:
        return any(outbox.shares_connection for outbox in self._outboxes.values())

    def pending_queues(self) -> set[str]:
        """Return the queues that have committed, readable rows."""
        if self._context.in_sandbox and self._written_scope != self._context.scope:
            return set()  # a sandbox must not need a database that the test does not use
        self._relay_test_case()

        def queues(table: Table) -> list[str]:
            found = list(table.queues())
            if found and not table.scope:
                backend = self.holder.backend
                check_owner(table.owner(), backend.ids, backend.path)
            return found

        return {name for each in self._with_rows() for name in each.connect(queues) or ()}

    def pending_job(self, key: str) -> JobRecord | None:
        """Describe a call whose row is committed. The record's seq is 0."""
        self._relay_test_case()
        for outbox in self._with_rows():
            if (found := outbox.connect(lambda table: table.find(key))) is None:
                continue
            queue, enqueued, stored = found
            message = decode_message(key, stored)
            row = row_from_draft(message.draft, self.now_ms())
            if message.is_job:
                return JobRecord(
                    seq=0,
                    name=job_name(row.body),
                    queue=queue,
                    state="queued" if row.due is None else "delayed",
                    priority=row.priority,
                    headers=row.headers,
                    body=row.body,
                    attempts=0,
                    enqueued=enqueued,
                    due=message.draft.available_at_ms,
                    started=None,
                    finished=None,
                    reason="",
                )
        self._check_receiver(key)
        return None

    def _check_receiver(self, key: str) -> None:
        """Raise JobNotFound for an unknown call if another broker receives an outbox's rows."""
        view = self.holder.view
        if self._context.scope or view.outbox_job(key) is not None:
            return
        for outbox in self._outboxes.values():
            try:
                check_owner(outbox.connect(Table.owner), view.ids, str(self.holder.path))
            except OutboxNotAttached as error:
                raise JobNotFound(
                    f"job {key} is not in this broker's database, which receives no calls from "
                    f"outbox {outbox.name!r}: {error.message}",
                    hint=f"if the call was committed, that broker runs it; {error.hint}",
                    id=key,
                ) from error

    def relay_job(self, key: str) -> None:
        """Relay a committed call and the earlier rows of its queue now, or raise QueueFull."""
        for outbox in self._with_rows():
            outbox.transfer(lambda transfer: transfer.move_through(key))
        self._check_receiver(key)

    def cancel(self, key: str) -> None:
        """Cancel a call, unless it has been relayed."""
        for outbox in self._with_rows():
            outbox.transfer(lambda transfer: transfer.cancel(key))
        self._check_receiver(key)
