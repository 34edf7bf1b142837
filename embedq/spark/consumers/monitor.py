"""Track the progress of the Spark jobs that handlers start, and cancel them.

Spark ignores a cancellation that arrives before a job is submitted or between two jobs, so the
monitor thread repeats it until the handler returns.
"""

from __future__ import annotations

import itertools
import logging
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import astuple, dataclass, field
from time import sleep
from typing import TYPE_CHECKING, Any, Final

from embedq.clock import Clock, SystemClock
from embedq.errors import InvalidOption, short_repr
from embedq.spark.consumers.progress import ProgressWriter
from embedq.spark.consumers.running_writes import RunningWrites
from embedq.spark.sessions import is_alive, record_queries, set_active
from embedq.support.locks import new_rlock

if TYPE_CHECKING:
    from pyspark import SparkContext
    from pyspark.sql import SparkSession

_TAG_COUNTER: Final = itertools.count(1)
_THREAD_PROPERTIES: Final = (
    "spark.jobGroup.id",
    "spark.job.description",
    "spark.job.interruptOnCancel",
    "spark.scheduler.pool",
)

_log = logging.getLogger("embedq.spark")

_POLL_INTERVAL_S: Final = 1.0
_CANCEL_INTERVAL_S: Final = 0.2
_EVENT_TIMEOUT_MS: Final = 1000
#: Maximum wait for tasks to end after a cancellation.
STOP_TIMEOUT_S: Final = 10.0
#: Spark's default for `spark.python.task.killTimeout`.
_DEFAULT_KILL_TIMEOUT_S: Final = 2.0
_UNITS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "": 1.0}


@dataclass(frozen=True, slots=True)
class Labels:
    """Labels for the Spark jobs of one handler call.

    `group` and `description` appear in the Spark UI and event log. `tag` is unique in this process
    and is used for cancellation. `pool` is the FAIR scheduler pool, one per queue.
    """

    group: str
    tag: str
    description: str
    pool: str


def labels_for(queue: str, group: str, id: str, attempt: int) -> Labels:
    """Create the labels for one attempt of a message."""
    return Labels(
        group=f"embedq/{queue}/{group}/{id}/{attempt}",
        # Unique, so that a late cancellation cannot affect a retry. Tags cannot contain commas.
        tag=f"embedq-{id}-{attempt}-{next(_TAG_COUNTER)}",
        description=f"queue={queue} group={group} message={id} attempt={attempt}",
        pool=queue,
    )


@dataclass(frozen=True, slots=True)
class Progress:
    """Job and task counts of one delivery."""

    jobs: int = 0
    done: int = 0
    tasks: int = 0
    active: int = 0


@dataclass(slots=True, eq=False)
class Job:
    """The Spark jobs and streaming queries of one handler call."""

    session: SparkSession
    labels: Labels
    queue: str
    group: str
    id: str
    attempt: int
    started: float
    #: The sessions from which `session` was copied. A handler can use them through a variable.
    ancestors: list[SparkSession] = field(default_factory=list)
    #: Returns whether the lease is still held.
    is_held: Callable[[], bool] = lambda: True
    on_progress: Callable[[Progress], None] = lambda _progress: None
    on_cancel: Callable[[str], None] = lambda _reason: None
    #: Reports that a cancelled call waits for its writes.
    on_delay: Callable[[], None] = lambda: None
    #: Set if the message is the call of a job, and Spark has task counts.
    writer: ProgressWriter | None = None
    #: The writes that a cancellation lets finish.
    writes: RunningWrites = field(default_factory=RunningWrites)
    progress: Progress = field(default_factory=Progress)
    #: The reason for cancellation: "timeout", "drain", "lease_lost" or "request".
    cancelled: str | None = None
    #: The text passed to `cancel_job`.
    detail: str = ""
    finished: bool = False
    error_logged: bool = False
    #: Run ids of the streaming queries that the handler started.
    _query_runs: set[str] = field(default_factory=set)
    _stoppers: dict[str, threading.Thread] = field(default_factory=dict)
    #: The counts of the Spark jobs that have ended, by id.
    _ended: dict[int, Progress] = field(default_factory=dict)
    _is_running: bool = False
    _has_failed: bool = False
    _update_lock: AbstractContextManager[object] = field(default_factory=new_rlock)

    @property
    def context(self) -> SparkContext:
        """The session's SparkContext."""
        return self.session.sparkContext

    @property
    def sessions(self) -> list[SparkSession]:
        """The sessions in which the handler's work is cancelled."""
        return [self.session, *self.ancestors]

    @contextmanager
    def track(self) -> Iterator[None]:
        """Label the jobs and record the streaming queries that this thread starts."""
        with self.label(), ExitStack() as stack:
            for session in self.sessions:
                stack.enter_context(record_queries(session, self.labels.tag, self._query_runs))
            yield

    @contextmanager
    def label(self) -> Iterator[None]:
        """Label the jobs that this thread starts, and make the session its active one."""
        context, labels = self.context, self.labels
        sessions: Any = context._jvm.SparkSession  # type: ignore[union-attr]  # noqa: SLF001
        active = sessions.getActiveSession()
        try:
            set_active(self.session)
            context.setJobGroup(labels.group, labels.description, interruptOnCancel=True)
            context.setLocalProperty("spark.scheduler.pool", labels.pool)
            context.addJobTag(labels.tag)
            yield
        finally:
            with suppress(Exception):  # a dead JVM needs no cleanup
                context.removeJobTag(labels.tag)
                for name in _THREAD_PROPERTIES:
                    context.setLocalProperty(name, None)  # type: ignore[arg-type]
                sessions.setActiveSession(active.get() if active.nonEmpty() else None)

    @contextmanager
    def unlabelled(self) -> Iterator[None]:
        """Exempt the jobs that this thread starts from cancellation. They keep their group."""
        had_tag = False
        with suppress(Exception):  # the context has stopped
            had_tag = self.labels.tag in self.context.getJobTags()
            self.context.removeJobTag(self.labels.tag)
        try:
            yield
        finally:
            if had_tag:
                with suppress(Exception):
                    self.context.addJobTag(self.labels.tag)

    def interrupt(self) -> None:
        """Cancel the running jobs and begin to stop the streaming queries."""
        self.context.cancelJobsWithTag(self.labels.tag)
        if not self._query_runs or self.writes.delays_streams():
            return
        for query in [query for each in self.sessions for query in each.streams.active]:
            if query.runId in self._query_runs and query.runId not in self._stoppers:
                # stop() blocks until the current batch ends, which must not delay other jobs.
                stopper = threading.Thread(
                    target=query.stop, name="embedq-spark-stop", daemon=True
                )
                stopper.start()
                self._stoppers[query.runId] = stopper

    def is_busy(self) -> bool:
        """Return whether a task is active or a streaming query is still stopping."""
        stopping = any(thread.is_alive() for thread in list(self._stoppers.values()))
        return stopping or self.poll().active > 0

    def kill_timeout(self) -> float:
        """Return the seconds by which a Python worker may outlive its cancelled task."""
        text = self.session.conf.get("spark.python.task.killTimeout", None)
        match = re.fullmatch(r"\s*(\d+)\s*([a-z]*)\s*", text or "")
        if match is None or match[2] not in _UNITS:
            return _DEFAULT_KILL_TIMEOUT_S
        return int(match[1]) * _UNITS[match[2]]

    def poll(self) -> Progress:
        """Fetch the current job and task counts. A job that has ended is read only once."""
        context: Any = self.context
        spark = context._jsc.sc()  # noqa: SLF001  # the status tracker has no counts by job
        ids = spark.statusTracker().getJobIdsForGroup(self.labels.group)
        text = context._jvm.java.util.Arrays.toString(ids)  # noqa: SLF001  # one round trip
        running = {}
        for id in set(map(int, re.findall(r"\d+", text))) - self._ended.keys():
            job = spark.statusStore().job(id)
            status = job.status().name()
            done, active = job.numCompletedIndices(), job.numActiveTasks()
            self._has_failed |= status == "FAILED"
            if status == "RUNNING":
                running[id] = Progress(1, done, job.numTasks() - job.numSkippedTasks(), active)
            else:  # its other tasks were skipped or cancelled
                (running if active else self._ended)[id] = Progress(1, done, done, active)
        self._is_running = bool(running)
        counts = [astuple(each) for each in (running | self._ended).values()]
        return Progress(*map(sum, zip(*counts, strict=True)))

    def update(self) -> None:
        """Poll, and report a change."""
        with self._update_lock:
            if (progress := self.poll()) != self.progress:
                self.progress = progress
                self.on_progress(progress)

    def store_progress(self) -> None:
        """Store the final counts of a job's run."""
        if self.writer is not None:
            with suppress(Exception):  # the JVM has died, or its listeners are behind
                self.context._jsc.sc().listenerBus().waitUntilEmpty(_EVENT_TIMEOUT_MS)  # noqa: SLF001
            with suppress(Exception):
                self.update()
            self.writer.write()

    def may_be_running(self) -> bool:
        """Return whether tasks or streaming queries may still be running."""
        self.poll()
        return self._is_running or self._has_failed or bool(self._query_runs)


class ConnectJob(Job):
    """A job on Spark Connect, which has tags but no job groups, pools or status tracker."""

    @contextmanager
    def track(self) -> Iterator[None]:
        """Call `label`, whose tag also identifies streaming queries."""
        with self.label():
            yield

    @contextmanager
    def label(self) -> Iterator[None]:
        """Tag the operations that this thread starts."""
        with ExitStack() as stack:
            for client in {each.client for each in self.sessions}:  # in a run, they are the same
                client.add_tag(self.labels.tag)
                stack.callback(client.remove_tag, self.labels.tag)
            yield

    @contextmanager
    def unlabelled(self) -> Iterator[None]:
        """Exempt the operations that this thread starts from interruption."""
        with ExitStack() as stack:
            for session in self.sessions:
                if self.labels.tag in session.getTags():
                    session.removeTag(self.labels.tag)
                    stack.callback(session.addTag, self.labels.tag)
            yield

    def interrupt(self) -> None:
        """Interrupt the tagged operations, including streaming queries."""
        self.session.interruptTag(self.labels.tag)
        for session in self.ancestors:
            with suppress(Exception):  # a copy outlives a session that was closed
                session.interruptTag(self.labels.tag)

    def poll(self) -> Progress:
        """Return zero counts."""
        return Progress()

    def may_be_running(self) -> bool:
        """Return True, because the server's tasks cannot be inspected."""
        return True


class JobMonitor:
    """Polls and cancels jobs from a background thread. All methods are thread-safe."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or SystemClock()
        self._jobs: list[Job] = []
        self._changed = threading.Condition(new_rlock())
        self._thread: threading.Thread | None = None

    @property
    def jobs(self) -> list[Job]:
        """A snapshot of the running jobs."""
        return list(self._jobs)

    def add(self, job: Job) -> None:
        """Start monitoring a job."""
        with self._changed:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="embedq-spark-jobs", daemon=True)
                thread.start()
                self._thread = thread
            self._jobs.append(job)
            self._changed.notify()

    def remove(self, job: Job) -> None:
        """Stop monitoring a job whose handler has returned."""
        with self._changed:
            job.finished = True
            self._jobs.remove(job)

    def cancel(self, job: Job, reason: str, detail: str = "") -> None:
        """Request cancellation without waiting. Only the first reason is kept."""
        with self._changed:
            if job.cancelled is not None or job.finished:
                return
            job.cancelled = reason
            job.detail = detail
            self._changed.notify()
        job.on_cancel(reason)

    def _run(self) -> None:
        while True:
            try:
                self._poll_until_idle()
                return
            except BaseException:  # noqa: BLE001 - cancellation depends on this thread
                with suppress(Exception):
                    _log.exception("the Spark job monitor failed and will restart")
                    sleep(_CANCEL_INTERVAL_S)

    def _poll_until_idle(self) -> None:
        next_poll = 0.0
        while True:
            with self._changed:
                if not self._jobs:
                    self._thread = None  # add() starts a new thread
                    return
                cancelling = any(job.cancelled is not None for job in self._jobs)
                self._changed.wait(_CANCEL_INTERVAL_S if cancelling else _POLL_INTERVAL_S)
                jobs = list(self._jobs)
            now = self._clock.monotonic()
            poll_due = now >= next_poll
            if poll_due:
                next_poll = now + _POLL_INTERVAL_S
            for job in jobs:
                try:
                    self._check(job, poll_due=poll_due)
                except Exception:  # noqa: BLE001
                    # The handler reports a dead JVM itself.
                    if not job.error_logged and is_alive(job.session):
                        job.error_logged = True
                        _log.exception("cannot monitor the Spark job of message %s", job.id)

    def _check(self, job: Job, *, poll_due: bool) -> None:
        if job.cancelled is None and not job.is_held():
            self.cancel(job, "lease_lost")
        if job.cancelled is not None and not job.finished:
            job.interrupt()
        if poll_due and not job.finished:
            job.update()
            if job.writer is not None:
                job.writer.write_later()

    def wait_until_stopped(self, job: Job) -> None:
        """Cancel the remaining work of a failed job and wait up to `STOP_TIMEOUT_S` for it.

        The driver thread gets its error immediately, but Python workers are killed only after
        `spark.python.task.killTimeout`. Until then they could write to the same files as the
        retry. A task counts as ended once its worker is signalled, so a short quiet period is
        required too.
        """
        if not job.may_be_running():
            return
        job.interrupt()
        started = self._clock.monotonic()
        quiet_until = started + job.kill_timeout() + _CANCEL_INTERVAL_S
        while self._clock.monotonic() < started + STOP_TIMEOUT_S:
            if job.is_busy():
                quiet_until = max(quiet_until, self._clock.monotonic() + _CANCEL_INTERVAL_S)
            elif self._clock.monotonic() >= quiet_until:
                break
            sleep(_CANCEL_INTERVAL_S / 2)


#: One monitor per process, like the SparkContext.
MONITOR: Final = JobMonitor()


@dataclass(frozen=True, slots=True)
class RunningJob:
    """A delivery whose handler is running Spark jobs.

    Attributes:
        queue: The queue name.
        group: The consumer group name.
        id: The message id.
        attempt: The attempt number, starting at 1.
        jobs: The number of Spark jobs that the handler has started.
        done: The number of completed tasks.
        tasks: The number of tasks known so far.
        seconds: The time since the handler started.
        cancelled: The reason for cancellation, or None.
    """

    queue: str
    group: str
    id: str
    attempt: int
    jobs: int
    done: int
    tasks: int
    seconds: float
    cancelled: str | None


def running_jobs() -> list[RunningJob]:
    """List the deliveries that `spark=` consumers in this process are handling.

    Returns:
        The running jobs, oldest first. Task counts are up to two seconds old.
    """
    now = SystemClock().monotonic()
    return [
        RunningJob(
            job.queue,
            job.group,
            job.id,
            job.attempt,
            job.progress.jobs,
            job.progress.done,
            job.progress.tasks,
            max(0.0, now - job.started),
            job.cancelled,
        )
        for job in MONITOR.jobs
    ]


def cancel_job(id: str, reason: str = "") -> bool:
    """Cancel the Spark jobs of a message that is being handled in this process.

    Does not wait. The handler's current or next Spark action raises, and the message is
    dead-lettered.

    Args:
        id: The message id.
        reason: Text to record in the dead letter.

    Returns:
        False if no handler in this process is running the message.

    Raises:
        InvalidOption: An argument is not a string.
    """
    for name, value in (("id", id), ("reason", reason)):
        if not isinstance(value, str):
            raise InvalidOption(f"cancel_job(): {name} must be str, got {short_repr(value)}")
    jobs = [job for job in MONITOR.jobs if job.id == id]
    for job in jobs:
        MONITOR.cancel(job, "request", reason)
    return bool(jobs)
