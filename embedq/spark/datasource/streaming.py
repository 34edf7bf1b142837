"""The streaming readers, which choose the range of each batch.

Spark's checkpoint stores only the end offset of a batch. To repeat the first batch after a
restart, Spark requests the initial offset again. A start at the head, such as `latest`, has moved
by then, so the first batch of such a query is empty and only records the start.

The first call after a restart is `partitions(last, last)`, where `last` is the last offset in the
checkpoint. The batch that ends there can be unfinished.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from contextlib import AbstractContextManager
from itertools import pairwise
from typing import TYPE_CHECKING, cast

from pyspark.sql.datasource import DataSourceStreamReader, InputPartition
from pyspark.sql.types import StructType

from embedq.errors import InvalidOption, NotRetained
from embedq.spark.datasource.options import ReadOptions
from embedq.spark.datasource.positions import Offset, OffsetJson
from embedq.spark.datasource.reader import (
    PartitionReader,
    Subscription,
    commit_offset,
    quoted,
    report_loss,
)
from embedq.spark.datasource.scanner import Scanner, open_host, open_scanner
from embedq.spark.dependencies import spark_version

if TYPE_CHECKING:
    from embedq.broker.admin import Admin

_log = logging.getLogger("embedq.spark")


class _StreamReader(PartitionReader, DataSourceStreamReader):
    """Plans the batches of one query. Spark keeps one instance in a process beside the driver."""

    def __init__(self, options: ReadOptions, schema: StructType) -> None:
        if options.group and options.start is None:
            options = options._replace(start="committed")
        super().__init__(options, schema)
        self._registered: set[str] = set()
        self._initial: Offset | None = None
        #: An incarnation, and a range of its positions that is known to have no subscribed rows.
        self._empty: tuple[object, int, int] = (None, 0, 0)
        #: An incarnation and the position of the ending bound in it, once a row follows the bound.
        self._bound: tuple[object, int] = (None, 0)

    def partitions(self, start: OffsetJson, end: OffsetJson) -> list[InputPartition]:
        """Split a batch into tasks. Raises MessagesGone."""
        return self._split(Offset.parse(start), Offset.parse(end))

    def _split(self, start: Offset, end: Offset) -> list[InputPartition]:
        with self._open() as scanner:
            subscription = self._resume(scanner, start, is_finished=start != end)
            if mismatch := subscription.mismatch(end):
                report_loss(self._options, mismatch)
            # A repeated batch keeps its queues, even if the subscription has changed.
            planned = subscription.recorded_in(end)
            if isinstance(self, UnlimitedStreamReader):  # an earlier end could repeat rows
                after = min(planned.positions(start).values(), default=0)
                planned.stable_end(after, planned.locate(end), can_wait=False)
            return planned.partitions(start, planned.positions(end))

    def commit(self, end: OffsetJson) -> None:
        """Release the rows of a finished batch. Spark calls this when the next batch begins."""
        commit_offset(self._options, end)

    def _open(self) -> AbstractContextManager[Scanner]:
        return open_scanner(self._options, polling=True)

    def _hold_after(self, subscription: Subscription, initial: Offset, limit: int) -> None:
        """Start new groups with the query, so that a commit does not delete skipped messages."""
        is_seq = self._options.feed == "messages" and not subscription.mismatch(initial)
        skipped = subscription.positions(initial) if is_seq else {}
        self._hold(subscription, {name: min(seq, limit) for name, seq in skipped.items()})

    def _apply_bound(self, subscription: Subscription, end: int) -> int:
        """Limit a position to `endingOffsets` or `endingTimestamp`."""
        incarnation, bound = self._bound
        if incarnation != subscription.incarnation:
            bound = subscription.ending_position()
            if bound < subscription.head:
                self._bound = (subscription.incarnation, bound)
        return min(end, bound)

    def _resume(self, scanner: Scanner, start: Offset, *, is_finished: bool) -> Subscription:
        """Check for data loss since an offset, and create the group in added queues.

        `is_finished` is whether the batch that ends at the offset is known to have finished.
        """
        options = self._options
        subscription = Subscription(scanner, options)
        after = subscription.resume(start)
        continued = subscription.continued(start)
        removed = self._registered - subscription.registered
        if options.group and options.names and after and not subscription.registered & continued:
            # An earlier run must have had the group, unless it relied on retain=.
            removed |= subscription.unretained & continued
        if removed:
            report_loss(
                options,
                f"group {options.group!r} of queue {quoted(removed)} was removed, so unread "
                "messages may have been deleted",
            )
            self._registered -= removed
        if not start.has_subscription and continued != subscription.names:
            if not is_finished:
                return subscription
            # Once the added queues have the group too, only this commit distinguishes them.
            commit_offset(options, start.to_json())
            self._hold(subscription)
            return Subscription(scanner, options)
        self._hold(subscription)
        return subscription

    def _unscanned(self, subscription: Subscription, after: int) -> int:
        """Return the position from which to look for rows that follow `after`."""
        incarnation, low, high = self._empty
        known = incarnation == subscription.incarnation and low <= after <= high
        return max(after, min(high, subscription.head)) if known else after

    def _hold(
        self, subscription: Subscription, starts: Mapping[str, int | str] | None = None
    ) -> None:
        """Ensure that every queue keeps unread rows. `starts` applies to new groups, by queue."""
        options = self._options
        names = subscription.names - self._registered
        if options.feed == "history":
            self._check_history(subscription, names & subscription.unretained)
        elif options.feed == "messages" and options.group is None and subscription.unretained:
            raise NotRetained(
                f"cannot stream queue {quoted(subscription.unretained)}: it deletes acked "
                "messages before the stream can read them"
            )
        if options.group is None or not names:
            return
        with open_host(options) as admin:
            for name in sorted(names):
                _register_group(admin, name, options, (starts or {}).get(name) or "beginning")
        self._registered |= names

    def _check_history(self, subscription: Subscription, unretained: set[str]) -> None:
        if not unretained:
            return
        options = self._options
        message = f"queue {quoted(unretained)} records no history, because it has no retain="
        some_retained = len(subscription.unretained) < len(subscription.queues)
        if not (options.group and options.pattern and some_retained):
            raise NotRetained(
                message, hint='set retain= on the queue or the job, for example retain="7d"'
            )
        _log.warning("%s; reading the other matching queues", message)


class UnlimitedStreamReader(_StreamReader):
    """The streaming reader for Spark 4.0 and 4.1.

    These versions request the latest offset before the initial one and do not pass the query's
    current offset, so a batch cannot be limited. Because of that order, the first batch of a query
    that starts at the head is always empty. The positions of the queues that have left the
    subscription come from the calls of `partitions`, one of which precedes the first offset after
    a restart.
    """

    #: The last end offset.
    _latest: Offset | None = None
    #: The positions of the queues that have left the subscription, from the batches so far.
    _departed: Mapping[str, int] = {}
    #: Whether the checkpoint has no offset yet.
    _is_new = True

    def initialOffset(self) -> OffsetJson:  # noqa: N802
        """Return the offset at which a new query starts."""
        if self._initial is None:
            with self._open() as scanner:
                self._initial = Subscription(scanner, self._options).starting_offset()
        return self._initial.to_json()

    def latestOffset(self) -> OffsetJson:  # type: ignore[override]  # noqa: N802
        """Return the last subscribed position. It does not move back when rows are deleted."""
        with self._open() as scanner:
            subscription = Subscription(scanner, self._options)
            # Otherwise partitions() first checks for a removed group and for added queues.
            if subscription.registered and self._registered:
                self._hold(subscription)
            elif self._options.feed == "history" and self._options.group is None:
                # Fail before Spark writes an offset to the checkpoint.
                self._check_history(subscription, subscription.unretained)
            end = max(subscription.committed, self._explicit_start())
            if self._latest is not None and not subscription.mismatch(self._latest):
                end = max(end, self._latest.seq)
            incarnation, bound = self._bound
            if incarnation != subscription.incarnation or end < bound:
                last = max(end, subscription.deleted)
                last = subscription.last_position(self._unscanned(subscription, last)) or last
                self._empty = (subscription.incarnation, last, subscription.head)
                if last > end:
                    end = max(end, self._apply_bound(subscription, last))
            if self._is_new and self._options.group is not None:
                # After Spark has stored this offset, a missing group would count as removed.
                # The second batch begins at `end`, even if the initial offset has passed it.
                self._hold_after(subscription, Offset.parse(self.initialOffset()), end)
        self._latest = subscription.offset(end, self._departed)
        return self._latest.to_json()

    def _split(self, start: Offset, end: Offset) -> list[InputPartition]:
        self._is_new = False
        with self._open() as scanner:
            subscription = Subscription(scanner, self._options)
            if start != self._initial and end.seq < start.seq:
                self._check_not_rewound(subscription.recorded_in(end), start, end)
            if start != self._initial and start.has_subscription:
                self._commit_leaving(subscription, start, end)
            known = start._replace(behind={**self._departed, **(start.behind or {})})
            self._departed = subscription.departed(known) | subscription.departed(end)
        return super()._split(start, end)

    def _commit_leaving(self, subscription: Subscription, start: Offset, end: Offset) -> None:
        """Store in the group the positions of the queues that leave the query with this batch.

        Later commits omit them, and Spark does not commit the start of a batch that it repeats.
        """
        staying = subscription.recorded_in(end).names
        if subscription.recorded_in(start).names - staying:
            options = self._options._replace(names=tuple(staying), pattern=None)
            commit_offset(options, start.to_json(), limit=0)

    def _check_not_rewound(self, subscription: Subscription, start: Offset, end: Offset) -> None:
        """Refuse a batch that ends before rows which were read, because they would be repeated."""
        if subscription.mismatch(start) or not any(
            subscription.select([name]).has_rows(end.seq, position)
            for name, position in subscription.positions(start).items()
        ):
            return
        option = "endingOffsets" if self._options.until_ms is None else "endingTimestamp"
        raise InvalidOption(
            f"the query has read up to offset {start.seq}, but its ending bound moved it back "
            f"to {end.seq}; before Spark 4.2, the bound must not precede the checkpoint",
            hint=f"raise or remove {option}, and use a new checkpoint with the read option "
            f"startingOffsets={json.dumps(start.to_json())!r}",
            argument=option,
        )

    def commit(self, end: OffsetJson) -> None:
        """Commit at most the head, which after a restart can be below the checkpoint's offset."""
        commit_offset(self._options, end, (self._latest or Offset.parse(end)).seq)

    def _explicit_start(self) -> int:
        start = self._options.start
        return start.seq if isinstance(start, Offset) else 0


if spark_version() >= (4, 2):
    from pyspark.sql.streaming.datasource import (
        ReadAllAvailable,
        ReadLimit,
        ReadMaxRows,
        SupportsTriggerAvailableNow,
    )

    class StreamReader(_StreamReader, SupportsTriggerAvailableNow):
        """The streaming reader with admission control, for Spark 4.2 and later."""

        _available: int | None = None
        #: Whether the initial offset is the head.
        _starts_at_head = False

        def initialOffset(self) -> OffsetJson:  # noqa: N802
            """Return the offset at which a new query starts. Raises NotRetained."""
            options = self._options
            if self._initial is None:
                with self._open() as scanner:
                    subscription = Subscription(scanner, options)
                    at_end = options.start == "latest" and options.since_ms is None
                    if at_end and not subscription.registered:
                        self._hold(subscription, dict.fromkeys(subscription.names, "end"))
                        subscription = Subscription(scanner, options)
                    initial = subscription.starting_offset()
                    self._hold_after(subscription, initial, initial.seq)
                    is_head = initial.seq == subscription.head and not initial.behind
                    self._starts_at_head = is_head and bool(initial.new)
                    self._initial = initial
            return self._initial.to_json()

        def latestOffset(self, start: OffsetJson, limit: ReadLimit) -> OffsetJson:  # noqa: N802
            """Return the end of the next batch. Raises MessagesGone."""
            with self._open() as scanner:
                offset = Offset.parse(start)
                subscription = self._resume(scanner, offset, is_finished=True)
                positions = subscription.positions(offset)
                after = max([subscription.locate(offset), *positions.values()])
                end: int | None
                if self._starts_at_head and offset == self._initial:
                    end = after
                elif (end := self._backlog_end(subscription, positions, after, limit)) is None:
                    end = max(after, self._next_end(subscription, after, limit))
                reached = {name: max(position, end) for name, position in positions.items()}
                departed = subscription.departed(offset)
            return subscription.offset(max(after, end), reached | departed).to_json()

        def _backlog_end(
            self,
            subscription: Subscription,
            positions: dict[str, int],
            goal: int,
            limit: ReadLimit,
        ) -> int | None:
            """Return the end of a batch for the queues that are behind the position `goal`.

            Return None if the batch can include their whole backlog and continue after `goal`.
            """
            for after, through in pairwise(sorted({*positions.values(), goal})):
                lagging = subscription.select([n for n, seq in positions.items() if seq <= after])
                has_bound = self._options.end is not None or self._options.until_ms is not None
                end = self._apply_bound(subscription, through) if has_bound else through
                if lagging.has_rows(after, end):
                    limited = self._batch_end(lagging, after, end, limit) or after
                    if lagging.has_rows(limited, end):
                        return limited
                    if isinstance(limit, ReadMaxRows):
                        return end
                if end < through:
                    return end
            return None

        def _next_end(self, subscription: Subscription, after: int, limit: ReadLimit) -> int:
            """Return the end of a batch for queues that have all been read up to `after`."""
            end, unscanned = subscription.head, self._unscanned(subscription, after)
            if self._available is not None:
                end = min(end, self._available)
            if end > unscanned or subscription.deleted > after:
                end = self._apply_bound(subscription, end)
            if subscription.has_rows(unscanned, end):
                return self._batch_end(subscription, unscanned, end, limit) or after
            # Spark runs a batch whenever the offset changes.
            self._empty = (subscription.incarnation, after, end)
            return min(end, subscription.deleted)

        @staticmethod
        def _batch_end(
            subscription: Subscription, after: int, end: int, limit: ReadLimit
        ) -> int | None:
            """Limit a range that has rows. Return None if the stream must wait for the first."""
            if isinstance(limit, ReadMaxRows):
                end = min(end, subscription.position_after(after, limit.max_rows))
            stable = subscription.stable_end(after, end)
            return stable if stable == end or subscription.has_rows(after, stable) else None

        def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802
            """Return the limit set by `maxOffsetsPerTrigger`."""
            rows = self._options.per_trigger
            return ReadAllAvailable() if rows is None else ReadMaxRows(rows)

        def reportLatestOffset(self) -> OffsetJson:  # noqa: N802
            """Return the head, which Spark shows in the query's progress."""
            with self._open() as scanner:
                subscription = Subscription(scanner, self._options)
            return subscription.offset(subscription.head).to_json()

        def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802
            """Record the position at which the query stops."""
            self._available = self.reportLatestOffset()["seq"]


def create_stream_reader(options: ReadOptions, schema: StructType) -> DataSourceStreamReader:
    """Create the streaming reader for the installed Spark. Raises InvalidOption."""
    behind = options.end.behind if options.end and options.until_ms is None else None
    if lagging := set(filter(options.subscribes_to, behind or ())):
        raise InvalidOption(
            "endingOffsets of a stream must have one position for all its queues, got another "
            f"position for {quoted(lagging)}",
            hint="remove the key `behind` from the offset, or use a batch read",
            argument="endingOffsets",
        )
    if (version := spark_version()) >= (4, 2):
        return StreamReader(options, schema)
    if options.per_trigger is not None:
        raise InvalidOption(
            f"maxOffsetsPerTrigger requires Spark 4.2 or later, found {version[0]}.{version[1]}",
            hint="remove the option or upgrade Spark",
            argument="maxOffsetsPerTrigger",
        )
    return UnlimitedStreamReader(options, schema)


def _register_group(admin: Admin, queue: str, options: ReadOptions, start: int | str) -> None:
    """Create the query's group at the "beginning", at the "end" or after a seq."""
    admin.feed_register(queue, cast("str", options.group), start, options.max_hold_s)
