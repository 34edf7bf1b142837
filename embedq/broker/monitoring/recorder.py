"""Recording of the history of queues and jobs in the host.

Every attempt ends in the host, whichever pool or machine ran it. The host counts the outcomes in
memory, and maintenance saves them periodically.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from embedq.broker import batching
from embedq.broker.core import Core
from embedq.broker.dispositions import AckWithResult
from embedq.broker.jobs.calls import job_name
from embedq.broker.monitoring.durations import bucket_of
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.errors import StorageError
from embedq.limits import LIMITS
from embedq.names import SETTINGS_QUEUES, is_stream_queue
from embedq.storage.ops import AddHistory, Op
from embedq.storage.read import history
from embedq.storage.read.history import (
    ALL_QUEUES,
    FAILING_AFTER,
    JOB_NAMES_MAX,
    OTHER_JOBS,
    JobActivity,
    JobTotals,
    QueueActivity,
)
from embedq.storage.read.job_failures import failed_call
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.writer import Task

#: A killed host loses the history of at most this many seconds.
SAVE_EVERY_S: Final = 10.0
_STEP_MS, _UNSAVED_MAX = history.PERIODS["hour"]


def backlogs_of(queues: Iterable[QueueState]) -> dict[int, int]:
    """Return the number of unsettled messages by queue id."""
    return {
        queue.id: queue.length
        for queue in queues
        if queue.name not in SETTINGS_QUEUES and not is_stream_queue(queue.name)
    }


class HistoryRecorder:
    """Counts the activity of one engine. The `record_` methods require the writer lock."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        #: The unsaved activity, by the start of its minute.
        self._unsaved: dict[int, AddHistory] = {}
        self._totals: dict[str, JobTotals] = {}
        #: Failed attempts since the last sample, by queue id.
        self._failed: dict[int, int] = {}
        #: The last sample: backlog and puts by queue id, and acks by group id.
        self._backlogs = backlogs_of(engine.queues.values())
        self._puts: dict[int, int] = {}
        self._acks: dict[int, int] = {}
        #: The last sample of the consecutive failures, by group id.
        self._failures = _consecutive_failures(engine)
        self._sampled: object = None
        self._saved_at = engine.monotonic()
        self._interrupted: set[tuple[int, int, int]] = set()

    def record_successes(self, queue: int, acks: Iterable[AckWithResult]) -> None:
        """Count jobs that have succeeded."""
        now = self._engine.now_ms()
        jobs = self._minute(now).jobs
        name = activity = None
        for ack in acks:
            if activity is None or ack.result[0] != name:
                name = ack.result[0]
                activity = _activity_of(jobs, queue, name)
            run_us = ack.run_us
            if run_us is None:  # the duration was not measured
                run_us = max(0, now - ack.result[2]) * 1000
            activity.succeeded += 1
            activity.total_us += run_us
            bucket, durations = bucket_of(run_us), activity.durations
            durations[bucket] = durations.get(bucket, 0) + 1

    def record_failures(self, leases: Iterable[Lease]) -> None:
        """Count failed attempts."""
        for lease in leases:
            self.record_failure(lease.group, lease.seq, timed=True)

    def record_interrupted(self, group: GroupState, seq: int, attempt: int) -> bool:
        """Count an attempt that ended with the previous host, or return False if it is counted."""
        if (group.id, seq, attempt) in self._interrupted:
            return False
        self._interrupted.add((group.id, seq, attempt))
        self.record_failure(group, seq)
        return True

    def record_failure(self, group: GroupState, seq: int, *, timed: bool = False) -> None:
        """Count one failed attempt. `timed` means that it was recorded when it ended."""
        queue, store = group.queue.id, self._engine.store
        group.count_failure()
        self._failed[queue] = self._failed.get(queue, 0) + 1
        if group.name != JOB_GROUP:
            return
        with suppress(StorageError):  # the settlement is already committed
            body, ms = store.query(lambda db: failed_call(db, queue, seq))
            if name := job_name(body):
                activity = _activity_of(self._minute(self._engine.now_ms()).jobs, queue, name)
                activity.failed += 1
                if timed and ms is not None:
                    # Stored times are whole milliseconds, so 0 means less than one.
                    bucket = ~bucket_of(ms * 1000 or 500)
                    activity.durations[bucket] = activity.durations.get(bucket, 0) + 1

    def _minute(self, now: int) -> AddHistory:
        start = now - now % _STEP_MS
        minute = self._unsaved.get(start)
        if minute is None:
            if len(self._unsaved) >= _UNSAVED_MAX:  # saving fails, or maintenance is not running
                _add_totals(self._totals, [self._unsaved.pop(next(iter(self._unsaved)))])
            minute = self._unsaved[start] = AddHistory(start, {}, {})
        return minute

    def sample(self) -> bool:
        """Record the queues that have changed. Return whether any history is unsaved."""
        engine = self._engine
        with engine.writer.entry, engine.writer.lock:
            engine.writer.settle()
            activity = (engine.writer.commits, engine.store.last_seq, engine.counts_exact)
            if activity != self._sampled or self._failed:
                self._sampled = activity
                self._sample_queues()
                self._sample_failures()
            return bool(self._unsaved)

    def _sample_queues(self) -> None:
        engine = self._engine
        queues = list(engine.queues.values())
        # After a crash, the previous backlog is the best estimate until the recount.
        backlogs = backlogs_of(queues) if engine.counts_exact else self._backlogs
        changed: dict[int, QueueActivity] = {}
        for queue in queues:
            put = queue.puts - self._puts.get(queue.id, 0)
            acked = sum([group.acked - self._acks.get(group.id, 0) for group in queue.groups])
            failed = self._failed.get(queue.id, 0)
            first, last = self._backlogs.get(queue.id, 0), backlogs.get(queue.id, 0)
            if put or acked or failed or first != last:
                peak = max(first, last)
                changed[queue.id] = QueueActivity(put, acked, failed, first, peak, last)
        first, last = sum(self._backlogs.values()), sum(backlogs.values())
        self._backlogs, self._failed = backlogs, {}
        self._puts = {queue.id: queue.puts for queue in queues}
        self._acks = {group.id: group.acked for queue in queues for group in queue.groups}
        if changed or first != last:
            total = QueueActivity(first=first)
            for activity in changed.values():
                total.add(activity)
            total.peak, total.last = max(first, last), last
            unsaved = self._minute(engine.now_ms()).queues
            for id_, activity in {**changed, ALL_QUEUES: total}.items():
                if unsaved.setdefault(id_, activity) is not activity:
                    unsaved[id_].add(activity)

    def _sample_failures(self) -> None:
        before, self._failures = self._failures, _consecutive_failures(self._engine)
        for group in before.keys() | self._failures.keys():
            old, new = before.get(group, 0), self._failures.get(group, 0)
            if old != new:
                self._minute(self._engine.now_ms()).failures[group] = new
            if min(old, FAILING_AFTER) != min(new, FAILING_AFTER):
                self._saved_at = -math.inf  # readers of the database see the new status at once

    def run(self) -> None:
        """Take a sample, and save the history if that is due. An idle host writes nothing."""
        now = self._engine.monotonic()
        if self.sample() and now - self._saved_at >= SAVE_EVERY_S:
            self._saved_at = now
            self._save_parts()

    def save(self) -> None:
        """Save the history before it is read. The stored part remains readable on a full disk."""
        with suppress(StorageError):
            if self._engine.store.stopped is None and self.sample():
                self._save_parts()

    def _save_parts(self) -> None:
        sizes = [len(minute.queues) for minute in list(self._unsaved.values())]
        parts = sum(math.ceil(size / batching.BATCH_QUEUES) or 1 for size in sizes)
        batching.run_batches(self._engine, (SaveHistory(self) for _ in range(parts)))

    def take_unsaved(self) -> list[AddHistory]:
        """Remove and return the oldest activity, for one commit. Requires the writer lock."""
        minute = next(iter(self._unsaved.values()), None)
        if minute is None or len(minute.queues) <= batching.BATCH_QUEUES:
            return [self._unsaved.pop(minute.at)] if minute else []
        ids = list(minute.queues)[: batching.BATCH_QUEUES]
        return [AddHistory(minute.at, {id_: minute.queues.pop(id_) for id_ in ids}, {})]

    def end_save(self, minutes: Sequence[AddHistory], *, committed: bool) -> None:
        """Account for the result of `take_unsaved`. Requires the writer lock."""
        if committed:
            _add_totals(self._totals, minutes)
            return
        self._unsaved = {minute.at: minute for minute in minutes} | self._unsaved
        for minute in minutes:  # the rest of a divided minute has stayed
            self._unsaved[minute.at].queues |= minute.queues

    def totals(self) -> dict[str, JobTotals]:
        """Return the attempts since the host started, by job name."""
        with self._engine.writer.entry, self._engine.writer.lock:
            self._engine.writer.settle()
            totals = {name: msgspec.structs.replace(each) for name, each in self._totals.items()}
            _add_totals(totals, self._unsaved.values())
        return totals


def _consecutive_failures(engine: Core) -> dict[int, int]:
    return {group.id: count for group in engine.groups() if (count := group.consecutive_failures)}


def _activity_of(jobs: dict[tuple[int, str], JobActivity], queue: int, name: str) -> JobActivity:
    activity = jobs.get((queue, name))
    if activity is None:
        # Any producer can name a job, so neither the number of names nor their length is bounded.
        fits = len(jobs) < JOB_NAMES_MAX and len(name) <= LIMITS.key_bytes
        key = (queue, name) if fits else (ALL_QUEUES, OTHER_JOBS)
        activity = jobs.setdefault(key, JobActivity())
    return activity


def _add_totals(totals: dict[str, JobTotals], minutes: Iterable[AddHistory]) -> None:
    for minute in minutes:
        for (_, name), activity in minute.jobs.items():
            fits = name in totals or len(totals) < JOB_NAMES_MAX
            total = totals.setdefault(name if fits else OTHER_JOBS, JobTotals())
            total.succeeded += activity.succeeded
            total.failed += activity.failed
            total.total_us += activity.total_us


class SaveHistory(Task):
    """Commit the next part of the unsaved history."""

    exclusive = True  # its failure must not fail a settlement

    def __init__(self, recorder: HistoryRecorder) -> None:
        super().__init__(64)
        self._recorder = recorder
        self._minutes: list[AddHistory] = []

    def prepare(self) -> Sequence[Op]:
        """Take the activity from the recorder."""
        self._minutes = self._recorder.take_unsaved()
        return self._minutes

    def apply(self) -> None:
        """Add the activity to the totals."""
        self._recorder.end_save(self._minutes, committed=True)

    def undo(self) -> None:
        """Return the activity to the recorder."""
        self._recorder.end_save(self._minutes, committed=False)
