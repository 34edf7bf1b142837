"""RPC methods for statistics, history and running processes."""

from __future__ import annotations

from embedq.broker.core import Core
from embedq.broker.monitoring import history, running as activity
from embedq.broker.monitoring.consumer_metrics import ConsumerMetrics
from embedq.broker.monitoring.processes import ProcessInfo
from embedq.broker.monitoring.recorder import backlogs_of
from embedq.broker.monitoring.stats import (
    BrokerStats,
    GroupStats,
    QueueStats,
    broker_stats,
    ensure_exact_counts,
    group_stats,
    queue_stats,
)
from embedq.broker.monitoring.subscribers import Interest, SubscriberRegistry
from embedq.broker.producer_admin.base import AdminBase
from embedq.storage.read.history import JobTotals


class MonitoringAdmin(AdminBase):
    """Collects the reports of processes, and returns statistics."""

    def __init__(self, engine: Core) -> None:
        super().__init__(engine)
        self._subscribers = SubscriberRegistry(engine)

    def queue_stats(self, queue: str) -> QueueStats:
        """Return the statistics for a queue."""
        return queue_stats(self._engine, self._queue(queue))

    def group_stats(self, queue: str, group: str) -> GroupStats:
        """Return the statistics for a group."""
        return group_stats(self._engine, self._group(queue, group))

    def stats(self, running: int = 0, stuck: int = 0) -> BrokerStats:
        """Return the host's statistics with the caller's `running` and `stuck` counts."""
        return broker_stats(self._engine, running=running, stuck=stuck)

    def report_process(self, key: str, info: ProcessInfo | None) -> None:
        """Record a client's consumers and listeners, or remove them if `info` is None."""
        self._engine.process_registry.report(key, info)

    def processes(self) -> list[ProcessInfo]:
        """Return the running brokers with their consumers and listeners."""
        return self._engine.process_registry.processes()

    def listener_totals(self) -> list[tuple[tuple[str, ...], int]]:
        """Return the counters of all listeners; see `ProcessRegistry.listener_totals`."""
        return self._engine.process_registry.listener_totals()

    def exchange_subscribers(
        self, protocol: str, session: int, listener: str, interests: list[Interest]
    ) -> list[Interest] | None:
        """Record a listener's subscribers. Return those of other listeners, or None if unknown."""
        return self._subscribers.exchange(protocol, session, listener, interests)

    def process_activity(self) -> list[activity.ProcessActivity]:
        """Like `processes`, with the messages that each is handling."""
        return activity.process_activity(self._engine)

    def report_metrics(self, increments: list[ConsumerMetrics]) -> None:
        """Add what a process's consumers have measured since their previous report."""
        self._engine.metrics_registry.add(increments)

    def consumer_metrics(self) -> list[ConsumerMetrics]:
        """Return the handler timings and worker restarts of all processes, for each group."""
        return self._engine.metrics_registry.totals()

    def queue_history(self, queue: str | None, period: str) -> list[history.QueueInterval]:
        """Return the intervals of a queue, or of all queues, in an "hour", "day" or "week"."""
        engine = self._engine
        queues = list(engine.queues.values()) if queue is None else [self._queue(queue)]
        ensure_exact_counts(engine)
        engine.history.save()
        id_, backlog = None if queue is None else queues[0].id, sum(backlogs_of(queues).values())
        return history.queue_history(engine.reader, id_, period, lambda: backlog)

    def job_stats(self, period: str) -> list[history.JobStats]:
        """Return the statistics of each job that ran in a period, the highest p95 first."""
        self._engine.history.save()
        return history.job_stats(self._engine.reader, period)

    def job_history(self, name: str, period: str) -> list[history.JobStats]:
        """Return the statistics of one job for each interval of a period."""
        self._engine.history.save()
        return history.job_history(self._engine.reader, name, period)

    def job_totals(self) -> dict[str, JobTotals]:
        """Return the attempts since the host started, by job name."""
        return self._engine.history.totals()
