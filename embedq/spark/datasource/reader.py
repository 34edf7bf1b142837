"""Offsets, data loss detection, partitioning and the batch reader.

A row's position is its seq (messages), its closing number (history) or its dead-letter number.
Positions are assigned in commit order, so a range never gains rows later. An owner is the id by
which rows are selected: a queue id or, for the history, a group id.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from hashlib import sha256
from itertools import pairwise
from typing import Final, cast

import pyarrow as pa
from msgspec.structs import replace
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.types import StructType

from embedq.clock import SystemClock, to_ms
from embedq.errors import MessagesGone, QueueNotFound
from embedq.spark.datasource.columns import BatchBuilder, Names, raw_columns
from embedq.spark.datasource.options import ReadOptions
from embedq.spark.datasource.positions import SEQ_MAX, Offset, OffsetJson
from embedq.spark.datasource.scanner import HostScanner, Scanner, open_host, open_scanner
from embedq.storage.read.scan import REPLACEABLE, ScanInfo, ScanRequest

_log = logging.getLogger("embedq.spark")

#: Columns that are rarely constant, so a scan does not test whether they are.
_VARYING: Final = ("put_at", "body")
#: Rows per scan when testing whether a range is empty.
_PROBE_ROWS: Final = 256
#: A range of more tasks than this may begin with a long run of other queues' messages.
_LONG_RANGE_TASKS: Final = 64
#: A task extends across unused seqs until its range has this many messages of any queue.
_MIN_TASK_ROWS: Final = 1000
#: A stream waits for a replaceable call for at most this long after its put, and for at most this
#: share of the time for which the later rows are kept.
_MAX_WAIT_MS: Final = 3_600_000
_MAX_WAIT_SHARE: Final = 0.1


@dataclass
class RangePartition(InputPartition):
    """The rows of `owners` with a position in (after, through].

    Each scan verifies that `groups` have not released the rows, and that no deletion mark has
    passed both the scan position and its value in `marks`. `end` is the offset for `through`.
    """

    owners: tuple[int, ...]
    after: int
    through: int
    names: Names
    groups: tuple[int, ...]
    marks: dict[int, int]
    end: Offset


class Subscription:
    """A snapshot of the subscribed queues. Raises QueueNotFound if a named queue is missing."""

    def __init__(
        self, scanner: Scanner, options: ReadOptions, info: ScanInfo | None = None
    ) -> None:
        self._scanner = scanner
        self._options = options
        self.info = info = info or scanner.info(options.feed)
        self.queues = {id: name for id, name in info.queues.items() if options.subscribes_to(name)}
        self.names = set(self.queues.values())
        if missing := set(options.names) - self.names:
            raise QueueNotFound(
                f"queue {quoted(missing)} does not exist",
                hint="correct the option `subscribe`, declare the queue first, or use "
                "subscribePattern to include queues that are created later",
            )
        self._groups = {id: g for id, g in info.groups.items() if g.queue in self.queues}
        self._owners = tuple(self._groups if options.feed == "history" else self.queues)
        self._own_groups = {id: g for id, g in self._groups.items() if g.name == options.group}
        #: Names of the queues in which the query's group exists.
        self.registered = {self.queues[group.queue] for group in self._own_groups.values()}
        #: Names of the queues without `retain=`.
        self.unretained = {name for id, name in self.queues.items() if id not in info.retained}
        # A group's offset is a seq, so it says nothing about the history or dead letters.
        self._holding = self._own_groups if options.feed == "messages" else {}
        #: By owner, the highest position that retention deleted or the query's group released.
        self._marks = {owner: info.deleted.get(owner, 0) for owner in self._owners}
        for group in self._holding.values():
            self._marks[group.queue] = max(self._marks[group.queue], group.floor)
        #: The highest position of a subscribed row that was deleted or released.
        self.deleted = max(self._marks.values(), default=0)
        #: By queue name, the position up to which the query's group has released the messages.
        self.floors = {self.queues[group.queue]: group.floor for group in self._holding.values()}
        #: The position up to which the query's group has released the messages of every queue.
        self.committed = min((self.floors.get(name, 0) for name in self.names), default=0)
        self.head = max(info.extent.head, self.deleted)
        # Hashed, because the key authenticates message ids and Spark logs offsets.
        self.database = sha256(info.key).hexdigest()[:16]
        #: While this value stays the same, a position refers to the same row.
        self.incarnation = (self.database, info.epochs[-1:])

    def select(self, names: Collection[str]) -> Subscription:
        """Return a subscription to other queues of the same snapshot."""
        if self.names == set(names):
            return self
        options = self._options._replace(names=tuple(names), pattern=None)
        return Subscription(self._scanner, options, self.info)

    def offset(self, position: int, others: Mapping[str, int] | None = None) -> Offset:
        """Return the offset for a position, accepting all deletions so far.

        `others` has the queues that can be at another position, by name.
        """
        epochs = self.info.epochs
        epoch = next((id for id, low in reversed(epochs) if low < position), 0 if epochs else None)
        behind = {
            name: reached
            for name, reached in sorted((others or {}).items())
            if reached != position or name not in self.names
        }
        gone = {
            str(owner): mark
            for owner, mark in sorted(self._marks.items())
            if mark > behind.get(self._queue_name(owner), position)
        }
        offset = Offset(position, self.database, epoch, gone or None, behind=behind or None)
        return self._with_subscription(offset)

    def _with_subscription(self, offset: Offset) -> Offset:
        options = self._options
        return offset._replace(
            queues=tuple(sorted(options.names)) or None,
            pattern=options.pattern,
            feed=None if options.feed == "messages" else options.feed,
        )

    def starting_offset(self) -> Offset:
        """Resolve `startingTimestamp` or `startingOffsets`."""
        start = self._options.start
        if self._options.since_ms is not None:
            offset = self.offset(self.position_before(self._options.since_ms))
        elif isinstance(start, Offset):
            start = start._replace(database=start.database or self.database)
            return start if start.has_subscription else self._with_subscription(start)
        elif start == "committed":
            floors = {name: self.floors.get(name, 0) for name in self.names}
            offset = self.offset(max(floors.values(), default=0), floors)
        else:
            offset = self.offset(self.head if start == "latest" else 0)
        return offset._replace(new=True)

    def continued(self, offset: Offset) -> set[str]:
        """Return the subscribed queues that were also subscribed at an offset.

        If the offset has no subscription, only a group can show that a queue was added: a query
        creates its group in all its queues, and commits the same position in all of them.
        """
        if offset.has_subscription:
            return set(filter(offset.covers, self.names))
        committed = {name for name, floor in self.floors.items() if floor}
        if self._options.max_hold_s and offset.seq not in self.floors.values():
            committed = set()  # maxHold also advances a group, but only in some queues
        return committed or set(self.floors) or self.names

    def recorded_in(self, offset: Offset) -> Subscription:
        """Return the subscription that a query had at an offset, without deleted queues."""
        if offset.has_subscription:
            return self.select(list(filter(offset.covers, self.info.queues.values())))
        return self.select(self.continued(offset))

    def positions(self, offset: Offset) -> dict[str, int]:
        """Return the position after which each subscribed queue is unread at an offset.

        An added queue continues where the query or its group has left it, or else starts at 0.
        """
        continued = self.continued(offset)
        located, behind = self._relocate(offset)
        return {
            name: behind.get(name, located)
            if name in continued
            else max(behind.get(name, 0), self.floors.get(name, 0))
            for name in self.names
        }

    def departed(self, offset: Offset) -> dict[str, int]:
        """Return an offset's positions in the existing queues that are no longer subscribed."""
        located, behind = self._relocate(offset)
        return {
            name: behind.get(name, located)
            for name in self.info.queues.values()
            if name not in self.names and (name in behind or offset.covers(name))
        }

    def _relocate(self, offset: Offset) -> tuple[int, dict[str, int]]:
        """Return `seq` and `behind` as positions in this database, which may be a restored one."""
        located = self.locate(offset)
        limit = located if self.mismatch(offset) else SEQ_MAX
        return located, {name: min(seq, limit) for name, seq in (offset.behind or {}).items()}

    def ending_position(self) -> int:
        """Resolve `endingTimestamp` or `endingOffsets`. The result is at most the head."""
        options = self._options
        if options.until_ms is not None:
            return min(self.position_before(options.until_ms), self.head)
        return self.head if options.end is None else min(options.end.seq, self.head)

    def position_before(self, time_ms: int) -> int:
        """Return the position before the first row at or after a time, or the head."""
        feed = self._options.feed
        firsts = [self._scanner.first_since(feed, owners, time_ms) for owners in self._scans()]
        return min((first - 1 for first in firsts if first is not None), default=self.head)

    def position_after(self, after: int, rows: int) -> int:
        """Return the position of the nth subscribed row, or the head if no row follows that."""
        feed, nth_after = self._options.feed, self._scanner.nth_after
        last = nth_after(feed, self._owners, after, rows) if self._owners else None
        if last is None or nth_after(feed, self._owners, last, 1) is None:
            return self.head
        return min(last, self.head)

    def has_rows(self, after: int, through: int) -> bool:
        """Return whether a subscribed row has a position in (after, through]."""
        feed, states = self._options.feed, self._options.states
        for owners in self._scans():
            request = ScanRequest(feed, owners, after, through, (), _PROBE_ROWS, states)
            while request.after < through:
                part = self._scanner.read(request, ())
                if part.rows:
                    return True
                request = request.remaining_after(part)
        return False

    def stable_end(self, after: int, through: int, *, can_wait: bool = True) -> int:
        """End a range before the first call whose arguments a debounced call can still replace."""
        now_ms = to_ms(SystemClock.time())
        owners = tuple(queue for queue in self.info.debounced if queue in self.queues)
        kept = [*map(self.info.retain_ms.get, self.queues), 1000 * (self._options.max_hold_s or 0)]
        limit = min([_MAX_WAIT_MS, *(each * _MAX_WAIT_SHARE for each in kept if each)])
        columns = ("put_at", "due_at")
        request = ScanRequest(
            "messages", owners, after, through, columns, _PROBE_ROWS, (REPLACEABLE,)
        )
        end, passed = through, 0
        while owners and request.after < end:
            part = self._scanner.read(request, ())
            lists = (part.numbers[name].split(b"\n") for name in ("position", *columns))
            if part.rows:
                for seq, put_at, due in zip(*lists, strict=True):
                    if can_wait and max(now_ms, int(due or 0)) - int(put_at) <= limit:
                        end = int(seq) - 1
                        break
                    passed += 1
            request = request.remaining_after(part)
        if passed:
            _log.warning(
                "reading %d calls whose arguments a debounced call can still replace, because %s; "
                "only a batch read of the queue will return the new arguments",
                passed,
                f"they wait for over {limit / 1000:g} s" if can_wait else "Spark is before 4.2",
            )
        return end

    def last_position(self, after: int) -> int | None:
        """Find the last subscribed row above a position, by bisection."""
        low, high = after, self.head
        if not self.has_rows(low, high):
            return None
        middle = high - 1  # usually it is the newest row
        while middle > low:
            low, high = (middle, high) if self.has_rows(middle, high) else (low, middle)
            middle = (low + high) // 2
        return high

    def locate(self, offset: Offset) -> int:
        """Return the position that separates the rows from before an offset and the later ones.

        It differs from the offset's position only if the database was replaced or restored.
        """
        position, end = offset.seq, _epoch_end(self.info, offset)
        if offset.database not in {None, self.database}:
            return 0
        ids, epoch = [id for id, _ in self.info.epochs], offset.epoch
        # An earlier restore removed the rows up to `end`, and a second one has brought them back.
        is_lost = epoch and ids and ids[0] < epoch and epoch not in ids
        if end < position or (is_lost and self.has_rows(position, end)):
            return min(end, self.head)
        return position

    def mismatch(self, offset: Offset) -> str | None:
        """Explain why an offset cannot belong to this database, or return None."""
        position = offset.seq
        if offset.database not in {None, self.database}:
            return (
                f"offset {position} belongs to database {offset.database}, but this is database "
                f"{self.database}: the file was recreated or replaced"
            )
        if (located := self.locate(offset)) != position:
            return (
                f"offset {position} was not issued by this database: it was restored from a "
                f"backup, and the rows that were added since then follow offset {located}"
            )
        return None

    def resume(self, offset: Offset) -> int:
        """Return the position after which to read. Raises MessagesGone if rows were lost."""
        if mismatch := self.mismatch(offset):
            report_loss(self._options, mismatch)
            return self.locate(offset)
        if offset.new:
            return offset.seq
        continued, positions = self.continued(offset), self.positions(offset)
        for owner, mark in self._marks.items():
            name = self._queue_name(owner)
            position, accepted = positions[name], (offset.gone or {}).get(str(owner), 0)
            if name in continued and mark > max(position, accepted):
                expired = mark == self.info.deleted.get(owner)
                cause = (
                    "retention deleted" if expired else f"group {self._options.group!r} released"
                )
                report_loss(
                    self._options,
                    f"queue {name!r}: the query has read up to offset "
                    f"{position}, but {cause} rows up to {mark}",
                )
        return offset.seq

    def partitions(self, start: Offset, ends: Mapping[str, int]) -> list[InputPartition]:
        """Split the rows between an offset and each queue's end position into tasks."""
        continued = self.continued(start)
        ranges: dict[tuple[int, int, bool], list[str]] = {}
        for name, after in self.positions(start).items():
            is_new = bool(start.new) or name not in continued
            ranges.setdefault((after, ends[name], is_new), []).append(name)
        partitions = [
            partition
            for (after, through, is_new), names in sorted(ranges.items())
            for partition in self.select(names)._tasks(after, through, new=is_new)  # noqa: SLF001
        ]
        # Spark would replace an empty list with a partition that has no range.
        no_names = Names({}, {}, self.info.key)
        return partitions or [RangePartition((), 0, 0, no_names, (), {}, start)]

    def _tasks(self, after: int, through: int, *, new: bool) -> list[InputPartition]:
        """Split a range into tasks. The first range of a `new` queue tolerates retention."""
        checked = self._options.fail_on_data_loss
        holding = tuple(id for id, g in self._holding.items() if checked and g.floor <= after)
        group_names = {id: group.name for id, group in self._groups.items()}
        names = Names(self.queues, group_names, self.info.key)
        partitions: list[InputPartition] = []
        end = self.offset(through)
        for owners, boundaries in self._split(after, through).items():
            marks = {owner: self._marks[owner] for owner in owners if checked and not new}
            names = names._replace(queue=self._queue_name(owners[0]))
            partitions += [
                RangePartition(owners, low, high, names, holding, marks, end)
                for low, high in pairwise(boundaries)
                if low < high
            ]
        return partitions

    def _split(self, after: int, through: int) -> dict[tuple[int, ...], list[int]]:
        """Return the boundaries of the tasks of each scan."""
        options, scans = self._options, self._scans()
        if options.feed == "messages" and scans:
            after = max(after, self.info.extent.first - 1)
            if edges := self._split_by_seqs(after, through):
                return {self._owners: edges}
        # The positions are sparse and the row count is unknown, so try ever smaller tasks.
        rows = options.per_partition
        while True:
            split = {owners: self._split_by_rows(owners, after, through, rows) for owners in scans}
            if rows == 1 or options.min_partitions == 1:
                return split
            tasks = sum(self._count_tasks(owners, edges) for owners, edges in split.items())
            if not 0 < tasks < options.min_partitions:
                return split
            rows //= 2

    def _split_by_seqs(self, after: int, through: int) -> list[int]:
        """Split without counting all rows. Return nothing if gaps leave too few tasks."""
        size, wanted = self._options.per_partition, self._options.min_partitions
        nth_after, first = self._scanner.nth_after, after
        if through - after > _LONG_RANGE_TASKS * size:
            first = min(
                (nth_after("messages", self._owners, after, 1) or through + 1) - 1, through
            )
        # Counting the messages of all queues bounds the cost of each step.
        queues, rows = tuple(self.info.queues), min(size, _MIN_TASK_ROWS)
        edges = [first]
        while edges[-1] < through:
            nth = nth_after("messages", queues, edges[-1], rows) or through
            edges.append(min(max(edges[-1] + size, nth), through))
        span, tasks = max(through - first, 0), len(edges) - 1
        if tasks < -(-span // size):
            return [after, *edges[1:]] if tasks >= wanted else []
        count = max(tasks, wanted)
        return [after, *(first + span * n // count for n in range(1, count + 1))]

    def _split_by_rows(
        self, owners: tuple[int, ...], after: int, through: int, rows: int
    ) -> list[int]:
        edges = [after]
        while edges[-1] < through:
            edge = self._scanner.nth_after(self._options.feed, owners, edges[-1], rows)
            edges.append(through if edge is None else min(edge, through))
        return edges

    def _count_tasks(self, owners: tuple[int, ...], edges: list[int]) -> int:
        """Count the ranges that have rows. Only the last one can be empty."""
        if not edges[1:]:
            return 0
        first = self._scanner.nth_after(self._options.feed, owners, edges[-2], 1)
        return len(edges[2:]) + (first is not None and first <= edges[-1])

    def _scans(self) -> list[tuple[int, ...]]:
        """Return the sets of owners whose rows one ordered scan can read."""
        if self._options.feed == "messages" and self._owners:
            return [self._owners]
        return [(owner,) for owner in self._owners]

    def _queue_name(self, owner: int) -> str:
        return self.queues[self._groups[owner].queue if self._options.feed == "history" else owner]


class PartitionReader:
    """The part of a reader that runs on executors."""

    def __init__(self, options: ReadOptions, schema: StructType) -> None:
        self._options = options
        self._schema = schema

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield a partition as Arrow batches, each from its own short snapshot."""
        task, options = cast("RangePartition", partition), self._options
        if task.after >= task.through:
            return
        builder = BatchBuilder(options.feed, self._schema, task.names)
        request = ScanRequest(
            options.feed,
            task.owners,
            task.after,
            task.through,
            raw_columns(options.feed, self._schema),
            states=options.states,
            varying=_VARYING if options.feed == "messages" else None,
        )
        with open_scanner(options) as scanner:
            # A batch DataFrame can outlive its database.
            info = scanner.info(options.feed)
            end = _epoch_end(info, task.end) if info.key == task.names.key else 0
            if end < task.through:
                report_loss(
                    options, "the database was replaced or restored after this read was planned"
                )
                request = replace(request, through=end)
            while request.after < request.through:
                part = scanner.read(request, task.groups)
                _check_marks(part.deleted, task.marks, request.after)
                if part.rows:
                    yield builder.batch(part)
                request = request.remaining_after(part)


class BatchReader(PartitionReader, DataSourceReader):
    """The reader for `spark.read`."""

    def partitions(self) -> list[InputPartition]:
        """Fix the range to read and split it into tasks."""
        options = self._options
        with open_scanner(options) as scanner:
            subscription = Subscription(scanner, options)
            start = subscription.starting_offset()
            end = options.end if options.until_ms is None else None
            # The start applies to every queue, unless a stream added it between the two offsets.
            added = {
                n for n in subscription.names if end and end.covers(n) and not start.covers(n)
            }
            start = start._replace(queues=tuple(subscription.names - added), pattern=None)
            subscription.resume(start)
            through, behind = subscription.ending_position(), (end and end.behind) or {}
            ends = {name: min(through, behind.get(name, through)) for name in subscription.names}
            return subscription.partitions(start, ends)


def commit_offset(options: ReadOptions, offset: OffsetJson, limit: int = SEQ_MAX) -> None:
    """Advance the query's group in the queues of an offset. Groups hold only messages.

    In the queues that are still subscribed, the group advances at most to `limit`.
    """
    if options.group is None or options.feed != "messages":
        return
    with open_host(options) as admin:
        subscription = Subscription(HostScanner(admin), options)
        # An offset from another database would release messages that were never read.
        if subscription.mismatch(end := Offset.parse(offset)):
            return
        recorded = subscription.recorded_in(end)
        positions = recorded.positions(end)
        for name in recorded.registered:
            highest = limit if name in subscription.names else SEQ_MAX
            admin.feed_commit(name, options.group, min(positions[name], highest))


def _epoch_end(info: ScanInfo, offset: Offset) -> int:
    """Return the highest position that this database can have assigned before an offset was read.

    Later epochs began after the offset's epoch had ended, or after a restore.
    """
    epoch, ceiling = offset.epoch, info.extent.ceiling
    if epoch is None and offset.seq <= ceiling:
        return ceiling
    later = (low for id, low in info.epochs if id > (epoch or 0))
    return next(later, 0 if epoch is None else ceiling)


def _check_marks(deleted: Mapping[int, int], planned: Mapping[int, int], after: int) -> None:
    for owner, mark in planned.items():
        if deleted.get(owner, 0) > max(mark, after):
            raise MessagesGone(
                f"a task has read up to offset {after}, but retention deleted rows up to "
                f"{deleted[owner]}"
            )


def report_loss(options: ReadOptions, message: str) -> None:
    """Raise MessagesGone, or log a warning if failOnDataLoss=false."""
    if options.fail_on_data_loss:
        raise MessagesGone(message)
    _log.warning("%s; continuing because failOnDataLoss=false", message)


def quoted(names: set[str]) -> str:
    """Format queue names for a message."""
    return ", ".join(map(repr, sorted(names)))
