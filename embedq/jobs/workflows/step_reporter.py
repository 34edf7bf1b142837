"""Reports the running steps of this process to their hosts, from a background thread.

A step itself makes no request for this, and a short one is never reported.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from embedq.broker.backend import Backend
from embedq.broker.jobs.running_steps import StepReport
from embedq.broker.settlement.delivery import Delivery
from embedq.clock import SystemClock, to_ms
from embedq.errors import EmbedqError
from embedq.jobs.workflows.concurrency import RunningStep
from embedq.storage.read.timeline import LATEST_ENTRIES
from embedq.support.locks import new_rlock
from embedq.workers.reporting.running_job import RUNNING_JOBS
from embedq.workers.supervision import supervised_thread

#: Reports are repeated at this interval, so that a new host gets them too.
INTERVAL_S: Final = 0.5
#: A step is reported once it has run for this long.
_SHORTEST_MS: Final = 100


class ReportedRun(Protocol):
    """The part of `Waits` that a report describes."""

    delivery: Delivery[Any]
    running: set[RunningStep]


class StepReporter:
    """Its thread runs only while a job of this process uses steps or waits. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        #: The thread, and the event that ends it.
        self._current: tuple[threading.Thread, threading.Event] | None = None

    def start(self) -> None:
        """Start the thread unless it is running. The caller must be a running job."""
        with self._lock:
            if self._current is None or not self._current[0].is_alive():  # also after a fork
                stopped = threading.Event()
                thread = supervised_thread(partial(self._run, stopped), "embedq-job-steps")
                self._current = (thread, stopped)
                with suppress(RuntimeError):  # no thread is available, which must not fail a job
                    thread.start()

    def stop_if_idle(self) -> None:
        """End the thread now, unless a job of another broker needs it."""
        with self._lock:
            if self._current is None or _runs():
                return
            (thread, stopped), self._current = self._current, None
        if thread.is_alive():
            stopped.set()
            thread.join(INTERVAL_S)  # it can be waiting for an unresponsive host

    def _run(self, stopped: threading.Event) -> None:
        reported: set[ReportedRun] = set()
        while not stopped.wait(INTERVAL_S):  # an application's test can mock `time.sleep`
            with self._lock:
                if self._current is None or self._current[1] is not stopped:
                    return
                if not (runs := _runs()):
                    self._current = None
                    return
            reported = _report(runs, reported)


def _runs() -> list[ReportedRun]:
    return [job.used_waits for job in list(RUNNING_JOBS) if job.used_waits]


def _report(runs: list[ReportedRun], reported: set[ReportedRun]) -> set[ReportedRun]:
    """Report the runs that have running steps, or had some before. Return the former."""
    by_backend: dict[Backend, list[StepReport]] = {}
    with_steps = set()
    for run in runs:
        delivery = run.delivery
        if delivery.cancelled.requested == "timeout":
            continue  # the host keeps the steps that the timeout has interrupted
        if steps := _running_steps(run):
            with_steps.add(run)
        if (steps or run in reported) and delivery.lease.is_held:
            report = StepReport(delivery.queue, delivery.seq, delivery.lease.counter, steps)
            by_backend.setdefault(delivery.backend, []).append(report)
    for backend, reports in by_backend.items():
        with suppress(EmbedqError):  # the next interval repeats it
            backend.admin.job_report_steps(reports)
    return with_steps


def _running_steps(run: ReportedRun) -> dict[str, int]:
    """Return the milliseconds for which the longest steps of a run have been running."""
    now = SystemClock.monotonic()
    calls = sorted((at, step.name) for step in list(run.running) if (at := step.called_at))
    steps = {name: to_ms(now - at) for at, name in calls[:LATEST_ENTRIES]}
    return {name: ms for name, ms in steps.items() if ms >= _SHORTEST_MS}


STEP_REPORTER: Final = StepReporter()
