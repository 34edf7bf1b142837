"""The test oracle: a simple, independent implementation of `Store` with dictionaries."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import singledispatch
from typing import NamedTuple, Self
from zlib import crc32

import msgspec

from embedq.clock import Clock, SystemClock
from embedq.envelope.ids import KEY_BYTES, new_store_key
from embedq.envelope.lifecycle import FINAL, Outcome, Reason
from embedq.errors import (
    EmbedqError,
    GroupNotFound,
    InvalidOption,
    StageLost,
    StorageError,
    StoreClosed,
)
from embedq.limits import LIMITS
from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage import ops, staged, tail
from embedq.storage.backup import BackupReport, Lock
from embedq.storage.ops import Op, PutPlain, RemoveSessions, SaveState, SetExpiry, ToTail
from embedq.storage.ops.jobs import RECORD_TTL_MS
from embedq.storage.ops.limits import EndHold, SaveQuota
from embedq.storage.read import expiry
from embedq.storage.read.limits import QUOTA_GROUP
from embedq.storage.rows import (
    NO_GROUP,
    REDRIVEN_FROM,
    Chunk,
    CrashReport,
    DeadRow,
    DeliveryRow,
    DueChunk,
    GroupRow,
    LastDelivery,
    Load,
    LoadDue,
    QueueRow,
    Stored,
    Tally,
    Waiting,
)
from embedq.storage.staged import SinkRow, StageRow
from tests.conformance.job_tables import JobTables, delete_rows


class SessionRow(NamedTuple):
    """A session. `idle` is true if it has had no delivery since it was opened in `epoch`."""

    name: str
    epoch: int
    opened: int
    token: bytes | None = None
    requests: bytes = b""
    idle: bool = False


@dataclass(slots=True)
class State:
    """A snapshot of all tables.

    Values are replaced, never mutated, so a shallow copy is enough.
    """

    key: bytes
    epoch: int
    exact: bool = False  # no commit since the counts were saved
    commits: int = 0  # within the epoch
    last_seq: int = 0
    last_id: int = 0  # shared by all tables and never reused
    queues: dict[int, QueueRow] = field(default_factory=dict)
    groups: dict[int, GroupRow] = field(default_factory=dict)
    messages: dict[int, Stored] = field(default_factory=dict)
    deliveries: dict[int, tuple[DeliveryRow, ...]] = field(default_factory=dict)  # by seq
    dead: dict[int, DeadRow] = field(default_factory=dict)
    dedup: dict[tuple[int, str], tuple[int, int]] = field(default_factory=dict)  # seq, until
    sessions: dict[int, SessionRow] = field(default_factory=dict)
    stages: dict[tuple[str, str, int], tuple[StageRow, bytes]] = field(default_factory=dict)
    sinks: dict[tuple[int, str], SinkRow] = field(default_factory=dict)
    jobs: JobTables = field(default_factory=JobTables)

    def copy(self) -> State:
        return replace(
            self,
            queues=dict(self.queues),
            groups=dict(self.groups),
            messages=dict(self.messages),
            deliveries=dict(self.deliveries),
            dead=dict(self.dead),
            dedup=dict(self.dedup),
            sessions=dict(self.sessions),
            stages=dict(self.stages),
            sinks=dict(self.sinks),
            jobs=self.jobs.copy(),
        )

    def new_id(self) -> int:
        self.last_id += 1
        return self.last_id

    def session_name(self, id_: int) -> str:
        """Return the name of a session, "" for an unknown one."""
        row = self.sessions.get(id_)
        return "" if row is None else row.name

    def mark_used(self, session: int | None) -> None:
        row = self.sessions.get(session or 0)
        if row is not None and row.idle:
            self.sessions[session or 0] = row._replace(idle=False)

    def is_retained(self, queue: int) -> bool:
        return self.queues[queue].policy.retain_ms is not None

    def groups_of(self, queue: int) -> list[GroupRow]:
        return [group for group in self.groups.values() if group.queue == queue]

    def closing_number(self, queue: int) -> int | None:
        """Return the value of `delivery.closed` for the current commit."""
        return (self.epoch << 40) | self.commits if self.is_retained(queue) else None

    def rows_of(self, group: int, seq: int) -> list[DeliveryRow]:
        """Return the deliveries of a message to a group, by attempt."""
        return [row for row in self.deliveries.get(seq, ()) if row.group == group]

    def latest(self, group: int, seq: int) -> DeliveryRow | None:
        """Return the delivery with the highest attempt."""
        rows = self.rows_of(group, seq)
        return rows[-1] if rows else None

    def open_row(self, group: int, seq: int) -> DeliveryRow | None:
        for row in reversed(self.rows_of(group, seq)):
            if row.ended is None:
                return row
        return None

    def set_rows(self, seq: int, rows: Iterable[DeliveryRow]) -> None:
        ordered = tuple(sorted(rows, key=lambda row: (row.group, row.attempt)))
        if ordered:
            self.deliveries[seq] = ordered
        else:
            self.deliveries.pop(seq, None)

    def put_row(self, new: DeliveryRow) -> None:
        """Add a delivery, in place of an earlier one of the same attempt."""
        same = (new.group, new.attempt)
        others = [r for r in self.deliveries.get(new.seq, ()) if (r.group, r.attempt) != same]
        self.set_rows(new.seq, [*others, new])

    def is_settled(self, group: GroupRow, seq: int) -> bool:
        if seq <= group.floor:
            return True
        return any(is_final(row) for row in self.rows_of(group.id, seq))

    def unsettled(self, seq: int) -> list[int]:
        """Return the groups that have not settled a message."""
        message = self.messages.get(seq)
        if message is None:
            return []
        groups = self.groups_of(message.queue)
        return sorted(group.id for group in groups if not self.is_settled(group, seq))

    def is_awaited(self, seq: int) -> bool:
        """Return whether a group other than an offset group still needs the message."""
        return any(self.groups[group].hold_ms is None for group in self.unsettled(seq))

    def remove(self, seq: int) -> None:
        del self.messages[seq]
        self.deliveries.pop(seq, None)

    def waiting_messages(self, group: int, after: int = 0) -> list[Stored]:
        row = self.groups[group]
        return [
            message
            for seq, message in self.messages.items()
            if seq > after and message.queue == row.queue and not self.is_settled(row, seq)
        ]

    def retry_time(self, group: int, message: Stored) -> int | None:
        """Return the retry time or tail position of a message without an ordering key."""
        latest = self.latest(group, message.seq)
        return latest.due if message.key is None and latest is not None else None

    def delayed_time(self, group: int, message: Stored) -> int | None:
        """Return a message's own due time, unless it is a retry without an ordering key."""
        if self.retry_time(group, message) is not None:
            return None
        return message.due

    def in_stream(self, group: int, message: Stored) -> bool:
        """Return whether `load`, rather than `load_due`, returns this message."""
        return message.due is None and self.retry_time(group, message) is None

    def describe(self, group: int, message: Stored) -> Waiting:
        latest = self.latest(group, message.seq)
        due = message.due if latest is None else latest.due
        return Waiting(
            message.seq,
            message.priority,
            message.key,
            due,
            message.max_attempts,
            None if latest is None else _last_delivery(latest),
        )


def _last_delivery(row: DeliveryRow) -> LastDelivery:
    return LastDelivery(
        row.seq,
        row.attempt,
        row.crashes,
        row.epoch,
        row.counter,
        row.ended is None,
        row.due,
        row.outcome == Outcome.CRASHED,
    )


def is_final(row: DeliveryRow) -> bool:
    return row.outcome is not None and row.outcome >= FINAL


@singledispatch
def apply(op: ops.Op, _state: State) -> None:
    """Apply one operation and set its result fields."""
    raise InvalidOption(
        f"{type(op).__name__} is not a store operation",
        hint="use the operations of embedq.storage.ops",
    )


def _store(state: State, message: Stored) -> int:
    """Store a message under the next seq."""
    state.last_seq += 1
    state.messages[state.last_seq] = message._replace(seq=state.last_seq)
    return state.last_seq


@apply.register
def _(op: ops.PutPlain, state: State) -> None:
    op.first = state.last_seq + 1
    for position in range(op.count):
        crc, body = op.items[2 * position], op.items[2 * position + 1]
        plain = (0, None, None, None, None, None)
        _store(state, Stored(0, op.queue, op.put_at, op.kind, int(crc), *plain, bytes(body)))


@apply.register
def _(op: ops.PutRows, state: State) -> None:
    op.seqs, op.stored = [], []
    for position, row in enumerate(op.rows):
        if row.dedup_key is not None:
            seq, until = state.dedup.get((op.queue, row.dedup_key), (0, 0))
            if until > op.put_at:
                op.seqs.append(seq)
                continue
        key = (state.queues[op.queue].name, row.unique_key) if row.unique_key else None
        if key and (holder := _unique_holder(state, op.queue, key)):
            op.seqs.append(holder)
            continue
        seq = _store(
            state,
            Stored(
                seq=0,
                queue=op.queue,
                put_at=op.put_at,
                kind=row.kind,
                crc=row.crc,
                priority=row.priority,
                due=row.due,
                expires=row.expires,
                key=row.key,
                max_attempts=row.max_attempts,
                headers=row.headers,
                body=row.body,
            ),
        )
        op.seqs.append(seq)
        op.stored.append(position)
        if row.dedup_key is not None:
            state.dedup[op.queue, row.dedup_key] = (seq, row.dedup_until)
        if key:
            state.jobs.keys[seq,] = key


def _unique_holder(state: State, queue: int, key: tuple[str, str]) -> int | None:
    """Return the newest job with a key, unless the default group has settled it."""
    seq = max((seq for (seq,), other in state.jobs.keys.items() if other == key), default=0)
    return seq if _is_pending(state, queue, seq) else None


def _is_pending(state: State, queue: int, seq: int) -> bool:
    groups = [group for group in state.groups_of(queue) if group.name == "default"]
    return seq in state.messages and not any(state.is_settled(group, seq) for group in groups)


@apply.register
def _(op: ops.Start, state: State) -> None:
    state.mark_used(op.session)
    deliveries = [*[ops.Redelivery(seq, 1, 0) for seq in op.fresh_seqs()], *op.again]
    for position, again in enumerate(deliveries):
        seq, attempt, crashes = again[:3]
        message = state.messages.get(seq)
        if message is None:
            continue
        for earlier in state.rows_of(op.group, seq):
            if earlier.attempt < attempt:
                state.put_row(_superseded(state, earlier, op.started, message.queue, again))
        counter = op.counter + position
        where = (seq, op.group, attempt, state.epoch, counter, crashes, op.session, op.started)
        state.put_row(DeliveryRow(*where, *(None,) * 5))
    seqs = [each.seq for each in deliveries]
    stored = [state.messages[seq] for seq in seqs if seq in state.messages]
    op.messages = stored if op.reads else None


def _superseded(
    state: State, row: DeliveryRow, now: int, queue: int, again: ops.Redelivery
) -> DeliveryRow:
    """Return an earlier delivery as updated by a redelivery."""
    if row.ended is not None:
        return row._replace(due=None)
    crashes = row.crashes + (again.outcome == Outcome.CRASHED)
    counted = row._replace(due=None, crashes=crashes, error=again.error)
    return closed(state, counted, queue, now, again.outcome)


def closed(
    state: State, row: DeliveryRow, queue: int, ended: int, outcome: Outcome
) -> DeliveryRow:
    number = state.closing_number(queue)
    return row._replace(ended=ended, outcome=int(outcome), closed=number)


@apply.register
def _(op: ops.Fail, state: State) -> None:
    row = state.open_row(op.group, op.seq)
    if row is not None and row.attempt == op.attempt:
        queue = state.messages[op.seq].queue
        row = closed(state, row, queue, op.ended, op.outcome)
        crashes = row.crashes + (op.outcome == Outcome.CRASHED)
        state.put_row(row._replace(due=op.due, error=op.error, crashes=crashes))


@apply.register
def _(op: ops.Release, state: State) -> None:
    for seq, attempt in op.deliveries:
        row = state.open_row(op.group, seq)
        if row is not None and row.attempt == attempt:
            state.set_rows(seq, [r for r in state.deliveries[seq] if r is not row])


@apply.register
def _(op: ops.Ack, state: State) -> None:
    op.removed = 0
    for seq in op.seqs:
        row = state.open_row(op.group, seq)
        if row is not None:
            queue = state.messages[seq].queue
            state.put_row(closed(state, row, queue, op.ended, Outcome.ACKED))
            op.removed += _delete_if_settled(state, seq)


def _delete_if_settled(state: State, seq: int) -> int:
    """Delete a message if it is no longer needed, and return the number deleted."""
    if state.is_retained(state.messages[seq].queue) or state.unsettled(seq):
        return 0
    state.remove(seq)
    return 1


@apply.register
def _(op: ops.Cancel, state: State) -> None:
    op.removed = []
    for seq in op.seqs:
        message = state.messages.get(seq)
        if message is not None and message.queue == op.queue:
            state.remove(seq)
            op.removed.append(seq)


@apply.register
def _(op: ops.PruneSettled, state: State) -> None:
    op.removed = 0
    if not state.groups_of(op.queue):
        return
    for seq, message in list(state.messages.items()):
        if message.queue == op.queue and op.after < seq <= op.upto:
            op.removed += _delete_if_settled(state, seq)


@apply.register
def _(op: ops.PruneRetained, state: State) -> None:
    op.removed, op.reached = 0, None
    # Deliveries closed by one commit are processed together.
    for number in _closing_numbers(state, op):
        rows = [
            row
            for rows in state.deliveries.values()
            for row in rows
            if row.group == op.group and row.closed == number
        ]
        if any(row.ended is not None and row.ended >= op.cutoff for row in rows):
            break
        for row in rows:
            if is_final(row) and _is_prunable(state, row.seq, op.cutoff):
                state.remove(row.seq)
                op.removed += 1
        op.reached = number


def _is_prunable(state: State, seq: int, cutoff: int) -> bool:
    """Return whether all groups settled a message before `cutoff` or before retention began."""
    if state.unsettled(seq):
        return False
    settled = [row for row in state.deliveries.get(seq, ()) if is_final(row) and row.closed]
    return all(row.ended is not None and row.ended < cutoff for row in settled)


def _closing_numbers(state: State, op: ops.PruneRetained) -> list[int]:
    """Return the numbers of the next `limit` closings of a group, each once."""
    numbers = sorted(
        row.closed
        for rows in state.deliveries.values()
        for row in rows
        if row.group == op.group and row.closed is not None and row.closed > op.after
    )
    return sorted(set(numbers[: op.limit]))


@apply.register
def _(op: ops.MoveToDead, state: State) -> None:
    op.dead_id, op.removed, op.replaced = None, 0, 0
    if op.group not in state.unsettled(op.seq):
        return
    message = state.messages[op.seq]
    rows = state.rows_of(op.group, op.seq)
    attempts = [row for row in rows if row.ended is not None and row.attempt]
    row = state.open_row(op.group, op.seq)
    if row is not None:
        attempts.append(row._replace(ended=op.ended, outcome=int(op.outcome), error=op.error))
    for letter in list(state.dead.values()):
        if (letter.seq, letter.group) == (op.seq, op.group):
            del state.dead[letter.id]
            op.replaced = 1
    op.dead_id = state.new_id()
    state.dead[op.dead_id] = _dead_letter(op, op.dead_id, message, _records(state, attempts))
    for earlier in state.rows_of(op.group, op.seq):
        state.put_row(earlier._replace(due=None))
    if row is None:
        undelivered = (0, state.epoch, 0, 0, None, op.ended)
        row = DeliveryRow(op.seq, op.group, *undelivered, None, None, None, None, None)
    else:
        row = row._replace(error=op.error)
    state.put_row(closed(state, row, message.queue, op.ended, Outcome.DEAD))
    op.removed = _delete_if_settled(state, op.seq)


def _records(state: State, attempts: list[DeliveryRow]) -> bytes:
    records = [
        AttemptRecord(
            row.attempt,
            row.started,
            row.ended,
            "" if row.session is None else state.session_name(row.session),
            None if row.outcome is None else Outcome(row.outcome),
            None if row.error is None else ErrorInfo.decode(row.error),
        )
        for row in attempts[-LIMITS.attempts_kept :]
    ]
    return msgspec.msgpack.encode(records)


def _dead_letter(op: ops.MoveToDead, dead_id: int, message: Stored, attempts: bytes) -> DeadRow:
    return DeadRow(
        id=dead_id,
        seq=op.seq,
        group=op.group,
        queue=message.queue,
        died=op.ended,
        reason=str(op.reason),
        detail=op.detail,
        moved_by=op.moved_by,
        attempts=attempts,
        put_at=message.put_at,
        kind=message.kind,
        crc=message.crc,
        priority=message.priority,
        key=message.key,
        max_attempts=message.max_attempts,
        headers=message.headers,
        body=message.body,
    )


@apply.register
def _(op: ops.Redrive, state: State) -> None:
    op.seqs, op.excluded = [], {}
    stored: dict[int, int] = {}
    for dead_id, origin in zip(op.dead_ids, op.origins, strict=True):
        letter = state.dead.get(dead_id)
        key = None if letter is None else state.jobs.keys.get((letter.seq,))
        excluded = [] if letter is None else _excluded_groups(state, letter)
        runs_job = all(group.name != "default" for group in excluded)
        is_held = runs_job and key is not None and _unique_holder(state, op.queue, key)
        if letter is None or letter.queue != op.queue or is_held:
            op.seqs.append(None)
            continue
        if letter.seq not in stored:
            stored[letter.seq] = _store(state, _redriven(letter, origin, op.put_at))
        seq, ids = stored[letter.seq], {group.id for group in excluded}
        op.seqs.append(seq)
        op.excluded[seq] = op.excluded.get(seq, ids) & ids
        del state.dead[dead_id]
        if runs_job:
            _redirect_job(state, letter, seq, op.put_at)
    for seq, ids in op.excluded.items():
        for group in ids:
            row = DeliveryRow(seq, group, 0, state.epoch, 0, 0, None, op.put_at, *[None] * 5)
            state.put_row(closed(state, row, op.queue, op.put_at, Outcome.CANCELLED))


def _excluded_groups(state: State, letter: DeadRow) -> list[GroupRow]:
    groups = [each for each in state.groups_of(letter.queue) if each.hold_ms is None]
    if letter.group in state.groups:
        return [each for each in groups if each.id != letter.group]
    failed = {each.group for each in state.dead.values() if each.seq == letter.seq}
    excluded = [each for each in groups if each.id in failed]
    return [] if excluded == groups else excluded


def _redirect_job(state: State, letter: DeadRow, new: int, now: int) -> None:
    """Point the id of a failed job at its new message, which keeps the job's details."""
    jobs, queue = state.jobs, state.queues[letter.queue].name
    if _is_pending(state, letter.queue, letter.seq):  # the dead letter is another group's
        return
    if (queue,) in jobs.job_queues and (letter.seq,) not in jobs.finished:
        jobs.finished[letter.seq,] = (queue, "redriven", 0, now + RECORD_TTL_MS, new, b"")
        for table in jobs.details:
            for key in [key for key in table if key[0] == letter.seq]:
                table[new, *key[1:]] = table.pop(key)
        for name, (last_tick, last_seq, paused) in jobs.schedules.items():
            if last_seq == letter.seq:
                jobs.schedules[name] = (last_tick, new, paused)


def _redriven(letter: DeadRow, origin: str, now: int) -> Stored:
    headers: dict[str, str] = {}
    if letter.headers is not None:
        headers = msgspec.msgpack.decode(letter.headers, type=dict[str, str])
    encoded = msgspec.msgpack.encode({**headers, REDRIVEN_FROM: origin})
    return Stored(
        seq=0,
        queue=letter.queue,
        put_at=now,
        kind=letter.kind,
        crc=zlib.crc32(letter.body, zlib.crc32(encoded)),
        priority=letter.priority,
        due=None,
        expires=None,
        key=letter.key,
        max_attempts=letter.max_attempts,
        headers=encoded,
        body=letter.body,
    )


@apply.register
def _(op: ops.PurgeDead, state: State) -> None:
    op.removed = 0
    for dead_id in op.dead_ids:
        if dead_id in state.dead and state.dead[dead_id].queue == op.queue:
            del state.dead[dead_id]
            op.removed += 1


@apply.register
def _(op: ops.DeclareQueue, state: State) -> None:
    row = next((row for row in state.queues.values() if row.name == op.name), None)
    if row is None:
        row = QueueRow(state.new_id(), op.name, op.policy, False, 0, 0, 0)
    state.queues[row.id] = replace(row, policy=op.policy)
    op.row = replace(state.queues[row.id])


@apply.register
def _(op: ops.Pause, state: State) -> None:
    if op.queue in state.queues:
        state.queues[op.queue] = replace(state.queues[op.queue], paused=op.paused)


@apply.register
def _(op: ops.DeclareGroup, state: State) -> None:
    row = next((row for row in state.groups_of(op.queue) if row.name == op.name), None)
    if row is None:
        below = [m for m in state.messages.values() if m.queue == op.queue and m.seq <= op.floor]
        row = GroupRow(state.new_id(), op.queue, op.name, op.floor, len(below))
        state.groups[row.id] = row
    op.row = replace(row)


@apply.register
def _(op: ops.RemoveGroup, state: State) -> None:
    state.groups.pop(op.group, None)
    delete_rows(state.jobs.limits, op.group)
    delete_rows(state.jobs.usage, op.group)
    for seq, rows in list(state.deliveries.items()):
        state.set_rows(seq, [row for row in rows if row.group != op.group])


@apply.register
def _(op: ops.SaveState, state: State) -> None:
    for queue, stored, dead, last in op.queues:
        if queue in state.queues:
            state.queues[queue] = replace(state.queues[queue], stored=stored, dead=dead, last=last)
    for group, floor, settled in op.groups:
        if group in state.groups:
            _raise_floor(state, state.groups[group], floor, settled)


@apply.register
def _(op: ops.Rewind, state: State) -> None:
    op.restored = 0
    group = state.groups.get(op.group)
    if group is None:
        return
    for seq, message in state.messages.items():
        if message.queue == group.queue and seq >= op.seq and state.is_settled(group, seq):
            state.set_rows(seq, [r for r in state.deliveries.get(seq, ()) if r.group != group.id])
            op.restored += 1
    state.groups[group.id] = replace(group, floor=min(group.floor, max(op.seq - 1, 0)))


def _raise_floor(state: State, group: GroupRow, floor: int, settled: int) -> None:
    state.groups[group.id] = replace(group, floor=max(group.floor, floor), settled=settled)


@apply.register
def _(op: ops.MarkOffsetGroup, state: State) -> None:
    row = op.declared.row
    if row is not None:
        state.groups[row.id] = replace(state.groups[row.id], hold_ms=op.hold_ms)
        op.declared.row = replace(state.groups[row.id])


@apply.register
def _(op: ops.AdvanceOffset, state: State) -> None:
    op.passed = op.removed = 0
    group = state.groups.get(op.group)
    if group is None or op.floor <= group.floor:
        return
    passed = [
        seq
        for seq, message in state.messages.items()
        if message.queue == group.queue and group.floor < seq <= op.floor
    ]
    op.passed = len(passed)
    state.groups[op.group] = replace(group, floor=op.floor)
    if state.is_retained(group.queue):
        return
    for seq in passed:
        if not state.unsettled(seq):
            state.remove(seq)
            op.removed += 1


@apply.register
def _(op: ops.PruneScanned, state: State) -> None:
    over = [
        seq
        for seq, message in state.messages.items()
        if message.queue == op.queue and op.after < seq <= op.upto
        if message.put_at < op.cutoff and not state.deliveries.get(seq)
        if not state.unsettled(seq)
    ]
    for seq in over:
        state.remove(seq)
    op.removed = len(over)


@apply.register
def _(op: ops.OpenSession, state: State) -> None:
    known = None
    if op.token is not None:
        _expire_tokens(state, op.opened)
        known = next((id_ for id_, row in state.sessions.items() if row.token == op.token), None)
    if known is None:
        op.id, op.requests = state.new_id(), b""
        row = SessionRow(op.name, state.epoch, op.opened, op.token, idle=True)
        state.sessions[op.id] = row
    else:
        earlier = state.sessions[known]
        op.id, op.requests = known, earlier.requests
        row = SessionRow(op.name, state.epoch, op.opened, op.token, op.requests)
        idle = earlier.idle and earlier.epoch == state.epoch
        state.sessions[known] = row._replace(idle=idle)


def _expire_tokens(state: State, now: int) -> None:
    for id_, row in list(state.sessions.items()):
        if (
            row.token is not None
            and row.epoch < state.epoch - 1
            and row.opened < now - ops.SESSION_TTL_MS
        ):
            state.sessions[id_] = SessionRow(row.name, row.epoch, row.opened)


@apply.register
def _(op: ops.SavePutResults, state: State) -> None:
    row = state.sessions.get(op.session)
    if row is not None and row.token is not None:
        state.sessions[op.session] = row._replace(requests=op.encode())


@apply.register
def _(op: ops.CloseSession, state: State) -> None:
    row = state.sessions.get(op.session)
    if row is not None and row.idle and row.epoch == state.epoch:
        del state.sessions[op.session]
    elif row is not None:
        state.sessions[op.session] = row._replace(token=None, requests=b"", epoch=0)


@apply.register
def _(op: RemoveSessions, state: State) -> None:
    gone = _closed_sessions(state).intersection(op.sessions)
    for id_ in gone:
        del state.sessions[id_]
    op.removed = len(gone)


def _closed_sessions(state: State) -> set[int]:
    return {
        id_ for id_, row in state.sessions.items() if row.token is None and row.epoch < state.epoch
    }


@apply.register
def _(op: ops.Reissue, state: State) -> None:
    for seq, group, attempt, counter in op.deliveries:
        row = state.open_row(group, seq)
        if row is not None and row.attempt == attempt:
            state.put_row(row._replace(epoch=state.epoch, counter=counter))


@apply.register
def _(op: ops.Stage, state: State) -> None:
    key = (op.sink, op.token, op.number)
    if key not in state.stages:
        row = staged.StageRow(*key, op.queue, op.messages, len(op.chunk), op.at)
        state.stages[key] = (row, op.chunk)


@apply.register
def _(op: ops.Publish, state: State) -> None:
    op.reset()
    for part in op.parts:
        for number in range(part.chunks):
            found = state.stages.get((op.record.name, part.token, number))
            if found is None:
                raise StageLost(f"chunk {number} staged by task {part.token} is missing")
            put = op.to_put(found[1], crc32(found[1]), part.token)
            apply(put, state)
            op.add_result(put)
    apply(ops.Unstage(op.record.name), state)
    state.sinks[op.record.queue, op.record.name] = op.record


@apply.register
def _(op: ops.Unstage, state: State) -> None:
    gone = [
        key
        for key in state.stages
        if key[0] == op.sink and (op.tokens is None or key[1] in op.tokens)
    ]
    for key in gone:
        del state.stages[key]
    op.removed = len(gone)


@apply.register
def _(op: ToTail, state: State) -> None:
    row = state.open_row(op.group, op.seq)
    op.due = None
    if row is None or row.attempt != op.attempt:
        return
    state.last_seq += 1
    op.due = tail.due_of(op.priority, state.last_seq)
    queue = state.messages[op.seq].queue
    if op.outcome is not None:
        ended = closed(state, row, queue, op.ended, op.outcome)
        crashes = row.crashes + (op.outcome == Outcome.CRASHED)
        state.put_row(ended._replace(due=op.due, error=op.error, crashes=crashes))
        return
    _postpone(state, row, op.ended, op.due)


@apply.register
def _(op: ops.ReleaseUntil, state: State) -> None:
    row = state.open_row(op.group, op.seq)
    if row is not None and row.attempt == op.attempt:
        _postpone(state, row, op.ended, op.due)


def _postpone(state: State, row: DeliveryRow, now: int, due: int) -> None:
    state.set_rows(row.seq, [r for r in state.deliveries[row.seq] if r is not row])
    left = state.latest(row.group, row.seq)
    if left is None:
        undelivered = (0, state.epoch, 0, 0, None, now, now)
        left = DeliveryRow(row.seq, row.group, *undelivered, None, None, None, None)
    state.put_row(left._replace(due=due))


@apply.register
def _(op: SetExpiry, state: State) -> None:
    message = state.messages.get(op.seq)
    op.found = message is not None and message.queue == op.queue
    if message is not None and op.found:
        state.messages[op.seq] = message._replace(expires=op.expires)


@apply.register
def _(op: ops.Expire, state: State) -> None:
    def is_fresh(seq: int) -> bool:
        letters = [(letter.seq, letter.group) for letter in state.dead.values()]
        return not state.rows_of(op.group, seq) and (seq, op.group) not in letters

    op.moved, op.removed, op.replaced = [], 0, 0
    for seq in sorted(op.seqs, key=is_fresh):
        move = ops.MoveToDead(op.group, seq, op.ended, Reason.EXPIRED, op.detail, "host")
        move.outcome = Outcome.EXPIRED
        apply(move, state)
        op.moved += [] if move.dead_id is None else [seq]
        op.removed += move.removed
        op.replaced += move.replaced


@apply.register
def _(op: ops.ExpireWithoutGroup, state: State) -> None:
    """The oracle does not record which messages a removed group had handled."""
    op.moved = sorted(op.seqs)[: op.limit]
    op.excess = len(op.seqs) - len(op.moved)
    for seq in op.moved:
        move = ops.MoveToDead(NO_GROUP, seq, op.ended, Reason.EXPIRED, op.detail, "host")
        dead_id = state.new_id()
        state.dead[dead_id] = _dead_letter(move, dead_id, state.messages[seq], _records(state, []))
    apply(ops.Cancel(op.queue, op.seqs), state)


@apply.register
def _(_op: ops.SaveGaps, _state: State) -> None:
    """Do nothing, because gaps must not affect the result of any query."""


@apply.register
def _(op: ops.DeleteQueue, state: State) -> None:
    seqs = [m.seq for m in state.messages.values() if m.queue == op.queue]
    seqs = [seq for seq in seqs if op.after < seq <= op.upto]
    for seq in seqs:
        state.remove(seq)
    op.removed = len(seqs)
    for group in state.groups_of(op.queue):
        apply(ops.RemoveGroup(group.id), state)
    state.dead = {id_: row for id_, row in state.dead.items() if row.queue != op.queue}
    state.stages = {key: row for key, row in state.stages.items() if row[0].queue != op.queue}
    delete_rows(state.dedup, op.queue)
    delete_rows(state.sinks, op.queue)
    queue, jobs = state.queues.pop(op.queue, None), state.jobs
    if queue is None or jobs.job_queues.pop((queue.name,), None) is None:
        return
    jobs.finished = {key: row for key, row in jobs.finished.items() if row[0] != queue.name}
    existing = {*state.messages, *(row.seq for row in state.dead.values())}
    existing.update(seq for (seq,) in jobs.finished)
    for table in jobs.details:
        delete_rows(table, *{key[0] for key in table} - existing)


@apply.register
def _(op: ops.MarkJobQueue, state: State) -> None:
    if any(row.name == op.queue for row in state.queues.values()):
        state.jobs.job_queues[op.queue,] = ()


def _finish_job(state: State, seq: int, *values: object) -> None:
    if seq in state.messages:
        state.jobs.finished[seq,] = (state.queues[state.messages[seq].queue].name, *values)


@apply.register
def _(op: ops.SaveResults, state: State) -> None:
    for start in range(0, len(op.values), 8):
        _, seq, _, _, expires, attempt, _, result = op.values[start : start + 8]
        _finish_job(state, seq, "succeeded", attempt, expires, None, result)


@apply.register
def _(op: ops.SaveCancellation, state: State) -> None:
    _finish_job(state, op.seq, "cancelled", op.attempts, op.now + RECORD_TTL_MS, None, b"")


@apply.register
def _(op: ops.SaveStep, state: State) -> None:
    state.jobs.steps.setdefault((op.seq, op.name), (op.finished, op.result))


@apply.register
def _(op: ops.SaveProgress, state: State) -> None:
    state.jobs.progress[op.seq,] = (op.progress.done,)


@apply.register
def _(op: ops.DeleteJobs, state: State) -> None:
    for table in (state.jobs.finished, *state.jobs.details):
        delete_rows(table, *op.seqs)


@apply.register
def _(op: ops.SaveSchedule, state: State) -> None:
    record = op.record
    last_seq = record.last_seq if op.enqueued is None else op.enqueued.seqs[0]
    state.jobs.schedules[record.name,] = (record.last_tick, last_seq, record.paused)


@apply.register
def _(op: ops.DeleteSchedule, state: State) -> None:
    delete_rows(state.jobs.schedules, op.name)


@apply.register
def _(op: ops.SaveLimits, state: State) -> None:
    delete_rows(state.jobs.limits, op.group)
    if op.limits is not None and op.group in state.groups:
        state.jobs.limits[op.group,] = (op.limits,)


@apply.register
def _(op: ops.RecordUsage, state: State) -> None:
    for window, deliveries, expires in op.usage:
        (before,) = state.jobs.usage.get((op.group, expires, window), (0,))
        state.jobs.usage[op.group, expires, window] = (before + deliveries,)


@apply.register
def _(op: SaveQuota, state: State) -> None:
    state.jobs.quotas.pop((op.name, op.key), None)
    if op.declared is not None or op.overrides is not None:
        state.jobs.quotas[op.name, op.key] = (op.declared, op.overrides or "{}")


@apply.register
def _(op: EndHold, state: State) -> None:
    for group, expires, window in list(state.jobs.usage):
        if (group, window) == (QUOTA_GROUP, op.window):
            del state.jobs.usage[group, expires, window]


class OracleStore:
    """Applies each commit to a copy of all tables, which makes it atomic but slow."""

    workflows = None  # not modelled; see tests/jobs/workflows
    dead_jobs = None  # not modelled; see tests/jobs/test_model.py
    is_local = True
    is_lost = False
    lost_groups = ()
    epoch_starts = ()

    def __init__(self, clock: Clock | None = None, *, key: bytes | None = None) -> None:
        key = new_store_key() if key is None else key
        if len(key) != KEY_BYTES:
            raise InvalidOption(f"key has {len(key)} bytes instead of {KEY_BYTES}", argument="key")
        self.clock: Clock = SystemClock() if clock is None else clock
        self._failure: BaseException | None = None
        self.refused = 0
        self.deaths: dict[int, CrashReport] = {}
        self._begin(State(key, epoch=1, exact=True))

    def _begin(self, state: State) -> None:
        self.key = state.key
        self.epoch = state.epoch
        self.clean = state.exact
        self.last_seq = state.last_seq
        state.exact = False
        self._state = state
        self._stopped: StorageError | None = None

    def close(self, *, clean: bool) -> None:
        """Close the store. If `clean`, save exact counts first."""
        if self._stopped is not None:
            return
        if clean and not self._state.exact:
            self.commit([self._exact_counts()])
        self._stopped = StoreClosed("this store in memory was closed", hint="call reopen() on it")

    def _exact_counts(self) -> SaveState:
        queues, groups = self.catalogue()
        counts = self.begin_tally()()
        return SaveState(
            [
                (row.id, counts.stored.get(row.id, 0), counts.dead.get(row.id, 0), self.last_seq)
                for row in queues
            ],
            [(g.id, g.floor, counts.settled.get(g.id, 0)) for g in groups],
            exact=True,
        )

    def reopen(self) -> Self:
        """Return a copy in the next epoch. Without a prior `close`, this simulates a crash."""
        self.close(clean=False)
        state = self._state.copy()
        state.epoch += 1
        state.commits = 0
        store = type(self)(self.clock, key=self.key)
        store._begin(state)
        return store

    def record_crashes(self) -> None:
        """Do nothing."""

    @property
    def stopped(self) -> EmbedqError | None:
        return self._stopped

    def keep_attempts(self, count):
        assert count == LIMITS.attempts_kept, "the oracle models only the default"

    def stop(self, reason: StorageError) -> None:
        self._stopped = reason

    def fail_next(self, error: BaseException) -> None:
        """Make the next `commit` raise `error`."""
        self._failure = error

    def commit(self, batch: Sequence[Op]) -> None:
        try:
            draft = self._open_state().copy()
            self._raise_injected()
            draft.commits += 1
            for op in batch:
                apply(op, draft)
                draft.exact = isinstance(op, SaveState) and op.exact
        except Exception:
            self.refused += 1
            raise
        self._state = draft
        self.last_seq = draft.last_seq

    def _raise_injected(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def put(self, op: PutPlain) -> bool:
        self.commit((op,))
        return False

    def after_commit(self) -> None:
        """Do nothing."""

    def check_health(self) -> None:
        """Do nothing."""

    def compact(self, pages: int) -> None:
        """Do nothing."""

    def settle_interrupted(self) -> None:
        """Do nothing."""

    def backup(
        self,
        lock: Lock,
        target: str | os.PathLike[str],
        *,
        settle: Callable[[], object],
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        del lock, settle, overwrite, progress
        raise InvalidOption(
            f"a store in memory cannot be backed up to {os.fspath(target)!r}",
            hint="open a Broker on a path",
        )

    def _open_state(self) -> State:
        if self._stopped is not None:
            raise self._stopped
        return self._state

    def _check_group(self, group: int) -> None:
        if group not in self._open_state().groups:
            raise GroupNotFound(f"the store in memory has no consumer group number {group}")

    def query(self, query):
        """The oracle has no SQL tables; see `job_tables`."""
        raise NotImplementedError

    def job_tables(self) -> JobTables:
        return self._open_state().jobs

    def load(self, request: Load) -> Chunk:
        state = self._open_state()
        group, priority, after, upto, limit = request
        self._check_group(group)
        fresh: list[int] = []
        others: list[Waiting] = []
        for message in state.waiting_messages(group, after):
            if message.seq > upto or len(fresh) + len(others) == limit:
                break
            if message.priority == priority and state.in_stream(group, message):
                after = message.seq
                if message.key is None and state.latest(group, message.seq) is None:
                    fresh.append(message.seq)
                else:
                    others.append(state.describe(group, message))
        full = len(fresh) + len(others) == limit
        return Chunk(fresh, others, after if full else max(after, upto))

    def load_due(self, request: LoadDue) -> DueChunk:
        state = self._open_state()
        group, retries, after, limit, tails = request
        self._check_group(group)
        time_of = state.retry_time if retries else state.delayed_time
        timed = [
            (due, message.seq, message)
            for message in state.waiting_messages(group)
            if (due := time_of(group, message)) is not None and (due, message.seq) > after
            if tail.is_place(due) == tails
        ]
        timed.sort(key=lambda entry: entry[:2])
        rows = [state.describe(group, m)._replace(due=due) for due, _, m in timed[:limit]]
        last = timed[:limit][-1][:2] if rows else after
        return DueChunk(rows, last, len(timed) <= limit)

    def next_of_key(self, group: int, key: str, after: int) -> Waiting | None:
        state = self._open_state()
        self._check_group(group)
        for message in state.waiting_messages(group, after):
            if message.key == key:
                return state.describe(group, message)
        return None

    def latest(self, group: int, seq: int) -> DeliveryRow | None:
        state = self._open_state()
        self._check_group(group)
        return state.latest(group, seq) if group in state.unsettled(seq) else None

    def unsettled(self, seq: int) -> list[int]:
        return self._open_state().unsettled(seq)

    def deliveries(self, seq: int) -> list[DeliveryRow]:
        return list(self._open_state().deliveries.get(seq, ()))

    def messages(self, seqs: Sequence[int]) -> list[Stored]:
        messages = self._open_state().messages
        return [messages[seq] for seq in dict.fromkeys(seqs) if seq in messages]

    def open_deliveries(self, group: int, seqs: Iterable[int]) -> dict[int, int]:
        state = self._open_state()
        return {
            row.seq: row.counter
            for seq in seqs
            for row in state.deliveries.get(seq, ())
            if row.group == group and row.epoch == state.epoch and row.ended is None
        }

    def expired(
        self, now: int, limit: int, after: expiry.Position = expiry.START
    ) -> list[tuple[int, int]]:
        state = self._open_state()
        over = [
            (message.expires, message.seq, message.queue)
            for message in state.messages.values()
            if message.expires is not None and message.expires <= now
            if (message.expires, message.seq) > after
            if state.is_awaited(message.seq) or not state.groups_of(message.queue)
        ]
        return [(seq, queue) for _, seq, queue in sorted(over)[:limit]]

    def put_before(self, queue: int, after: int, upto: int, time_ms: int) -> int | None:
        messages = self._open_state().messages.values()
        some = [m for m in messages if m.queue == queue and after < m.seq <= upto]
        last = next((m.seq - 1 for m in some if m.put_at >= time_ms), upto)
        return last if some and some[0].seq <= last else None

    def range(self, queue: int, after: int, limit: int) -> list[Stored]:
        messages = self._open_state().messages.values()
        return [m for m in messages if m.queue == queue and m.seq > after][:limit]

    def dead(self, queue: int, after: int, limit: int) -> list[DeadRow]:
        letters = self._open_state().dead.values()
        return [row for row in letters if row.queue == queue and row.id > after][:limit]

    def dead_letter(self, seq: int, group: int) -> DeadRow | None:
        letters = self._open_state().dead.values()
        return next((row for row in letters if (row.seq, row.group) == (seq, group)), None)

    def sink(self, queue: int, name: str) -> SinkRow | None:
        return self._open_state().sinks.get((queue, name))

    def staged(self, name: str | None = None) -> list[StageRow]:
        stages = self._open_state().stages
        return [stages[key][0] for key in sorted(stages) if name is None or key[0] == name]

    def catalogue(self) -> tuple[list[QueueRow], list[GroupRow]]:
        state = self._open_state()
        queues = [replace(row) for row in state.queues.values()]
        return queues, [replace(row) for row in state.groups.values()]

    def begin_tally(self) -> Callable[[], Tally]:
        state = self._open_state()
        return lambda: _tally(state)

    def find_sessions(self, tokens: Iterable[bytes]) -> dict[bytes, int]:
        known = {row.token: id_ for id_, row in self._open_state().sessions.items()}
        return {token: known[token] for token in tokens if token in known}

    def closed_sessions(self) -> set[int]:
        return _closed_sessions(self._open_state())

    def named_sessions(self) -> set[int]:
        found = self._open_state().deliveries.values()
        return {row.session for rows in found for row in rows if row.session is not None}

    def session_names(self, ids: Iterable[int]) -> dict[int, str]:
        sessions = self._open_state().sessions
        return {id_: sessions[id_].name for id_ in ids if id_ in sessions}

    def undelivered_of_key(
        self, group: int, key: str, after: int, limit: int, now: int
    ) -> list[int]:
        state = self._open_state()
        row = state.groups[group]
        seqs = []
        for seq, message in state.messages.items():
            if (message.queue, message.key) == (row.queue, key) and seq > max(after, row.floor):
                if (message.due or 0) > now or state.rows_of(group, seq):
                    break
                seqs.append(seq)
        return seqs[:limit]


def _tally(state: State) -> Tally:
    counts = Tally({}, {}, {}, 0, _tally_dead(state))
    for message in state.messages.values():
        counts = counts._replace(upto=message.seq)
        counts.stored[message.queue] = counts.stored.get(message.queue, 0) + 1
        counts.last[message.queue] = message.seq
        for group in state.groups_of(message.queue):
            if state.is_settled(group, message.seq):
                counts.settled[group.id] = counts.settled.get(group.id, 0) + 1
    return counts


def _tally_dead(state: State) -> dict[int, int]:
    counts: dict[int, int] = {}
    for letter in state.dead.values():
        counts[letter.queue] = counts.get(letter.queue, 0) + 1
    return counts
