"""Prometheus metrics. Requires the `web` extra, or just prometheus-client."""

from __future__ import annotations

import logging
import re
import shutil
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from datetime import datetime
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, get_args

from embedq.access.location import locate
from embedq.access.observer import NO_RESPONSE, TIMEOUT_S, Observer
from embedq.access.records import JobTotals
from embedq.access.view import HostView, detached_view
from embedq.broker.limits.options import parse_rate
from embedq.broker.limits.quota_status import QuotaQuery, QuotaStatus
from embedq.broker.monitoring.consumer_metrics import BUCKETS, ConsumerMetrics, Histogram
from embedq.broker.monitoring.streams import StreamState
from embedq.errors import EmbedqError, MissingExtra, WrongVersion, invalid_value
from embedq.support.extras import install_hint

try:
    from prometheus_client import generate_latest
    from prometheus_client.core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
        Metric,
    )
except ImportError as error:
    raise MissingExtra(
        "embedq.metrics requires prometheus-client", hint=install_hint(["prometheus_client"])
    ) from error

if TYPE_CHECKING:
    from types import FrameType

    from embedq.app.broker import Broker
    from embedq.broker.backend import Backend
    from embedq.broker.monitoring.processes import ProcessInfo
    from embedq.broker.monitoring.stats import BrokerStats, QueueStats

__all__ = ["Collector", "render"]

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_log = logging.getLogger("embedq")
_GROUP_LABELS: Final = ("queue", "group")
# (metric name, statistics attribute, help text)
_QUEUE_GAUGES: Final = (
    ("embedq_backlog_messages", "length", "Messages that at least one group has not settled."),
    ("embedq_oldest_message_age_seconds", "oldest_s", "Age of the oldest unsettled message."),
    ("embedq_overdue_seconds", "overdue_s", "Longest time that a waiting message has been due."),
    ("embedq_dead_letters", "dead", "Stored dead letters."),
    ("embedq_queue_paused", "paused", "1 if the queue is paused."),
)
_GROUP_GAUGES: Final = (
    ("embedq_waiting_messages", "waiting", "Ready and delayed messages of a group."),
    ("embedq_leased_messages", "leased", "Messages that the consumers of a group hold."),
    ("embedq_failing", "failing", "1 if the latest attempts of a group have all failed."),
)
_CONSUMER_GAUGES: Final = (
    ("embedq_stuck_handlers", "stuck", "Abandoned handlers that are still running."),
    ("embedq_failed_workers", "failed_workers", "Worker processes whose latest start has failed."),
)
_LISTENER_HELP: Final = {
    "accepted": "Connections accepted.",
    "refused": "Connections and requests from web pages refused.",
    "closed": "Connections closed.",
    "failed_logins": "Logins that failed.",
    "received_bytes": "Bytes received from clients.",
    "sent_bytes": "Bytes sent to clients.",
}
_STREAM_GAUGES: Final = (
    ("embedq_stream_failures", "failures", "Failures since the latest progress."),
    ("embedq_stream_last_error_timestamp_seconds", "last_error_at", "Time of the latest failure."),
    ("embedq_stream_last_batch", "last_batch", "Number of the latest completed batch."),
    ("embedq_stream_last_batch_timestamp_seconds", "last_batch_at", "Time of that batch."),
    ("embedq_stream_rows_per_second", "rows_per_second", "Input rate in the last minute."),
    ("embedq_stream_lag_seconds", "lag_s", "Age of the oldest unread message."),
)
_QUOTA_HELP: Final = {
    "embedq_quota_used": "Cost that counts against the rate now.",
    "embedq_quota_rate_limit": "Cost that the rate admits in one period.",
    "embedq_quota_rate_period_seconds": "Period of the rate.",
    "embedq_quota_running_calls": "Running calls.",
    "embedq_quota_concurrency_limit": "Calls that can run at once.",
    "embedq_quota_waiting_calls": "Calls that the quota is delaying.",
    "embedq_quota_held": "1 if the whole quota is on hold.",
}
#: The events that are exported as values of the `outcome` label.
_OUTCOMES: Final = (
    "acked",
    "retried",
    "dead",
    "expired",
    "released",
    "lease_expired",
    "crashed_delivery",
)
#: The type of every family besides `embedq_up`. A registry selects collectors by these names.
_FAMILIES: Final = {
    **{name: "gauge" for name, _, _ in (*_QUEUE_GAUGES, *_GROUP_GAUGES)},
    **{name: "gauge" for name, _, _ in (*_CONSUMER_GAUGES, *_STREAM_GAUGES)},
    **{f"embedq_listener_{name}": "counter" for name in _LISTENER_HELP},
    **dict.fromkeys(_QUOTA_HELP, "gauge"),
    "embedq_disk_free_bytes": "gauge",
    "embedq_disk_used_bytes": "gauge",
    "embedq_host_starts": "counter",
    "embedq_job_attempts": "counter",
    "embedq_job_duration_seconds": "summary",
    "embedq_job_failures": "counter",
    "embedq_listener_connections": "gauge",
    "embedq_messages_put": "counter",
    "embedq_outbox_oldest_row_age_seconds": "gauge",
    "embedq_outbox_pending_rows": "gauge",
    "embedq_outbox_relay_up": "gauge",
    "embedq_outbox_unreadable_rows": "gauge",
    "embedq_outcomes": "counter",
    "embedq_run_seconds": "histogram",
    "embedq_stream_starts": "counter",
    "embedq_stream_state": "gauge",
    "embedq_wait_seconds": "histogram",
    "embedq_worker_restarts": "counter",
}


class Collector:
    """Adds embedq's metrics, for all processes on the database, to a Prometheus registry.

    Args:
        broker: The application's broker. The collector never makes it the host: if it is not
            open, each scrape connects to the running host, or reads the database if there is
            none. A mapping of names to brokers gives each series the label `broker`.
        prefix: Replaces "embedq" in the metric names. Collectors with the same prefix in one
            registry also get the label `broker`, which defaults to the name of the database.
    """

    def __init__(self, broker: Broker | Mapping[str, Broker], *, prefix: str = "embedq") -> None:
        if type(prefix) is not str or not re.fullmatch("[a-zA-Z_][a-zA-Z0-9_]*", prefix):
            hint = "use letters, digits and underscores, such as 'embedq_mail'"
            raise invalid_value("prefix", prefix, "a valid metric name", hint)
        self._prefix = prefix
        #: The message of the latest WrongVersion, by path, so that each is logged once.
        self._logged_refusals: dict[str, str] = {}
        self._brokers: list[tuple[str | None, Broker]] = (
            [(str(name), each) for name, each in broker.items()]
            if isinstance(broker, Mapping)
            else [(None, broker)]
        )

    def describe(self) -> list[Metric]:
        """Return the metric names, so that the registry does not call `collect` to find them."""
        up, peers = self._name("embedq_up"), self._peers(sys._getframe(1))  # noqa: SLF001
        for peer, registered in peers.items():
            if self._overlaps(peer):  # the registry refuses the duplicate
                return [GaugeMetricFamily(name, "") for name in registered]
        if any(up in registered for registered in peers.values()):  # that peer reports for all
            return [GaugeMetricFamily(f"{up}_{id(self)}", "")]
        others = [Metric(self._name(name), "", kind) for name, kind in _FAMILIES.items()]
        return [GaugeMetricFamily(up, ""), *others]

    def collect(self) -> list[Metric]:
        """Return the current metrics, or only `embedq_up 0` if the database is unavailable."""
        peers = self._peers(sys._getframe(1))  # noqa: SLF001
        brokers = self._brokers
        if self in peers:
            # An exposition may name a family only once, so one collector reports for all of them.
            up = self._name("embedq_up")
            if self is not min(peers, key=lambda peer: up not in peers[peer]):
                return []
            brokers = [each for peer in peers for each in peer._brokers]  # noqa: SLF001
        return self._merge([(labels, self._scrape(each)) for labels, each in _labelled(brokers)])

    def _peers(self, caller: FrameType) -> dict[Collector, list[str]]:
        """Return the collectors with this prefix in the calling registry, and their names.

        prometheus-client neither passes the registry to a collector nor lists its collectors. If
        its internals change, there are no peers, and the registry refuses a second collector.
        """
        registry = caller.f_locals.get("self")
        registry = getattr(registry, "_registry", registry)  # of a RestrictedRegistry
        return {
            each: names
            for each, names in dict(getattr(registry, "_collector_to_names", {})).items()
            if isinstance(each, Collector) and each._prefix == self._prefix  # noqa: SLF001
        }

    def _overlaps(self, other: Collector) -> bool:
        """Return whether two collectors have a database or a label in common."""
        return any(
            _database(a) == _database(b) or (name is not None and name == other_name)
            for name, a in self._brokers
            for other_name, b in other._brokers
        )

    def _merge(self, scrapes: Sequence[tuple[dict[str, str], list[Metric]]]) -> list[Metric]:
        """Combine the samples by family, because an exposition may name a family only once."""
        families: dict[str, Metric] = {}
        for labels, metrics in scrapes:
            for metric in metrics:
                empty = Metric(self._name(metric.name), metric.documentation, metric.type)
                families.setdefault(metric.name, empty).samples += [
                    sample._replace(name=self._name(sample.name), labels=labels | sample.labels)
                    for sample in metric.samples
                ]
        return list(families.values())

    def _name(self, name: str) -> str:
        return self._prefix + name.removeprefix("embedq")

    def _scrape(self, broker: Broker) -> list[Metric]:
        holder = broker.holder
        try:
            # A permanent connection would keep a sidecar running after its application stops.
            with closing(Observer("metrics", TIMEOUT_S)) as observer:
                backend, stats = self._host_stats(broker, observer)
                stats = stats or detached_view(holder.path).without_host().stats()
                return list(_Scrape(backend, holder.path, stats).collect())
        except EmbedqError:
            return [_up(healthy=False)]

    def _host_stats(
        self, broker: Broker, observer: Observer
    ) -> tuple[Backend | None, BrokerStats | None]:
        """Return the host and its statistics, unless it is missing or cannot be asked."""
        try:
            if (backend := broker.holder.running_host(observer)) is not None:
                return backend, backend.admin.stats()
        except NO_RESPONSE:
            pass
        except WrongVersion as error:
            path = broker.holder.path
            if self._logged_refusals.get(path) != error.message:
                self._logged_refusals[path] = error.message
                _log.warning("the metrics of %s lack the figures of its host: %s", path, error)
        return None, None


def _database(broker: Broker) -> object:
    """Return a value that is equal for the brokers of one database."""
    location = broker.holder.location
    return broker if location.is_memory else location.identity


def _labelled(brokers: Sequence[tuple[str | None, Broker]]) -> list[tuple[dict[str, str], Broker]]:
    """Give each broker a distinct label. A single broker without a name needs none."""
    if len(brokers) == 1 and brokers[0][0] is None:
        return [({}, brokers[0][1])]
    stems = [each.holder.location.stem if name is None else name for name, each in brokers]
    labelled: dict[str, Broker] = {}
    for stem, (name, each) in zip(stems, brokers, strict=True):
        label = each.holder.path if name is None and stems.count(stem) > 1 else stem
        labelled[f"{label}{len(labelled)}" if label in labelled else label] = each  # ":memory:"
    return [({"broker": label}, each) for label, each in labelled.items()]


def render(
    backend: Backend | None,
    path: str,
    stats: BrokerStats | None = None,
    processes: list[ProcessInfo] | None = None,
) -> tuple[bytes, str]:
    """Return the body and content type of a /metrics response.

    Args:
        backend: The connection to the host, or None if no host is running.
        path: The database path or URL.
        stats: Statistics that the caller has already read, from the host or the database.
        processes: The host's list of processes, if the caller has already read it.
    """
    if stats is None and backend is not None:
        with suppress(EmbedqError):
            stats = backend.admin.stats()
    return generate_latest(_Scrape(backend, path, stats, processes)), _CONTENT_TYPE


class _Scrape(NamedTuple):
    backend: Backend | None
    path: str
    stats: BrokerStats | None
    processes: list[ProcessInfo] | None = None

    def collect(self) -> Iterator[Metric]:
        backend, path, stats, processes = self
        yield _up(healthy=backend is not None and stats is not None and not stats.trouble)
        if stats is None:
            return
        yield from _gauges(stats.queues)
        if stats.path is not None and locate(path).is_file:
            yield from _disk(Path(path).resolve())
        with suppress(EmbedqError):
            yield from _outboxes(backend, path)
            yield from _streams(backend, path)
            yield from _quotas(backend, path)
        if backend is not None:
            yield from _counters(stats)
            with suppress(EmbedqError):  # The host can exit during the scrape.
                yield from _consumers(stats.queues, backend.admin.consumer_metrics())
                processes = backend.admin.processes() if processes is None else processes
                yield from _worker_problems(stats.queues, processes)
                yield from _listeners(backend, processes)
                yield from _jobs(backend)


def _up(*, healthy: bool) -> Metric:
    return GaugeMetricFamily("embedq_up", "1 if a host is running and healthy.", int(healthy))


def _gauges(queues: Sequence[QueueStats]) -> Iterator[Metric]:
    for name, attribute, text in _QUEUE_GAUGES:
        family = GaugeMetricFamily(name, text, labels=["queue"])
        for queue in queues:
            family.add_metric([queue.name], float(getattr(queue, attribute) or 0))
        yield family
    for name, attribute, text in _GROUP_GAUGES:
        family = GaugeMetricFamily(name, text, labels=_GROUP_LABELS)
        for queue in queues:
            for group in queue.groups:
                family.add_metric([queue.name, group.name], int(getattr(group, attribute)))
        yield family


def _outboxes(backend: Backend | None, path: str) -> list[Metric]:
    view = detached_view(path) if backend is None else HostView(backend)
    reports, now = view.outbox_reports(), view.now_ms()
    up = GaugeMetricFamily(
        "embedq_outbox_relay_up", "1 if a relay has recently reported no error.", labels=["outbox"]
    )
    pending, unreadable, age = (
        GaugeMetricFamily(name, text, labels=["outbox", "queue"])
        for name, text in (
            ("embedq_outbox_pending_rows", "Committed rows that have not been relayed."),
            ("embedq_outbox_unreadable_rows", "Rows that the relay cannot decode."),
            ("embedq_outbox_oldest_row_age_seconds", "Age of the oldest pending row."),
        )
    )
    for report in reports:
        up.add_metric([report.name], int(report.error is None and not report.is_stale(now)))
        for each in report.queues:
            labels = [report.name, each.queue]
            pending.add_metric(labels, each.pending)
            unreadable.add_metric(labels, each.unreadable)
            age.add_metric(labels, max(0, now - (each.oldest_ms or now)) / 1000)
    return [up, pending, unreadable, age] if reports else []


def _streams(backend: Backend | None, path: str) -> Iterator[Metric]:
    view = detached_view(path).without_host() if backend is None else HostView(backend)
    if not (streams := view.stream_list()):
        return
    states = GaugeMetricFamily(
        "embedq_stream_state", "1 for the current state.", labels=["stream", "state"]
    )
    starts = CounterMetricFamily("embedq_stream_starts", "Runs started.", labels=["stream"])
    for each in streams:
        starts.add_metric([each.name], each.starts)
        for state in get_args(StreamState):
            states.add_metric([each.name, state], int(each.state == state))
    yield from (states, starts)
    for name, attribute, text in _STREAM_GAUGES:
        family = GaugeMetricFamily(name, text, labels=["stream"])
        for each in streams:
            if (value := getattr(each, attribute)) is not None:
                number = value.timestamp() if isinstance(value, datetime) else value
                family.add_metric([each.name], number)
        yield family


def _quotas(backend: Backend | None, path: str) -> list[Metric]:
    view = detached_view(path).without_host() if backend is None else HostView(backend)
    families: dict[str, GaugeMetricFamily] = {}
    for quota in view.quota_list(QuotaQuery()):
        for name, value in _quota_values(quota).items():
            empty = GaugeMetricFamily(name, _QUOTA_HELP[name], labels=["quota"])
            families.setdefault(name, empty).add_metric([quota.name], value)
    return list(families.values())


def _quota_values(quota: QuotaStatus) -> dict[str, float]:
    """Return the values by metric name. A limit that is not set has no series."""
    values: dict[str, float] = {
        "embedq_quota_running_calls": quota.running,
        "embedq_quota_waiting_calls": quota.waiting,
        "embedq_quota_held": int(quota.held_until is not None),
    }
    if quota.rate is not None:
        rate = parse_rate(quota.rate)
        values["embedq_quota_used"] = quota.used
        values["embedq_quota_rate_limit"] = rate.count
        values["embedq_quota_rate_period_seconds"] = rate.period_ms / 1000
    if quota.concurrency is not None:
        values["embedq_quota_concurrency_limit"] = quota.concurrency
    return values


def _disk(path: Path) -> Iterator[Metric]:
    sizes = GaugeMetricFamily("embedq_disk_used_bytes", "Size of each file.", labels=["file"])
    for label, suffix in (("database", ""), ("wal", "-wal")):
        with suppress(OSError):
            sizes.add_metric([label], Path(f"{path}{suffix}").stat().st_size)
    yield sizes
    with suppress(OSError):
        free = shutil.disk_usage(path.parent).free
        yield GaugeMetricFamily("embedq_disk_free_bytes", "Free space on the file system.", free)


def _counters(stats: BrokerStats) -> Iterator[Metric]:
    puts = CounterMetricFamily("embedq_messages_put", "Messages stored.", labels=["queue"])
    outcomes = CounterMetricFamily(
        "embedq_outcomes", "Delivery outcomes.", labels=["queue", "outcome"]
    )
    for queue in stats.queues:
        puts.add_metric([queue.name], queue.put)
        for outcome in _OUTCOMES:
            outcomes.add_metric([queue.name, outcome], queue.events.get(outcome, 0))
    yield puts
    yield outcomes
    yield CounterMetricFamily(
        "embedq_host_starts", "Times a host opened the database.", stats.epoch
    )


def _consumers(queues: Sequence[QueueStats], totals: list[ConsumerMetrics]) -> list[Metric]:
    wait = HistogramMetricFamily(
        "embedq_wait_seconds", "Time from due to the first attempt.", labels=_GROUP_LABELS
    )
    run = HistogramMetricFamily(
        "embedq_run_seconds", "Duration of handler calls.", labels=_GROUP_LABELS
    )
    restarts = CounterMetricFamily(
        "embedq_worker_restarts", "Worker processes replaced.", labels=_GROUP_LABELS
    )
    reported = {(metrics.queue, metrics.group): metrics for metrics in totals}
    # Groups without reports are exported as zero, so that increase() sees their first event.
    for labels in ((queue.name, group.name) for queue in queues for group in queue.groups):
        metrics = reported.get(labels, ConsumerMetrics(*labels))
        wait.add_metric(labels, _buckets(metrics.wait), metrics.wait.total)
        run.add_metric(labels, _buckets(metrics.run), metrics.run.total)
        restarts.add_metric(labels, metrics.restarts)
    return [wait, run, restarts]


def _worker_problems(
    queues: Sequence[QueueStats], processes: list[ProcessInfo]
) -> Iterator[Metric]:
    for name, attribute, text in _CONSUMER_GAUGES:
        totals: Counter[tuple[str, str]] = Counter()
        for consumer in (each for process in processes for each in process.consumers):
            totals[consumer.queue, consumer.group] += getattr(consumer, attribute)
        family = GaugeMetricFamily(name, text, labels=_GROUP_LABELS)
        for labels in ((queue.name, group.name) for queue in queues for group in queue.groups):
            family.add_metric(labels, totals[labels])
        yield family


def _listeners(backend: Backend, processes: list[ProcessInfo]) -> list[Metric]:
    totals = backend.admin.listener_totals()
    connections = Counter({protocol: 0 for (_, protocol, *_), _ in totals})
    for listener in (each for process in processes for each in process.listeners):
        connections[listener.protocol] += listener.connections
    gauge = Metric("embedq_listener_connections", "Open connections.", "gauge")
    for protocol, n in connections.items():
        gauge.add_sample(gauge.name, {"protocol": protocol}, n)
    counters: dict[str, CounterMetricFamily] = {}
    for (name, *labels), n in totals:
        text = _LISTENER_HELP[name]
        empty = CounterMetricFamily(f"embedq_listener_{name}", text, labels=["protocol", "cause"])
        counters.setdefault(name, empty).add_metric(labels, n)
    return [gauge, *counters.values()] if connections else []


def _jobs(backend: Backend) -> list[Metric]:
    # Prometheus reserves the label `job` for the scrape target.
    attempts = CounterMetricFamily(
        "embedq_job_attempts", "Attempts that succeeded or failed.", labels=["job_name"]
    )
    failures = CounterMetricFamily(
        "embedq_job_failures", "Attempts that failed, timed out or crashed.", labels=["job_name"]
    )
    durations = Metric(
        "embedq_job_duration_seconds",
        "Duration of successful jobs and whole workflows. The quantiles cover the last hour.",
        "summary",
    )
    recent = {stats.name: stats for stats in backend.admin.job_stats("hour")}
    totals = backend.admin.job_totals()
    for name in sorted(recent.keys() | totals.keys()):
        total, labels = totals.get(name, JobTotals()), {"job_name": name}
        attempts.add_metric([name], total.succeeded + total.failed)
        failures.add_metric([name], total.failed)
        stats = recent.get(name)
        if stats:
            for quantile, value in (("0.5", stats.p50_s), ("0.95", stats.p95_s)):
                if value is not None:
                    durations.add_sample(durations.name, {**labels, "quantile": quantile}, value)
        durations.add_sample(f"{durations.name}_count", labels, total.succeeded)
        durations.add_sample(f"{durations.name}_sum", labels, total.total_us / 1e6)
    return [attempts, failures, durations] if attempts.samples else []


def _buckets(histogram: Histogram) -> list[tuple[str, int]]:
    return list(zip([*map(str, BUCKETS), "+Inf"], accumulate(histogram.counts), strict=True))
