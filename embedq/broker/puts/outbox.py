"""The host's side of the outbox: writer tasks that store each row exactly once.

A row's message and its key are stored in one commit, and a row with a known key is skipped. A key
is released only after a relay has seen that the row is gone. A slower relay may still hold a copy
of that row, so each release starts a new generation, and the host refuses rows that were selected
in an earlier one.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from zlib import crc32

from msgspec.structs import replace

from embedq.broker.core import Core
from embedq.broker.jobs.calls import job_name
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.put import (
    BoundedPut,
    DropOldestPut,
    PlainPut,
    excess_length,
    needs_recount,
)
from embedq.broker.state import QueueState
from embedq.message import Draft
from embedq.storage.ops import Op, PutPlain
from embedq.storage.ops.outbox import CancelOutboxCall, SaveOutboxKeys
from embedq.storage.read import outbox as outbox_queries
from embedq.storage.read.outbox import OutboxMessage, Relayed
from embedq.storage.rows import Row
from embedq.storage.writer import Task

_options = attrgetter("kind", *set(Draft.__struct_fields__) - {"kind", "body", "dedup_window_ms"})


class _OutboxTask(Task):
    """Base class of tasks that handle the rows whose keys are not known yet."""

    exclusive = True  # `prepare` must see the keys of all earlier tasks

    def __init__(
        self, engine: Core, outbox: str, generation: int, messages: Sequence[OutboxMessage]
    ) -> None:
        super().__init__(sum([64 + len(message.draft.body) for message in messages]))
        self._engine = engine
        self._outbox = outbox
        self._selected_in = generation
        self._messages = messages

    def run(self) -> Relayed:
        """Commit the task and return the response for the relay."""
        self._engine.writer.run(self)
        return Relayed(self._count, self._generation)

    def _new_positions(self) -> list[int]:
        """Return the indexes of the rows to store, assuming that all of them will be stored."""
        store, keys = self._engine.store, [message.key for message in self._messages]
        self._generation = store.query(outbox_queries.generation)
        if self._generation != self._selected_in:
            self._count = 0
            return []
        self._count = len(keys)
        known = store.query(lambda db: outbox_queries.known_keys(db, keys))
        return [position for position, key in enumerate(keys) if key not in known]


class RelayTask(_OutboxTask):
    """Store as many leading rows as fit into their queue."""

    def __init__(
        self,
        engine: Core,
        outbox: str,
        generation: int,
        queue: QueueState,
        messages: Sequence[OutboxMessage],
    ) -> None:
        super().__init__(engine, outbox, generation, messages)
        self._queue = queue
        self._put: Task | None = None
        self._now = engine.now_ms()
        # Converted here, because `prepare` holds the writer lock.
        self._rows = None if _are_plain(messages) else list(map(self._row, messages))
        if needs_recount(engine, queue):
            engine.maintenance.recount()

    def _row(self, message: OutboxMessage) -> Row:
        draft = message.draft
        if draft.dedup_key is not None:  # the producer did not know the queue's window
            draft = replace(draft, dedup_window_ms=self._queue.policy.dedup_window_ms)
        return row_from_draft(draft, self._now)

    def prepare(self) -> Sequence[Op]:
        """Return the put and the keys of its messages."""
        queue, positions = self._queue, self._new_positions()
        drops = queue.policy.max_length is not None and queue.policy.when_full == "drop_oldest"
        if queue.discard_put is not None:  # deleted; the next request creates it again
            capacity = 0
        elif drops:
            capacity = queue.policy.max_length or 0
        else:
            capacity = max(0, len(positions) - excess_length(queue, len(positions)))
        if capacity < len(positions):
            self._count, positions = positions[capacity], positions[:capacity]
        self._put = None
        if not positions:
            return ()
        engine, now = self._engine, self._now
        messages = [self._messages[position] for position in positions]
        if self._rows is None and queue.policy.max_length is None:
            bodies = [message.draft.body for message in messages]
            items: list[int | bytes] = [0] * (2 * len(bodies))
            items[::2], items[1::2] = map(crc32, bodies), bodies
            op = PutPlain(queue.id, now, messages[0].draft.kind, items, len(bodies))
            self._put = PlainPut(engine, queue, op, self.size)
            return (*self._put.prepare(), SaveOutboxKeys(self._outbox, now, messages, None))
        rows = self._rows or list(map(self._row, self._messages))
        put_type = DropOldestPut if drops else BoundedPut
        self._put = put = put_type(engine, queue, [rows[each] for each in positions], now)
        return (*put.prepare(), SaveOutboxKeys(self._outbox, now, messages, put.op))

    def apply(self) -> None:
        """Apply the put."""
        if self._put is not None:
            self._put.apply()

    def undo(self) -> None:
        """Undo the put."""
        if self._put is not None:
            self._put.undo()


def _are_plain(messages: Sequence[OutboxMessage]) -> bool:
    """Return whether the messages have one kind and no options. A job call has a header."""
    options = [_options(message.draft) for message in messages]
    return not options or options.count(_options(Draft(b"", options[0][0]))) == len(options)


class CancelCallTask(_OutboxTask):
    """Store a call as a cancelled job, unless it has been relayed."""

    def __init__(
        self, engine: Core, outbox: str, generation: int, queue: str, message: OutboxMessage
    ) -> None:
        super().__init__(engine, outbox, generation, [message])
        self._queue = queue

    def prepare(self) -> Sequence[Op]:
        """Return the cancellation."""
        if not self._new_positions():
            return ()
        (message,), now = self._messages, self._engine.now_ms()
        row = row_from_draft(message.draft, now)
        name = job_name(row.body)
        return (CancelOutboxCall(self._outbox, now, message.key, name, self._queue, row),)

    def apply(self) -> None:
        """Do nothing."""
