"""Execute store operations as SQL inside the writer's transaction."""

from __future__ import annotations

import sqlite3
import zlib
from collections.abc import Callable
from dataclasses import replace

import msgspec

from embedq.errors import StageLost
from embedq.lifecycle import FINAL, Outcome
from embedq.limits import LIMITS
from embedq.message import AttemptRecord, ErrorInfo
from embedq.policy import QueuePolicy
from embedq.storage import job_ops, statements as sql, tail
from embedq.storage.catalogue import Catalogue as Catalogue  # noqa: PLC0414
from embedq.storage.deletion import DeleteQueue
from embedq.storage.fanout import deletion_candidates
from embedq.storage.limit_state import PruneUsage, RecordUsage, SaveLimits
from embedq.storage.ops import (
    SESSION_TTL_MS,
    Ack,
    AdvanceOffset,
    Cancel,
    CloseSession,
    DeclareGroup,
    DeclareQueue,
    Fail,
    MarkOffsetGroup,
    MoveToDead,
    Op,
    OpenSession,
    Pause,
    PruneDedup,
    PruneRetained,
    PruneScanned,
    PruneSettled,
    PurgeDead,
    PutPlain,
    PutRows,
    Redrive,
    Reissue,
    Release,
    RemoveGroup,
    RemoveSessions,
    Rewind,
    SavePutResults,
    SaveState,
    SetExpiry,
    Start,
    ToTail,
    UnmarkOffsetGroup,
)
from embedq.storage.read import jobs as job_queries, queries
from embedq.storage.read.ranges import SaveFloors
from embedq.storage.rows import REDRIVEN_FROM, DeadRow, DeliveryRow, GroupRow, QueueRow, Stored
from embedq.storage.staged import Part, PruneSinks, Publish, Stage, Unstage

_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode


class Applier:
    """Executes operations on one connection. The caller must hold the writer lock."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        catalogue: Catalogue,
        epoch: int,
        take_seqs: Callable[[int], int],
    ) -> None:
        self._execute = connection.execute
        self._connection = connection
        self.catalogue = catalogue
        self._epoch = epoch
        self._take_seqs = take_seqs
        self.closing = 0  # value of `delivery.closed` for the current commit
        self._last_session = 0  # highest id assigned; ids of removed sessions are not reused
        #: Sessions of this epoch that have had no delivery, and can be deleted when they close.
        self._unused_sessions: set[int | None] = set()
        self._handlers: dict[type[Op], Callable[..., None]] = {
            PutRows: self._put_rows,
            Start: self._start,
            Fail: self._fail,
            Release: self._release,
            ToTail: self._to_tail,
            SetExpiry: self._set_expiry,
            MoveToDead: self._move_to_dead,
            Cancel: self._cancel,
            Redrive: self._redrive,
            PurgeDead: self._purge_dead,
            DeclareQueue: self._declare_queue,
            DeclareGroup: self._declare_group,
            RemoveGroup: self._remove_group,
            DeleteQueue: lambda op: op.execute(connection, self.catalogue),
            SaveFloors: lambda op: op.execute(connection),
            SaveLimits: lambda op: op.execute(connection),
            RecordUsage: lambda op: op.execute(connection),
            PruneUsage: lambda op: op.execute(connection),
            Rewind: self._rewind,
            Pause: self._pause,
            PruneSettled: self._prune_settled,
            PruneRetained: self._prune_retained,
            PruneDedup: self._prune_dedup,
            SaveState: self._save_state,
            OpenSession: self._open_session,
            SavePutResults: self._save_put_results,
            CloseSession: self._close_session,
            RemoveSessions: self._remove_sessions,
            Reissue: self._reissue,
            MarkOffsetGroup: self._mark_offset_group,
            UnmarkOffsetGroup: self._unmark_offset_group,
            AdvanceOffset: self._advance_offset,
            PruneScanned: self._prune_scanned,
            Stage: self._stage,
            Publish: self._publish,
            Unstage: self._unstage,
            PruneSinks: self._prune_sinks,
            **dict.fromkeys(job_ops.JobOp.__subclasses__(), self._job_op),
        }

    def apply(self, op: Op) -> None:
        """Execute one operation other than PutPlain and Ack, which the store batches itself."""
        self._handlers[type(op)](op)

    def _job_op(self, op: job_ops.JobOp) -> None:
        op.execute(self._connection)

    # ------------------------------------------------------------------------- puts

    def _put_rows(self, op: PutRows) -> None:
        op.seqs, op.stored = [], []
        flat: list[object] = []
        unique: dict[str, int] = {}  # the keys of earlier rows, which are not inserted yet
        for position, row in enumerate(op.rows):
            known = None
            if row.dedup_key is not None:
                found = self._execute(sql.DEDUP_FIND, (op.queue, row.dedup_key, op.put_at))
                (known,) = found.fetchone() or (None,)
            if known is None and (key := row.unique_key) is not None:
                known = unique.get(key) or job_queries.unique_holder(
                    self._connection, op.queue, key
                )
            if known is not None:
                op.seqs.append(known)
                continue
            seq = self._take_seqs(1)
            if row.dedup_key is not None:
                self._execute(sql.DEDUP_SET, (op.queue, row.dedup_key, seq, row.dedup_until))
            if row.unique_key is not None:
                unique[row.unique_key] = seq
                self._execute(
                    "INSERT INTO job_key(seq,queue,key,until_start) VALUES (?,?,?,?)",
                    (seq, op.queue, row.unique_key, row.unique_until_start),
                )
            op.seqs.append(seq)
            op.stored.append(position)
            flat += (seq, op.queue, op.put_at, *row[:9])
        for start, size in sql.split_rows(len(op.stored)):
            self._execute(sql.insert_rows(size), flat[12 * start : 12 * (start + size)])

    # ------------------------------------------------------------------- deliveries

    def _closing_of(self, group: int) -> int | None:
        return self.closing if group in self.catalogue.retained else None

    def _start(self, op: Start) -> None:
        self._unused_sessions.discard(op.session)
        head, fresh = (op.group, self._epoch), op.fresh_seqs()
        for start, size in sql.split_rows(len(fresh)):
            counter = op.counter + start
            seqs = fresh[start : start + size]
            values = [*head, counter, op.session, op.started, *seqs]
            self._execute(sql.start_fresh(size), values)
        counter, closing = op.counter + len(fresh), self._closing_of(op.group)
        for number, again in enumerate(op.again, counter):
            seq, attempt, crashes, error, outcome = again
            self._execute(
                sql.CLOSE_EARLIER,
                {
                    "now": op.started,
                    "closed": closing,
                    "seq": seq,
                    "grp": op.group,
                    "attempt": attempt,
                    "error": error,
                    "outcome": outcome,
                },
            )
            self._execute(
                sql.START_AGAIN,
                (seq, op.group, attempt, self._epoch, number, crashes, op.session, op.started),
            )
        if op.reads:
            # Reading here loads the pages into the writer's cache, where the ack will need them.
            seqs = [*fresh, *[again.seq for again in op.again]] if op.again else fresh
            op.messages = queries.messages(self._connection, seqs)

    def _fail(self, op: Fail) -> None:
        closing = self._closing_of(op.group)
        self._execute(
            sql.FAIL,
            (
                op.ended,
                op.outcome,
                op.due,
                op.error,
                closing,
                op.outcome,
                op.seq,
                op.group,
                op.attempt,
            ),
        )

    def _release(self, op: Release) -> None:
        for seq, attempt in op.deliveries:
            self._execute(sql.RELEASE, (seq, op.group, attempt))

    def _to_tail(self, op: ToTail) -> None:
        key = (op.seq, op.group, op.attempt)
        op.due = None
        if self._execute(sql.IS_OPEN, key).fetchone() is None:
            return
        op.due = due = tail.due_of(op.priority, self._take_seqs(1))
        if op.outcome is not None:
            closing = self._closing_of(op.group)
            self._execute(
                sql.FAIL, (op.ended, op.outcome, due, op.error, closing, op.outcome, *key)
            )
            return
        self._execute(sql.RELEASE, key)
        if not self._execute(
            sql.SET_TAIL_POSITION, {"due": due, "seq": op.seq, "grp": op.group}
        ).rowcount:
            undelivered = (op.seq, op.group, self._epoch, op.ended, op.ended, due)
            self._execute(sql.ADD_TAIL_POSITION, undelivered)

    def _set_expiry(self, op: SetExpiry) -> None:
        op.found = self._execute(sql.SET_EXPIRY, (op.expires, op.seq, op.queue)).rowcount > 0

    # ------------------------------------------------------------------- settlement

    def ack(self, ops: list[Ack]) -> None:
        """Apply acks that have the same group and timestamp."""
        first = ops[0]
        seqs = first.seqs if len(ops) == 1 else [seq for op in ops for seq in op.seqs]
        if first.group in self.catalogue.sole:
            first.removed = self._delete(seqs)
            return
        closing = self._closing_of(first.group)
        for size, part in sql.in_chunks(seqs):
            self._execute(sql.close_acked(size), [first.ended, closing, first.group, *part])
        if closing is None:
            candidates = deletion_candidates(self._connection, self.catalogue, first.group, seqs)
            first.removed = self._delete_settled(candidates)

    def _delete(self, seqs: list[int]) -> int:
        if sql.is_run(seqs):
            ends = (seqs[0], seqs[-1])
            self._execute(sql.DELETE_DELIVERIES_BETWEEN, ends)
            return self._execute(sql.DELETE_MESSAGES_BETWEEN, ends).rowcount
        removed = 0
        for size, part in sql.in_chunks(seqs):
            removed += self._execute(sql.delete_messages(size), part).rowcount
            self._execute(sql.delete_deliveries(size), part)
        return removed

    def _delete_settled(self, seqs: list[int]) -> int:
        removed = 0
        for size, part in sql.in_chunks(seqs):
            deleted = self._execute(sql.delete_settled(size), part).rowcount
            if deleted:
                self._execute(sql.delete_orphaned_deliveries(size), part)
            removed += deleted
        return removed

    def _move_to_dead(self, op: MoveToDead) -> None:
        group = self.catalogue.groups.get(op.group)
        op.dead_id, op.removed, op.replaced = None, 0, 0
        if group is None or op.seq <= group.floor:
            return
        found = queries.messages(self._connection, [op.seq])
        rows = [
            DeliveryRow._make(row) for row in self._execute(sql.DELIVERIES_OF, (op.seq, op.group))
        ]
        if not found or any((row.outcome or 0) >= FINAL for row in rows):
            return
        message = found[0]
        open_row = rows[-1] if rows and rows[-1].ended is None else None
        values = _dead_letter_values(self._connection, op, message, rows)
        op.replaced = self._execute(sql.DEAD_DELETE_ONE, (op.seq, op.group)).rowcount
        op.dead_id = self._execute(sql.DEAD_ADD, values).lastrowid
        if op.group in self.catalogue.sole:
            op.removed = self._delete([op.seq])
            return
        closing = self._closing_of(op.group)
        if open_row is None:
            undelivered = (op.seq, op.group, self._epoch, op.ended, op.ended, closing)
            self._execute(sql.SETTLED_UNDELIVERED, undelivered)
        else:
            self._execute(
                sql.CLOSE_DEAD, (op.ended, op.error, closing, op.seq, op.group, open_row.attempt)
            )
        self._execute(sql.CLEAR_DUE, (op.seq, op.group))
        if closing is None:
            op.removed = self._delete_settled([op.seq])

    def _cancel(self, op: Cancel) -> None:
        op.removed = []
        for seq in op.seqs:
            if self._execute(sql.PRESENT, (seq, op.queue)).fetchone() is not None:
                op.removed.append(seq)
        if op.removed:
            self._delete(op.removed)

    # ----------------------------------------------------------------- dead letters

    def _redrive(self, op: Redrive) -> None:
        op.seqs = []
        for dead_id, origin in zip(op.dead_ids, op.origins, strict=True):
            row = self._execute(sql.DEAD_BY_ID, (dead_id, op.queue)).fetchone()
            if row is None:
                op.seqs.append(None)
                continue
            letter = DeadRow._make(row)
            if op.body is not None:
                letter = letter._replace(body=op.body)
            headers = {} if letter.headers is None else _decode_headers(letter.headers)
            encoded = msgspec.msgpack.encode(headers | {REDRIVEN_FROM: origin})
            crc = zlib.crc32(letter.body, zlib.crc32(encoded))
            seq = self._take_seqs(1)
            message = Stored(
                seq=seq,
                queue=op.queue,
                put_at=op.put_at,
                kind=letter.kind,
                crc=crc,
                priority=letter.priority,
                due=None,
                expires=None,
                key=letter.key,
                max_attempts=letter.max_attempts,
                headers=encoded,
                body=letter.body,
            )
            self._execute(sql.insert_rows(1), message)
            self._execute(sql.DEAD_DELETE, (dead_id, op.queue))
            resume = op.body is None  # step results are not valid for edited arguments
            job_ops.record_redrive(self._connection, letter.seq, seq, op.put_at, resume=resume)
            op.seqs.append(seq)

    def _purge_dead(self, op: PurgeDead) -> None:
        op.removed = 0
        for dead_id in op.dead_ids:
            op.removed += self._execute(sql.DEAD_DELETE, (dead_id, op.queue)).rowcount

    # -------------------------------------------------------------------- catalogue

    def _declare_queue(self, op: DeclareQueue) -> None:
        policy: QueuePolicy = op.policy
        text = policy.encode().decode()
        retained = int(policy.retain_ms is not None)
        row = self.catalogue.queues_by_name.get(op.name)
        if row is not None:
            self._execute(sql.QUEUE_SET, (text, retained, row.id))
            row.policy = policy
        else:
            id_ = self._execute(sql.QUEUE_ADD, (op.name, text, retained, 0)).lastrowid
            assert id_ is not None  # noqa: S101  # an INSERT has a rowid
            row = QueueRow(id_, op.name, policy, False, 0, 0, 0)
        op.row = replace(row)  # a copy, so that the caller cannot modify the cache
        self.catalogue.set_queue(row)

    def _declare_group(self, op: DeclareGroup) -> None:
        row = self.catalogue.find_group(op.queue, op.name)
        if row is not None:
            op.row = replace(row)
            return
        settled = 0
        if op.floor:
            below = (op.bounds[0], min(op.floor, op.bounds[1]), op.queue)
            settled = self._execute(sql.TALLY_FLOOR, below).fetchone()[0]
        id_ = self._execute(sql.GROUP_ADD, (op.queue, op.name, op.floor, settled)).lastrowid
        assert id_ is not None  # noqa: S101  # an INSERT has a rowid
        row = GroupRow(id_, op.queue, op.name, op.floor, settled)
        op.row = replace(row)
        self.catalogue.add_group(row)

    def _remove_group(self, op: RemoveGroup) -> None:
        self._execute(sql.GROUP_REMOVE, (op.group,))
        self._execute(sql.GROUP_DELIVERIES_REMOVE, (op.group,))
        self._execute("DELETE FROM rate_usage WHERE grp=?", (op.group,))
        self.catalogue.remove_group(op.group)

    def _rewind(self, op: Rewind) -> None:
        op.restored = 0
        group = self.catalogue.groups.get(op.group)
        if group is None:
            return
        after = max(op.seq - 1, 0)
        bounds = (max(after, op.bounds[0]), min(group.floor, op.bounds[1]))
        (below,) = self._execute(sql.TALLY_FLOOR, (*bounds, group.queue)).fetchone()
        window = (max(after, group.floor), group.id)
        op.restored = below + self._execute(sql.GROUP_SETTLED_ABOVE, window).fetchone()[0]
        self._execute(sql.GROUP_REWIND, {"seq": op.seq, "grp": group.id, "floor": group.floor})
        group.floor = min(group.floor, after)
        self._execute(sql.SET_FLOOR, (group.floor, group.id))

    def _pause(self, op: Pause) -> None:
        self._execute(sql.QUEUE_PAUSE, (int(op.paused), op.queue))
        self.catalogue.queues[op.queue].paused = op.paused

    # ---------------------------------------------------------------------- maintenance

    def _prune_settled(self, op: PruneSettled) -> None:
        op.removed = 0
        if self.catalogue.queues[op.queue].policy.retain_ms is not None:
            return
        window = (op.queue, op.after, op.upto)
        op.removed = self._execute(sql.COLLECT_MESSAGES, window).rowcount
        if op.removed:
            self._execute(sql.COLLECT_DELIVERIES, window[1:])

    def _prune_retained(self, op: PruneRetained) -> None:
        op.removed, op.reached = 0, None
        rows = self._execute(sql.RETIRABLE, (op.group, op.after, op.limit)).fetchall()
        if len(rows) == op.limit:
            # Deliveries closed by one commit share a closing number and are processed together.
            last = rows[-1][0]
            rows = [row for row in rows if row[0] != last]
            rows += self._execute(sql.RETIRABLE_AT, (op.group, last)).fetchall()
        first_retained = min(
            (closed for closed, _, ended, _ in rows if ended >= op.cutoff), default=None
        )
        expired: list[int] = []
        for closed, seq, _, outcome in rows:
            if first_retained is not None and closed >= first_retained:
                break
            op.reached = closed
            if outcome >= FINAL:
                expired.append(seq)
        for size, part in sql.in_chunks(expired):
            deleted = self._execute(sql.delete_retired(size), [*part, op.cutoff]).rowcount
            if deleted:
                self._record_pruned(self.catalogue.groups[op.group].queue, part)
                self._execute(sql.delete_orphaned_deliveries(size), part)
            op.removed += deleted

    def _record_pruned(self, queue: int, seqs: list[int]) -> None:
        """Save the highest positions that retention deleted, so that scans can detect a gap."""
        rows = self._execute(sql.select_orphaned_deliveries(len(seqs)), seqs).fetchall()
        highest = {f"deleted:messages:{queue}": max(row[0] for row in rows)}
        for _, group, closed in rows:
            if closed is not None:
                key = f"deleted:history:{group}"
                highest[key] = max(closed, highest.get(key, 0))
        self._connection.executemany(sql.META_RAISE, highest.items())

    def _prune_dedup(self, op: PruneDedup) -> None:
        expired = self._execute(sql.DEDUP_EXPIRED, (op.now, op.limit)).fetchall()
        self._connection.executemany(sql.DEDUP_DELETE, expired)
        op.removed = len(expired)

    def _save_state(self, op: SaveState) -> None:
        for id_, stored, dead, last in op.queues:
            self._execute(sql.QUEUE_SAVE, (stored, dead, last, id_))
        for id_, floor, settled in op.groups:
            group = self.catalogue.groups[id_]
            self._execute(sql.GROUP_SAVE, (floor, settled, id_))
            if floor > group.floor:
                if id_ not in self.catalogue.retained:
                    below = (group.floor, floor, id_)
                    self._execute(sql.GROUP_DELIVERIES_BELOW, below)
                group.floor = floor
            group.settled = settled

    def _open_session(self, op: OpenSession) -> None:
        op.requests = b""
        if op.token is not None:
            self._execute(sql.SESSION_EXPIRE_TOKENS, (self._epoch - 1, op.opened - SESSION_TTL_MS))
            found = self._execute(sql.SESSION_FIND, (op.token,)).fetchone()
            if found is not None:
                op.id, op.requests = found[0], found[1] or b""
                self._execute(sql.SESSION_RESUME, (op.name, self._epoch, op.opened, op.id))
                return
        row = (self._last_session, op.name, self._epoch, op.opened, op.token)
        op.id = self._last_session = self._execute(sql.SESSION_ADD, row).lastrowid or 0
        self._unused_sessions.add(op.id)

    def _save_put_results(self, op: SavePutResults) -> None:
        self._execute(sql.SESSION_SAVE_RESULTS, (op.encode(), op.session))

    def _close_session(self, op: CloseSession) -> None:
        remove = op.session in self._unused_sessions
        self._unused_sessions.discard(op.session)
        self._execute(sql.SESSION_REMOVE if remove else sql.SESSION_CLOSE, (op.session,))

    def _remove_sessions(self, op: RemoveSessions) -> None:
        rows = [(id_, self._epoch) for id_ in op.sessions]
        op.removed = sum(self._execute(sql.SESSION_REMOVE_ENDED, row).rowcount for row in rows)

    def _reissue(self, op: Reissue) -> None:
        for seq, group, attempt, counter in op.deliveries:
            self._execute(sql.REISSUE, (self._epoch, counter, seq, group, attempt))

    def _mark_offset_group(self, op: MarkOffsetGroup) -> None:
        row = op.declared.row
        if row is None:
            return
        self._execute(sql.META_SET, (f"{sql.HELD}{row.id}", op.hold_ms))
        known = self.catalogue.groups[row.id]
        known.hold_ms = op.hold_ms
        op.declared.row = replace(known)

    def _unmark_offset_group(self, op: UnmarkOffsetGroup) -> None:
        self._execute(sql.META_DELETE, (f"{sql.HELD}{op.group}",))

    def _advance_offset(self, op: AdvanceOffset) -> None:
        op.passed = op.removed = 0
        group = self.catalogue.groups.get(op.group)
        if group is None or op.floor <= group.floor:
            return
        window = (group.floor, op.floor)
        (op.passed,) = self._execute(sql.TALLY_FLOOR, (*window, group.queue)).fetchone()
        self._execute(sql.SET_FLOOR, (op.floor, op.group))
        if self.catalogue.queues[group.queue].policy.retain_ms is None:
            op.removed = self._execute(sql.COLLECT_MESSAGES, (group.queue, *window)).rowcount
            if op.removed:
                self._execute(sql.COLLECT_DELIVERIES, window)
        group.floor = op.floor

    def _prune_scanned(self, op: PruneScanned) -> None:
        values = (op.queue, op.after, op.upto, op.cutoff)
        op.removed = 0
        (highest,) = self._execute(sql.LAST_SCANNED, values).fetchone()
        if highest is not None:
            op.removed = self._execute(sql.PRUNE_SCANNED, values).rowcount
            self._execute(sql.META_RAISE, (f"deleted:messages:{op.queue}", highest))

    def _stage(self, op: Stage) -> None:
        key = (op.sink, op.token, op.number)
        if self._execute(sql.STAGED_ONE, key).fetchone() is None:
            values = (
                op.queue,
                *key,
                op.messages,
                len(op.chunk),
                op.at,
                zlib.crc32(op.chunk),
                op.chunk,
            )
            self._execute(sql.STAGE_ADD, values)

    def _publish(self, op: Publish) -> None:
        op.reset()
        for part in op.parts:
            for number in range(part.chunks):
                self._publish_chunk(op, part, number)
        self._execute(sql.UNSTAGE, (op.record.name,))
        self._execute(sql.SINK_SET, op.record)

    def _publish_chunk(self, op: Publish, part: Part, number: int) -> None:
        # Deleting each chunk at once bounds memory use and frees its pages for the next one.
        key = (op.record.name, part.token, number)
        found = self._execute(sql.STAGED_CHUNK, key).fetchone()
        if found is None:
            raise StageLost(f"chunk {number} staged by task {part.token} is missing")
        id_, crc, data = found
        put = op.to_put(data, crc, part.token)
        if isinstance(put, PutRows):
            self._put_rows(put)
        else:
            self.put_plain(put)
        op.add_result(put)
        self._execute(sql.UNSTAGE_ONE, (id_,))

    def put_plain(self, op: PutPlain) -> None:
        """Insert plain messages with multi-row statements."""
        op.first = first = self._take_seqs(op.count)
        head = (op.queue, op.put_at, op.kind)
        for start, size in sql.split_rows(op.count):
            items = op.items[2 * start : 2 * (start + size)]
            self._execute(sql.insert_plain(size), (first + start, *head, *items))

    def _unstage(self, op: Unstage) -> None:
        if op.tokens is None:
            op.removed = self._execute(sql.UNSTAGE, (op.sink,)).rowcount
            return
        op.removed = 0
        for token in op.tokens:
            op.removed += self._execute(sql.UNSTAGE_TOKEN, (op.sink, token)).rowcount

    def _prune_sinks(self, op: PruneSinks) -> None:
        op.removed = self._execute(sql.SINK_FORGET, (op.now,)).rowcount


def _dead_letter_values(
    connection: sqlite3.Connection, op: MoveToDead, message: Stored, rows: list[DeliveryRow]
) -> tuple[object, ...]:
    """Return the parameters of `DEAD_ADD`, given the message's deliveries to the group."""
    return (
        message.seq,
        op.group,
        message.queue,
        op.ended,
        op.reason,
        op.detail,
        op.moved_by,
        _attempts(connection, op, [row for row in rows if row.attempt][-LIMITS.attempts_kept :]),
        message.put_at,
        message.kind,
        message.crc,
        message.priority,
        message.key,
        message.max_attempts,
        message.headers,
        message.body,
    )


def _attempts(connection: sqlite3.Connection, op: MoveToDead, rows: list[DeliveryRow]) -> bytes:
    sessions = {row.session for row in rows if row.session is not None}
    names = queries.session_names(connection, sessions)
    records = []
    for row in rows:
        ended, outcome, error = row.ended, row.outcome, row.error
        if ended is None:  # the final attempt is still open
            ended, outcome, error = op.ended, op.outcome, op.error
        records.append(
            AttemptRecord(
                row.attempt,
                row.started,
                ended,
                names.get(row.session or 0, ""),
                None if outcome is None else Outcome(outcome),
                None if error is None else ErrorInfo.decode(error),
            )
        )
    return msgspec.msgpack.encode(records)
