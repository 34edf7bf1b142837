"""Detection of stored calls that no running worker can run, as after a job was renamed."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.monitoring.processes import REPORT_INTERVAL_S, ProcessInfo
from embedq.errors import EmbedqError, short_repr
from embedq.names import BATCH_QUEUE
from embedq.storage.read.jobs import JOB_GROUP, Backlog
from embedq.workers.services import ServiceFactory, ServiceThread

_log = logging.getLogger("embedq.jobs")

#: How many of the oldest unfinished calls a starting worker examines.
_CALLS_CHECKED: Final = 10_000
_WARNINGS_MAX: Final = 20
#: How long a shutdown waits for the check, so that a short burst run also reports it.
_STOP_TIMEOUT_S: Final = 1.0


def unknown_calls(backlog: Iterable[Backlog], processes: Iterable[ProcessInfo]) -> list[Backlog]:
    """Return the entries of `backlog` that none of the processes can run."""
    unknown = [each for each in backlog if each.queue != BATCH_QUEUE]
    for process in processes:
        consumers = [each for each in process.consumers if each.group == JOB_GROUP]
        # A process runs all its jobs from any of its queues.
        names = {name for each in consumers for name in each.jobs or ()}
        queues = {each.queue for each in consumers}
        unreported = {each.queue for each in consumers if each.jobs is None}
        unknown = [
            each for each in _without(unknown, queues, names) if each.queue not in unreported
        ]
    return unknown


def _without(
    backlog: Iterable[Backlog], queues: Collection[str], names: Collection[str]
) -> list[Backlog]:
    return [each for each in backlog if each.queue not in queues or each.name not in names]


def describe_unknown(calls: Backlog, path: str) -> tuple[str, str]:
    """Return the text of a warning and its hint."""
    name = short_repr(calls.name, 255)
    count = "1 call" if calls.calls == 1 else f"{calls.calls:,} calls"
    text = f"queue {calls.queue!r} has {count} of job {name} that no running worker knows"
    hint = (
        "start a worker that imports the module that declares the job; if the job was renamed or "
        f"moved, also declare it with name={name}, queue={calls.queue!r}"
    )
    return f"{text} (database: {path})", hint


class UnknownCallCheck(ServiceFactory):
    """A service that warns about unknown calls once, when the consumers start."""

    def __init__(self, queues: Collection[str], jobs: Mapping[str, object]) -> None:
        self._queues = queues
        self._jobs = jobs

    def create_service(self, backend: Backend) -> ServiceThread:
        """Return the thread that makes the check."""
        run = partial(self._run, backend)
        return ServiceThread("embedq-job-check", run, stop_timeout_s=_STOP_TIMEOUT_S)

    def _run(self, backend: Backend, thread: ServiceThread) -> None:
        with suppress(EmbedqError):  # the broker has stopped, or has no host
            found, epoch = self._find(backend), -1
            # Without jobs of its own, it depends on reports, which a new host does not have yet.
            while found and not self._queues and epoch != (epoch := getattr(backend, "epoch", 0)):
                thread.sleep(1.5 * REPORT_INTERVAL_S)
                found = self._find(backend)
            for calls in found:
                _log.warning("%s; %s", *describe_unknown(calls, backend.path))

    def _find(self, backend: Backend) -> list[Backlog]:
        others = _without(backend.admin.job_backlog(_CALLS_CHECKED), self._queues, self._jobs)
        return others and unknown_calls(others, backend.admin.processes())[:_WARNINGS_MAX]
