"""Administrative operations, which are also the host's RPC interface.

Every public method of `Admin` is an RPC method. Method names and the order, types and defaults of
parameters are part of the IPC protocol. Arguments and results must be serializable by msgspec.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

import msgspec

from embedq.broker.core import Core, Progress, StoreOnlyTask
from embedq.broker.dead_letters import DeadLetterFilter, purge_dead_letters, redrive_dead_letters
from embedq.broker.dispositions import BY_ID, parse_disposition
from embedq.broker.offsets import commit_offset, register_offset_group
from embedq.broker.purge import cancel_messages, purge_group, purge_queue, remove_group
from embedq.broker.registry import declare_queue, ensure_group, get_group, get_queue, pause_queue
from embedq.broker.settle import settle_by_seq
from embedq.broker.staging import (
    Published,
    newest_batch,
    put_through,
    stage_abort,
    stage_publish,
    stage_put,
)
from embedq.broker.state import GroupState, QueueState
from embedq.broker.stats import (
    BrokerStats,
    GroupStats,
    QueueStats,
    broker_stats,
    group_stats,
    queue_stats,
)
from embedq.errors import InvalidOption
from embedq.policy import QueuePolicy
from embedq.storage import feed
from embedq.storage.rows import DeadRow, Stored
from embedq.storage.staged import Part
from embedq.storage.tail import SetExpiry

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")
#: Bytes of a column in one answer: the host holds a few of these at a time.
PART_BYTES: Final = 4 << 20
#: Rows of one answer, whatever is asked for.
PART_ROWS: Final = 65_536


class GroupInfo(msgspec.Struct, frozen=True):
    """A consumer group, by name and number."""

    id: int
    name: str


class QueueInfo(msgspec.Struct, frozen=True):
    """A queue: its number, its stored settings, whether it is paused, its groups."""

    id: int
    name: str
    policy: QueuePolicy
    paused: bool
    groups: tuple[GroupInfo, ...]


def non_idempotent(method: F) -> F:
    """Mark a call that must not be repeated when its answer was lost with the host."""
    method.__dict__["non_idempotent"] = True
    return method


def serialized(method: F) -> F:
    """Mark a call of which a host does one at a time, whoever asks.

    All connections of a process share SQLite's account of memory: two that build long values at
    once wait for it at each row, and take more CPU and no less time than one after the other.
    """
    method.__dict__["serialized"] = True
    return method


class Admin:
    """What a host answers by name. Raises QueueNotFound and GroupNotFound for wrong names."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine

    def _queue(self, name: str) -> QueueState:
        return get_queue(self._engine, name)

    def _group(self, queue: str, name: str) -> GroupState:
        return get_group(self._queue(queue), name)

    # ------------------------------------------------------------------ queues and groups

    def declare(self, queue: str, changes: dict[str, Any]) -> QueueInfo:
        """Create a queue, or change those of its settings that are named (QueuePolicy)."""
        return _queue_info(declare_queue(self._engine, queue, changes))

    def info(self, queue: str) -> QueueInfo:
        """Return a queue that exists."""
        return _queue_info(self._queue(queue))

    def queues(self) -> list[str]:
        """Return the names of all queues."""
        return list(self._engine.queues)

    def group(self, queue: str, name: str, start: str = "auto") -> GroupInfo:
        """Return a group, creating it if need be; see Registry.group."""
        found = ensure_group(self._engine, self._queue(queue), name, start)
        return GroupInfo(found.id, found.name)

    def bound_attempts(self, queue: str, group: str, limit: int) -> None:
        """Bound the attempts of messages of a group that do not say; 0 is endless."""
        self._group(queue, group).max_attempts_override = limit

    def pause(self, queue: str, *, paused: bool) -> None:
        """Stop handing out messages, or go on."""
        pause_queue(self._engine, self._queue(queue), paused=paused)

    def remove_group(self, queue: str, group: str) -> None:
        """Forget a group; messages that only it waited for leave."""
        remove_group(self._engine, self._group(queue, group))

    # ---------------------------------------------------------------------------- messages

    def purge(self, queue: str, group: str | None = None, progress: Progress | None = None) -> int:
        """Remove all messages of a queue, or settle all for one group; return how many."""
        if group is None:
            return purge_queue(self._engine, self._queue(queue), progress)
        return purge_group(self._engine, self._group(queue, group), progress)

    @non_idempotent
    def cancel(self, queue: str, seqs: list[int]) -> list[int]:
        """Withdraw messages that wait; return those that were there and not leased."""
        return cancel_messages(self._engine, self._queue(queue), seqs)

    def peek(self, queue: str, limit: int, after: int) -> list[Stored]:
        """Return messages in seq order without touching them."""
        return self._engine.store.range(self._queue(queue).id, after, limit)

    @non_idempotent
    def settle_by_id(
        self, queue: str, group: str, seq: int, how: str, reason: str = "", by: str = BY_ID
    ) -> None:
        """Settle a message whoever holds it: "ack", "nack", "reject" or "release".

        `by`: who rejects it, for the dead letter.
        """
        settle_by_seq(
            self._engine, self._group(queue, group), seq, parse_disposition(how, reason, by)
        )

    def set_expiry(self, queue: str, seq: int, expires_at_ms: int | None) -> bool:
        """Change when a message expires, None is never; return whether it was there."""
        op = SetExpiry(self._queue(queue).id, seq, expires_at_ms)
        self._engine.writer.run(StoreOnlyTask(op))
        return op.found

    # ------------------------------------------------------------------------------- stats

    def queue_stats(self, queue: str) -> QueueStats:
        """Return the numbers of a queue."""
        return queue_stats(self._engine, self._queue(queue))

    def group_stats(self, queue: str, group: str) -> GroupStats:
        """Return the numbers of a group."""
        return group_stats(self._engine, self._group(queue, group))

    def stats(self, running: int = 0, stuck: int = 0) -> BrokerStats:
        """Return the numbers of the host; the caller knows what runs in its process."""
        return broker_stats(self._engine, running=running, stuck=stuck)

    # ------------------------------------------------------------------------ dead letters

    def dead_count(self, queue: str) -> int:
        """Return how many dead letters a queue has."""
        return self._queue(queue).dead

    def dead_rows(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        """Return dead letters in the order of dying, with id > after. By the queue's number."""
        return self._engine.store.dead(queue, after, limit)

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        """Return one dead letter, by the number of its group."""
        return self._engine.store.dead_letter(seq, group)

    @non_idempotent
    def redrive(
        self, queue: str, which: DeadLetterFilter, by: str, progress: Progress | None = None
    ) -> list[int]:
        """Put dead letters again as new messages; return their seqs. See DeadLetters."""
        return redrive_dead_letters(self._engine, self._queue(queue), which, by, progress)

    @non_idempotent
    def purge_dead(
        self, queue: str, which: DeadLetterFilter, progress: Progress | None = None
    ) -> int:
        """Remove dead letters; return how many. See DeadLetters."""
        return purge_dead_letters(self._engine, self._queue(queue), which, progress)

    # ------------------------------------------------------------- batches of Spark: staging

    def stage_put(self, queue: str, sink: str, token: str, number: int, chunk: bytes) -> None:
        """Keep a chunk of messages (chunks.py) until its batch is published; see staging."""
        stage_put(self._engine, self._queue(queue), sink, token, number, chunk)

    def stage_publish(
        self, queue: str, sink: str, batch: int, parts: list[Part], older: str = "error"
    ) -> Published:
        """Put what the tasks of a batch have staged, once; see staging."""
        return stage_publish(self._engine, self._queue(queue), sink, batch, parts, older)

    def put_through(self, queue: str, token: str, number: int, chunk: bytes) -> Published:
        """Put a chunk of messages at once, once for each token and number; see staging."""
        return put_through(self._engine, self._queue(queue), token, number, chunk)

    def newest_batch(self, queue: str, sink: str) -> int | None:
        """Return the number of the newest batch that a sink has published, None: there is none."""
        return newest_batch(self._engine, self._queue(queue), sink)

    def stage_abort(self, sink: str, tokens: list[str] | None = None) -> int:
        """Remove what a sink has staged, or some of its tasks; return how many chunks."""
        return stage_abort(self._engine, sink, tokens)

    # Range scans and committed offsets

    def feed_survey(self, source: feed.Feed) -> feed.Survey:
        """Return what a reader must know before it chooses what to read; see storage/feed.py."""
        return _read(self._engine, lambda db: feed.survey(db, source))

    @serialized
    def feed_part(self, request: feed.Wanted, groups: list[int]) -> feed.Part:
        """Return the next part of a feed. Raises MessagesGone.

        `groups`: positions, by number, of which nothing after `request.after` may be missing.
        """
        bounded = msgspec.structs.replace(request, rows=min(max(request.rows, 1), PART_ROWS))

        def part(db: Any) -> feed.Part:  # noqa: ANN401  # a connection
            feed.check_held(db, groups, request.after)
            return feed.read(db, bounded, PART_BYTES)

        return _read(self._engine, part)

    def feed_first_since(self, source: feed.Feed, owners: list[int], since_ms: int) -> int | None:
        """Return the position of the first row put, closed or died at a time or later."""
        return _read(
            self._engine, lambda db: feed.first_since(db, source, tuple(owners), since_ms)
        )

    def feed_nth_after(
        self, source: feed.Feed, owners: list[int], after: int, rows: int
    ) -> int | None:
        """Return the position of the row that is `rows` further; None: there are not so many."""
        return _read(
            self._engine, lambda db: feed.nth_after(db, source, tuple(owners), after, rows)
        )

    def feed_register(
        self, queue: str, group: str, start: str = "beginning", max_hold_s: float | None = None
    ) -> int:
        """Return the number of a group that is a position, creating it if need be.

        `start`: where a new one begins, "beginning" or "end". `max_hold_s`: how long a message is
        held for it at most, in seconds since its put; None: for ever. The last call wins.
        Raises QueueNotFound, InvalidName, InvalidOption where the group has consumers.
        """
        return register_offset_group(self._engine, queue, group, start, max_hold_s)

    def feed_commit(self, queue: str, group: str, seq: int) -> None:
        """Move a position: everything up to `seq` has been read. An earlier one changes nothing.

        In parts; others are served between two. Raises QueueNotFound, GroupNotFound, MessagesGone
        for a seq that this database has never given out, InvalidOption for a group of consumers.
        """
        commit_offset(self._engine, queue, group, seq)


def _queue_info(queue: QueueState) -> QueueInfo:
    groups = tuple(GroupInfo(group.id, group.name) for group in list(queue.groups))
    return QueueInfo(queue.id, queue.name, queue.policy, queue.paused, groups)


def _read(engine: Core, query: Callable[[Any], T]) -> T:
    read = getattr(engine.store, "read", None)
    if read is None:
        raise InvalidOption(
            "a database in memory has no feeds", hint="open the Broker on a path", argument="path"
        )
    return cast("T", read(query))
