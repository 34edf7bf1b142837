"""Reporting of a process's consumer metrics to the host."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.monitoring.consumer_metrics import ConsumerMetrics
from embedq.broker.monitoring.processes import REPORT_INTERVAL_S
from embedq.errors import EmbedqError
from embedq.support.locks import new_lock
from embedq.workers.services import ServiceThread

#: Shutdown waits this long for the final report, which blocks while there is no host.
_STOP_TIMEOUT_S: Final = 0.5


class MetricsReporter:
    """Reports on demand in the host, and periodically from a thread in a client."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        engine = backend.local_engine
        self._registry = None if engine is None else engine.metrics_registry
        self._lock = new_lock()
        #: Each consumer's live metrics, and the part that has been reported.
        self._consumers: list[tuple[ConsumerMetrics, ConsumerMetrics]] = []
        self._thread = ServiceThread("embedq-metrics", self._run, stop_timeout_s=_STOP_TIMEOUT_S)

    def add(self, metrics: ConsumerMetrics) -> None:
        """Start reporting a consumer's metrics."""
        with self._lock:
            self._consumers.append((metrics, ConsumerMetrics(metrics.queue, metrics.group)))
            if self._registry is not None:
                self._registry.local_reporters.add(self._report)
            elif len(self._consumers) == 1:
                self._thread.start()

    def stop(self) -> None:
        """Send the final report."""
        self._thread.stop()
        if self._registry is not None:
            self._report()
            self._registry.local_reporters.discard(self._report)

    def _run(self, thread: ServiceThread) -> None:
        while thread.sleep(REPORT_INTERVAL_S):
            self._report()
        self._report()

    def _report(self) -> None:
        increments = []
        with self._lock:
            for index, (live, reported) in enumerate(self._consumers):
                increment = live.combine(reported, -1)
                if increment.restarts or any(increment.wait.counts + increment.run.counts):
                    increments.append(increment)
                    self._consumers[index] = (live, reported.combine(increment))
        if increments:
            # If the host is gone, the next one starts from zero.
            with suppress(EmbedqError):
                self._backend.admin.report_metrics(increments)
