"""Transfer of outbox rows to a broker: select, put, delete.

No transaction of the application's database is open during a call to the broker. Any number of
transfers can run at the same time; `embedq.broker.puts.outbox` explains why each row is
stored once.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.puts.encoding import truncate_text
from embedq.envelope.ids import MessageIds
from embedq.errors import EmbedqError, InvalidPayload, OutboxNotAttached, QueueFull, QueueNotFound
from embedq.limits import MIB
from embedq.names import check_queue_name
from embedq.node.backend import BackendHolder
from embedq.outbox.rows import decode_message
from embedq.outbox.table import Owner, Table
from embedq.storage.read.outbox import OutboxMessage
from embedq.support.executors import ThreadPool

_log = logging.getLogger("embedq.outbox")

BATCH_ROWS: Final = 2_000
#: Bounds the time for which the backlog of one queue delays the other queues.
_BATCHES_PER_PASS: Final = 8
_BATCH_BYTES: Final = 4 * MIB


def new_owner(backend: Backend) -> Owner:
    """Return the owner record for a broker, with a new outbox id."""
    path = truncate_text(backend.path)
    return Owner(os.urandom(8).hex(), _fingerprint(backend.ids), path)


def _fingerprint(ids: MessageIds) -> str:
    return ids.encode(0)  # depends on the database's secret key, but does not reveal it


def check_owner(owner: Owner | None, ids: MessageIds, path: str) -> None:
    """Raise OutboxNotAttached if an outbox belongs to another database than the one at `path`."""
    if owner is None or owner.broker in map(_fingerprint, (ids, *ids.earlier)):
        return  # a running client keeps its outbox if its database is recreated
    message = f"the outbox belongs to another embedq database, which was at {owner.path!r}"
    if owner.path == path:
        message += "; that database has been replaced, or it is on another machine"
    raise OutboxNotAttached(message, path=owner.path)


class Transfer:
    """Moves the rows of one table to one backend."""

    def __init__(self, holder: BackendHolder, backend: Backend, table: Table, name: str) -> None:
        self._holder = holder
        self._backend = backend
        self._table = table
        self._name = name
        #: Always read before the rows that are sent with it.
        self._generation = backend.admin.outbox_generation()
        #: The size of the next batch for each queue that was full.
        self._limits: dict[str, int] = {}
        #: The queues that accepted no row in the latest pass.
        self.full: set[str] = set()

    def outbox_id(self) -> str:
        """Return the id of the outbox, and become its owner if it has none."""
        table = self._table
        if table.scope:  # the rows of a temporary broker
            return f"{table.scope}/{self._name}"
        while (owner := table.owner()) is None:
            table.set_owner(new_owner(self._backend), replace=False)
        check_owner(owner, self._backend.ids, self._backend.path)
        return owner.outbox

    def move_batches(self) -> bool:
        """Move some rows of each queue. Return whether another pass could move more."""
        outbox, again, previous = None, False, self._limits
        self._limits, self.full = {}, set()
        for queue in self._table.queues():
            outbox = outbox or self.outbox_id()
            again |= self._move(outbox, queue, previous.get(queue, BATCH_ROWS))
        return again

    def move_all(self) -> None:
        """Move rows until only those of full queues remain."""
        while self.move_batches():
            pass

    def _move(self, outbox: str, queue: str, limit: int) -> bool:
        """Move the first rows of a queue. Return False if the queue is full."""
        batch = self._select(queue, limit)
        stored: list[str] = []
        if len(batch) == BATCH_ROWS:
            # For a backlog, delete the previous batch and select the next one during each put.
            with ThreadPool(1, "embedq-outbox-put") as executor:
                for _ in range(_BATCHES_PER_PASS):
                    put = executor.submit(self._put, outbox, queue, batch, limit)
                    self._table.delete(stored)
                    following = self._select(queue, limit, skip=list(batch))
                    stored = put.result()
                    batch = following if len(stored) == len(batch) else {}
                    if len(batch) < BATCH_ROWS:
                        break
        self._table.delete(stored + self._put(outbox, queue, batch, limit))
        return queue not in self.full

    def _put(
        self, outbox: str, queue: str, batch: dict[int, OutboxMessage], limit: int
    ) -> list[str]:
        """Send a batch to the host, and return the keys of the rows that are now stored."""
        if not (messages := list(batch.values())):
            return []
        try:
            result = self._backend.admin.outbox_put(outbox, self._generation, queue, messages)
        except QueueNotFound:
            self._declare(queue)
            return []
        if result.generation != self._generation:
            self._generation = result.generation
            return []
        if result.count < len(messages) or limit < BATCH_ROWS:
            self._limits[queue] = min(BATCH_ROWS, max(1, 2 * result.count))
        if not result.count:
            self.full.add(queue)
        return [message.key for message in messages[: result.count]]

    def _select(
        self, queue: str, limit: int, skip: Sequence[int] = ()
    ) -> dict[int, OutboxMessage]:
        """Return the next readable messages of a queue by row id."""
        messages, max_bytes = {}, self._backend.limits.body_bytes
        invalid_queue = _name_error(queue)
        for id_, key, stored in self._table.batch(queue, limit, _BATCH_BYTES, skip):
            try:
                message = decode_message(key, stored)
            except InvalidPayload as error:
                self._set_aside(id_, error.message)
                continue
            if invalid_queue is not None:
                self._set_aside(id_, invalid_queue)
            elif len(message.draft.body) > max_bytes:
                self._set_aside(id_, f"the body exceeds the host's body_bytes={max_bytes}")
            else:
                messages[id_] = message
        return messages

    def _set_aside(self, id_: int, problem: str) -> None:
        self._table.mark_unreadable(id_, problem)
        _log.error(
            "outbox %r: row %d of embedq_outbox cannot be relayed: %s. The row is kept, and is "
            "tried again when a relay starts; delete it to discard its message",
            self._name,
            id_,
            problem,
        )

    def _declare(self, queue: str) -> None:
        """Create a queue with the options that this process declares for it."""
        self._holder.forget_queue(queue)
        self._holder.queue_on(self._backend, queue)

    def release_keys(self, age_ms: int) -> bool:
        """Release keys of at least this age whose rows are gone. Return whether there are more."""
        admin = self._backend.admin
        keys = admin.outbox_keys(self.outbox_id(), age_ms, BATCH_ROWS)
        existing = self._table.existing(keys) if keys else set()
        if gone := [key for key in keys if key not in existing]:
            admin.outbox_release(gone)
            self._generation = admin.outbox_generation()
        return bool(gone) and len(keys) == BATCH_ROWS

    def move_through(self, key: str) -> None:
        """Move the rows of one queue up to the row with this key, or raise QueueFull."""
        while (row := self._table.find(key)) is not None:
            if self._backend.admin.outbox_job(key) is not None:
                return
            if not self._move(self.outbox_id(), row[0], BATCH_ROWS):
                raise QueueFull(f"job {key} is in the outbox, because queue {row[0]!r} is full")

    def cancel(self, key: str) -> None:
        """Record a call as cancelled, unless it has been relayed. The relay deletes its row."""
        while (row := self._table.find(key)) is not None:
            message = decode_message(key, row[2])
            result = self._backend.admin.outbox_cancel(
                self.outbox_id(), self._generation, row[0], message
            )
            self._generation = result.generation
            if result.count:
                return


def _name_error(queue: str) -> str | None:
    try:
        check_queue_name(queue)
    except EmbedqError as error:
        return error.message
    return None
