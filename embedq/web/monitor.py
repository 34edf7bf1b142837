"""Sampling of statistics, and the current rates and warnings derived from the samples."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple, TypeVar

from msgspec.structs import replace

from embedq.access.observer import NO_RESPONSE
from embedq.broker.backend import Backend
from embedq.broker.monitoring.processes import ProcessInfo
from embedq.broker.monitoring.stats import BrokerStats, GroupStats, QueueStats
from embedq.names import BATCH_QUEUE
from embedq.support.locks import new_lock
from embedq.web.source import Source

StatsT = TypeVar("StatsT", QueueStats, GroupStats)

#: Live updates share a snapshot for this long, however many pages are open.
SAMPLE_INTERVAL_S: Final = 1.5
#: With very many queues, statistics are sampled less often to limit the load on the host.
_INTERVAL_PER_QUEUE_S: Final = 0.005
_RATE_WINDOW_S: Final = 10
#: A group that made progress this recently has a consumer, such as a loop that calls `get`.
_ACTIVE_S: Final = 30
_TREND_WINDOW_S: Final = 60
_TREND_MIN_S: Final = 15
_TREND_MIN_MESSAGES: Final = 10
#: Statistics from an unchanged file are read again after this long, as messages become due.
_FILE_CACHE_MS: Final = 60_000


class Sample(NamedTuple):
    """The backlog at monotonic time `at`, and event counts for the preceding `seconds`."""

    at: float
    seconds: float
    backlog: int
    put: int = 0
    acked: int = 0
    failed: int = 0


class Alert(NamedTuple):
    """A queue's status. `level` is "danger", "warning", "ok" or "neutral"."""

    level: str
    label: str
    explanation: str = ""


@dataclass(slots=True)
class Snapshot:
    """The state of the broker at monotonic time `at`.

    Without a `backend`, the statistics come from the database, and `unresponsive` says whether
    a host failed to answer.
    """

    at: float
    stats: BrokerStats
    backend: Backend | None = None
    processes: list[ProcessInfo] = field(default_factory=list)
    unresponsive: bool = False
    #: The total concurrency of the registered consumers, by (queue, group).
    concurrency: Counter[tuple[str, str]] = field(default_factory=Counter)

    @property
    def failure(self) -> str:
        """Why the store or an internal thread of the host or this client has failed, or ""."""
        return str(self.stats.trouble or (self.backend and self.backend.failure) or "")


class Monitor:
    """Takes snapshots on demand and keeps the samples of the last minute. Thread-safe."""

    def __init__(self, source: Source, monotonic: Callable[[], float]) -> None:
        self._source = source
        self._monotonic = monotonic
        self._lock = new_lock()
        self._latest: Snapshot | None = None
        self._recorded: Snapshot | None = None
        #: Samples by queue name. The key None has the totals.
        self._history: dict[str | None, deque[Sample]] = {}
        self._active_at: dict[tuple[str, str], float] = {}
        self._file_stats: tuple[object, int, BrokerStats] | None = None

    def snapshot(self, *, cached: bool = False) -> Snapshot:
        """Return the current state or, if `cached` is true, a recent one."""
        requested = self._monotonic()
        with self._lock:
            latest = self._latest
            if latest is not None and (cached or latest.unresponsive):
                interval = max(SAMPLE_INTERVAL_S, len(latest.stats.queues) * _INTERVAL_PER_QUEUE_S)
                if requested - latest.at < interval:
                    return latest
            latest = self._latest = self._take()
            if self._recorded is None or latest.at - self._recorded.at >= SAMPLE_INTERVAL_S:
                self._record(latest, self._recorded or latest)
                self._recorded = latest
            return latest

    def history(self, queue: str | None = None) -> list[Sample]:
        """Return the samples of a queue or of the whole broker, oldest first."""
        return list(self._history.get(queue, ()))

    def _take(self) -> Snapshot:
        unresponsive = False
        try:
            backend = self._source.backend()
            if backend is not None:
                return self._query_host(backend)
        except NO_RESPONSE:
            unresponsive = True
        stats = self._read_file()
        return Snapshot(self._monotonic(), stats, unresponsive=unresponsive)

    def _query_host(self, backend: Backend) -> Snapshot:
        stats = backend.admin.stats()
        snapshot = Snapshot(self._monotonic(), stats, backend)
        snapshot.processes = backend.admin.processes()
        for process in snapshot.processes:
            for consumer in process.consumers:
                snapshot.concurrency[consumer.queue, consumer.group] += consumer.concurrency
        return snapshot

    def _read_file(self) -> BrokerStats:
        """Read the stored statistics. After a crash this counts all rows, so it is cached."""
        store = self._source.store()
        version = store.version(), store.now_ms() // _FILE_CACHE_MS
        if self._file_stats is None or self._file_stats[0] != version:
            self._file_stats = version, store.now_ms(), store.stats()
        _, read_ms, stats = self._file_stats
        seconds = (store.now_ms() - read_ms) / 1000
        queues = tuple(
            replace(_aged(queue, seconds), groups=tuple(_aged(g, seconds) for g in queue.groups))
            for queue in stats.queues
        )
        return replace(stats, queues=queues)

    def _record(self, current: Snapshot, previous: Snapshot) -> None:
        now, seconds = current.at, current.at - previous.at
        if seconds > _TREND_WINDOW_S:
            previous, seconds = current, 0
        # Counters restart at zero with each host.
        same_host = current.stats.epoch == previous.stats.epoch
        before = {queue.name: queue for queue in previous.stats.queues if same_host}
        samples: dict[str | None, Sample] = {}
        for queue in current.stats.queues:
            earlier = queue if previous.unresponsive else before.get(queue.name)
            pairs = zip(_counters(queue), _counters(earlier), strict=True)
            counts = (max(0, new - old) for new, old in pairs)
            samples[queue.name] = Sample(now, seconds, queue.length, *counts)
            for group in queue.groups:
                old = None if earlier is None else earlier.group(group.name)
                if _consumed(group) > _consumed(old):
                    self._active_at[queue.name, group.name] = now
        columns = zip((0, 0, 0, 0), *(each[2:] for each in samples.values()), strict=True)
        samples[None] = Sample(now, seconds, *map(sum, columns))
        self._history = {name: self._history.get(name, deque()) for name in samples}
        for name, history in self._history.items():
            history.append(samples[name])
            while history[0].at < now - _TREND_WINDOW_S:
                history.popleft()
        self._active_at = {key: at for key, at in self._active_at.items() if now - at < _ACTIVE_S}

    def lacks_consumer(self, snapshot: Snapshot, queue: str, group: GroupStats) -> bool:
        """Return whether a group has waiting messages and nothing is consuming them."""
        if queue == BATCH_QUEUE:
            return False
        key = queue, group.name
        active = snapshot.backend is not None and key in self._active_at
        consuming = snapshot.concurrency[key] or group.waiters or group.leased or active
        return group.waiting > 0 and not (consuming or snapshot.unresponsive)

    def is_active(self, snapshot: Snapshot, queue: str, group: str) -> bool:
        """Return whether a group has received messages in the last seconds."""
        at = self._active_at.get((queue, group))
        return at is not None and snapshot.at - at < _RATE_WINDOW_S

    def alerts(self, snapshot: Snapshot, queue: QueueStats) -> list[Alert]:
        """Return a queue's problems, most severe first, or else one neutral or healthy status."""
        history = self.history(queue.name)
        alerts = self._consumer_alerts(snapshot, queue)
        alerts += _worker_alerts(snapshot, queue.name)
        if queue.max_length is not None and queue.length >= queue.max_length:
            text = f"The queue has reached its max_length of {queue.max_length:,}."
            alerts.append(Alert("danger", "Full", text))
        failing = [group for group in queue.groups if group.failing]
        if failing:
            alerts.append(Alert("danger", "Failing", _failure_text(queue, failing)))
        elif rate(history, "failed") > rate(history, "acked"):
            alerts.append(Alert("danger", "Failing", "Most recent attempts have failed."))
        if queue.paused:
            text = "Messages are accepted, but not delivered until the queue is resumed."
            alerts.append(Alert("warning", "Paused", text))
        if _is_growing(history):
            text = "Messages are arriving faster than they are processed."
            alerts.append(Alert("warning", "Growing", text))
        if alerts:
            return sorted(alerts, key=lambda each: each.level != "danger")
        if snapshot.unresponsive:
            return [Alert("neutral", "Unknown")]
        if queue.length or rate(history, "acked"):
            return [Alert("ok", "Active")]
        return [Alert("neutral", "Idle")]

    def _consumer_alerts(self, snapshot: Snapshot, queue: QueueStats) -> list[Alert]:
        """Return an alert if messages are waiting and no consumer is running."""
        groups = [g.name for g in queue.groups if self.lacks_consumer(snapshot, queue.name, g)]
        if queue.paused:
            return []
        awaits_first_group = queue.length and not queue.groups
        if not groups and not awaits_first_group:
            return []
        where = ""
        if len(queue.groups) > 1:
            where = f" in group {', '.join(groups)}"
        database = self._source.location.full_name
        text = f"Messages are waiting{where}, but no consumer is running on {database}."
        return [Alert("danger", "No consumer", text)]


def rate(history: Sequence[Sample], counter: str) -> float:
    """Return the recent average of "put", "acked" or "failed" per second."""
    count, seconds = 0, 0.0
    for sample in reversed(history):
        count += getattr(sample, counter)
        seconds += sample.seconds
        if seconds >= _RATE_WINDOW_S:
            break
    return count / seconds if seconds else 0.0


def _worker_alerts(snapshot: Snapshot, queue: str) -> list[Alert]:
    processes = snapshot.processes
    consumers = [c for each in processes for c in each.consumers if c.queue == queue]
    alerts = []
    if any(c.queue == queue for each in processes if each.unresponsive_s for c in each.consumers):
        text = "A worker's interpreter is not responding. The Workers page names the process."
        alerts.append(Alert("danger", "Worker not responding", text))
    if any(each.failed_workers for each in consumers):
        text = "Worker processes cannot start. The Workers page has the error."
        alerts.append(Alert("danger", "Cannot start", text))
    if any(each.stuck for each in consumers):
        text = "Handlers have not returned after their cancellation. The Workers page lists them."
        alerts.append(Alert("warning", "Stuck", text))
    return alerts


def _failure_text(queue: QueueStats, failing: Sequence[GroupStats]) -> str:
    group = max(failing, key=lambda each: each.consecutive_failures)
    count = group.consecutive_failures
    attempts = "attempt" if count == 1 else f"{count:,} attempts"
    where = f" in group {group.name}" if len(queue.groups) > 1 else ""
    return f"The last {attempts}{where} failed."


def _is_growing(history: Sequence[Sample]) -> bool:
    """Return whether the backlog rose in each third of the last minute, unlike after one burst."""
    if not history or history[-1].at - history[0].at < _TREND_MIN_S:
        return False
    sizes = [history[(len(history) - 1) * third // 3].backlog for third in range(4)]
    return sizes[-1] - sizes[0] >= _TREND_MIN_MESSAGES and all(a < b for a, b in pairwise(sizes))


def _counters(queue: QueueStats | None) -> tuple[int, int, int]:
    if queue is None:
        return 0, 0, 0
    acked = sum(group.acked for group in queue.groups)
    failed = sum(group.failed for group in queue.groups)
    return queue.put, acked, failed


def _consumed(group: GroupStats | None) -> int:
    """Count what consumers have taken. Cancelled, purged and expired messages do not count."""
    return 0 if group is None else group.delivered + group.committed


def _aged(stats: StatsT, seconds: float) -> StatsT:
    ages = {"oldest_s": stats.oldest_s, "overdue_s": stats.overdue_s}
    return replace(stats, **{name: age + seconds for name, age in ages.items() if age is not None})
