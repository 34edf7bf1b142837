"""`JobHandle`: inspect, wait for, start or cancel one job."""

from __future__ import annotations

import logging
import math
import time
import weakref
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, cast

from msgspec.structs import replace

from embedq.broker.async_variant import async_variant
from embedq.clock import SystemClock, parse_duration
from embedq.envelope.ids import MessageIds, is_outbox_id
from embedq.errors import (
    EmbedqError,
    InvalidOption,
    InvalidPayload,
    JobNotFound,
    UnknownMessage,
    UsageError,
    invalid_value,
    short_repr,
)
from embedq.jobs import watch_timeout
from embedq.jobs.encoding import results, signals
from embedq.jobs.encoding.values import ValueCodec
from embedq.jobs.interfaces import JobBroker, JobOutboxes
from embedq.jobs.logs.records import JobLogRecord, log_records
from embedq.jobs.running import failures
from embedq.jobs.status import JobStatus, job_status
from embedq.message import Receipt
from embedq.names import BATCH_QUEUE, check_key
from embedq.policy import Duration
from embedq.storage.read.jobs import FINAL_STATES, JOB_GROUP, JobRecord
from embedq.support.imports import imported_module
from embedq.support.serializable import Serializable
from embedq.support.unknown_names import explain_attributes
from embedq.workers.reporting.running_job import CURRENT_JOB, ENCLOSING_JOB, job_in

if TYPE_CHECKING:
    import asyncio

    from embedq.broker.backend import Backend
    from embedq.broker.redaction import redactor as redaction

R = TypeVar("R", covariant=True)  # noqa: PLC0105
T = TypeVar("T")
_log = logging.getLogger("embedq.jobs")
#: The queues and jobs for which this process has warned of a deadlock.
_warned: set[tuple[str, str]] = set()

#: Concurrent waits per event loop. Each one occupies a task in the host.
_ASYNC_WAITS_MAX: Final = 2_000
_wait_slots: weakref.WeakValueDictionary[int, asyncio.Semaphore] = weakref.WeakValueDictionary()
#: How often a watcher reads its job while other waits hold all slots.
_NO_SLOT_POLL_S: Final = 2.0
#: Timeouts use real time, so that a wait also ends under a virtual clock.
_monotonic = SystemClock.monotonic
#: While a call is in an outbox: how often a wait asks the host, and the application's database.
_RELAY_POLL_S: Final = 0.01
_OUTBOX_POLL_S: Final = 1.0
#: How often a wait checks whether anything can complete its job.
WARN_AFTER_S: Final = 10.0


@explain_attributes
class JobHandle(Serializable, Generic[R]):
    """A reference to an enqueued job, returned by `Job.enqueue` and `Broker.get_job`.

    Every method raises `JobNotFound` once the job's result has expired or the job was purged. For
    a call that was enqueued in a transaction, they also raise it unless that has committed.

    Attributes:
        duplicate: Whether `enqueue` found this job by its key instead of creating it.
    """

    __slots__ = ("_broker", "_codec_for", "_origin", "_seq", "duplicate")

    def __init__(
        self,
        broker: JobBroker,
        id: str,
        codec_for: Callable[[str], ValueCodec],
        *,
        duplicate: bool = False,
    ) -> None:
        self._broker = broker
        self._codec_for = codec_for
        self._origin: MessageIds | str = id  # the id, or what computes it from `_seq`
        self._seq = 0
        self.duplicate = duplicate

    @property
    def id(self) -> str:
        """The job id. `Broker.get_job` accepts it in any process."""
        origin = self._origin
        if not isinstance(origin, MessageIds):
            return origin
        self._origin = found = origin.encode(self._seq)
        return found

    def status(self) -> JobStatus:
        """Return the job's state, timestamps, attempts, progress and steps."""
        record = self._record()
        self._unblock(record, is_poll=True)
        return self._status_of(record)

    def _status_of(self, record: JobRecord) -> JobStatus:
        if any(wait.error for wait in record.waits):  # the error of a step is stored unchanged
            hide = display_redactor(self._broker).for_body(record.body)
            waits = [replace(w, error=w.error and hide.step_error(w.error)) for w in record.waits]
            record = replace(record, waits=waits)
        status = job_status(record, self._broker.holder.view.ids)
        return status if record.seq else replace(status, id=self.id)

    def logs(self) -> list[JobLogRecord]:
        """Return the records that the job has logged so far, oldest first.

        The list is empty unless the worker's broker or the job has the option `job_logs`.
        """
        return log_records(self._broker.holder.view.job_logs(self._record().seq))

    def why_waiting(self) -> str | None:
        """Return a sentence that says why the job is not running.

        The sentence is meant for people, and its wording may change. Use `status` for polling.

        Returns:
            The sentence, or None if the job has finished, or is running and not in a long wait.
        """
        from embedq.jobs.inspection import explanation  # noqa: PLC0415  # lazy import

        holder, record = self._broker.holder, self._record()
        if not record.seq:
            return None if record.state in FINAL_STATES else explanation.IN_OUTBOX
        view, is_sandbox = holder.view, not holder.runtime.requires_start
        parts = explanation.explain(record, view, is_sandbox=is_sandbox)
        return explanation.as_text(parts, view.ids, view.now_ms())

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the job to finish and return its result.

        Args:
            timeout: How long to wait. None waits indefinitely; 0 does not wait.

        Returns:
            The return value. The application's own classes need the job's return annotation, so
                they are in their JSON form if this process has not declared the job.

        Raises:
            JobFailed: The job has no attempts left. The error includes the worker's traceback.
            JobCancelled: The job was cancelled.
            InvalidPayload: The job has succeeded, but its result could not be stored or does not
                match the annotation.
            TimeoutError: The job has not finished. It is not cancelled.
            UsageError: The call would block the event loop or the only worker that can run the
                job, or the job needs consumers that the exit of this process has stopped.
        """
        runtime = self._broker.holder.runtime
        deadline = _deadline(_seconds(timeout))
        if job_in(CURRENT_JOB) is not None and timeout != 0:
            self._warn_of_deadlock(self._record(deadline))
        allowed = runtime.prepare_wait(self._is_finished, _seconds(timeout))
        deadline = min(deadline, _deadline(allowed))
        check_at = _deadline(WARN_AFTER_S)
        while (record := self._record(deadline)).state not in FINAL_STATES:
            self._unblock(record)
            if check_at <= _monotonic() < deadline:
                check_at = self._check_stall(record, blocks_worker=deadline == math.inf)
            seconds = self._remaining(record, deadline)
            self._check_loop(record, "result()", "await handle.aresult()")
            if record.seq:
                self._broker.backend.wait_for_job(record.seq, seconds)
            else:
                self._wait_for_relay(seconds)
        return self._outcome(record)

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Async variant of `result`. It does not occupy a thread while it waits."""
        import asyncio  # noqa: PLC0415  # lazy import

        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        runtime, deadline = self._broker.holder.runtime, _deadline(_seconds(timeout))
        if job_in(CURRENT_JOB) is not None and timeout != 0:
            await to_thread_or_here(self._warn_of_deadlock, await self._arecord(deadline))
        allowed = await runtime.aprepare_wait(self._is_finished, _seconds(timeout))
        deadline, check_at = min(deadline, _deadline(allowed)), _deadline(WARN_AFTER_S)
        slots = wait_slots()
        while (record := await self._arecord(deadline)).state not in FINAL_STATES:
            if _is_in_job():
                await to_thread_or_here(self._unblock, record)
            if check_at <= _monotonic() < deadline:
                # The job need not await this task, and can cancel it at any time.
                check_at = await to_thread_or_here(self._check_stall, record)
            seconds = self._remaining(record, deadline)
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds), slots:
                    if record.seq:
                        await self._broker.backend.acall("job_wait", record.seq, seconds)
                    else:
                        await self._await_relay()
        return self._outcome(record)

    def watch(self, timeout: Duration | None = None) -> Generator[JobStatus, None, None]:
        """Yield the job's status now and after each change, until the job has finished.

        A change is one of `state`, `progress`, `children` or `snoozes`. A slow reader gets the
        latest status and misses those in between. The last status is always that of the finished
        job, so a failure or a cancellation raises no error.

        Args:
            timeout: How long to wait for the job to finish, from this call. None waits
                indefinitely. With 0, the error follows the first status of an unfinished job.

        Raises:
            TimeoutError: The job has not finished. It is not cancelled.
            UsageError: See `result`.
        """
        return self._watch(
            watch_timeout.WatchTimeout(self._broker.holder.runtime, _seconds(timeout))
        )

    def awatch(self, timeout: Duration | None = None) -> AsyncGenerator[JobStatus, None]:
        """Async variant of `watch`, for `async for`. It occupies no thread while it waits."""
        return self._awatch(
            watch_timeout.WatchTimeout(self._broker.holder.runtime, _seconds(timeout))
        )

    def _watch(self, timeout: watch_timeout.WatchTimeout) -> Generator[JobStatus, None, None]:
        record = self._record(timeout.deadline)
        if job_in(CURRENT_JOB) is not None and not timeout.has_passed:
            self._warn_of_deadlock(record)
        yield self._status_of(record)
        while record.state not in FINAL_STATES:
            seen = record.fingerprint()
            deadline = timeout.prepare_wait(partial(self._has_changed, seen))
            while not timeout.is_next(record := self._record(deadline), seen):
                self._unblock(record)
                self._wait_for_change(record, deadline)
            yield self._status_of(record)

    async def _awatch(
        self, timeout: watch_timeout.WatchTimeout
    ) -> AsyncGenerator[JobStatus, None]:
        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        record = await self._arecord(timeout.deadline)
        if job_in(CURRENT_JOB) is not None and not timeout.has_passed:
            await to_thread_or_here(self._warn_of_deadlock, record)
        yield await self._astatus_of(record)
        while record.state not in FINAL_STATES:
            seen = record.fingerprint()
            deadline = await timeout.aprepare_wait(partial(self._has_changed, seen))
            while not timeout.is_next(record := await self._arecord(deadline), seen):
                if _is_in_job():
                    await to_thread_or_here(self._unblock, record)
                await self._await_change(record, deadline)
            yield await self._astatus_of(record)

    async def _astatus_of(self, record: JobRecord) -> JobStatus:
        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        if any(wait.error for wait in record.waits):  # the redaction rules are stored
            return await to_thread_or_here(self._status_of, record)
        return self._status_of(record)

    def _has_changed(self, seen: bytes) -> bool:
        self._unblock(record := self._record())
        return record.fingerprint() != seen

    def _wait_for_change(self, record: JobRecord, deadline: float) -> None:
        """Return when the job may differ from `record`, or raise TimeoutError."""
        seconds = self._time_left(record, deadline)
        self._check_loop(record, "watch()", "async for status in handle.awatch()")
        if not record.seq:
            self._wait_for_relay(seconds)
            return
        while not self._broker.backend.watch_job(record.seq, record.fingerprint(), seconds):
            if _monotonic() >= deadline:
                return
            seconds = self._time_left(record, deadline)

    async def _await_change(self, record: JobRecord, deadline: float) -> None:
        import asyncio  # noqa: PLC0415  # lazy import

        seconds = self._time_left(record, deadline)
        with suppress(TimeoutError):
            async with asyncio.timeout(None if seconds == math.inf else seconds):
                if record.seq:
                    await await_change(self._broker.backend, record)
                else:
                    await self._await_relay()

    def _wait_for_relay(self, seconds: float) -> None:
        until = _monotonic() + min(seconds, _OUTBOX_POLL_S)
        while _monotonic() < until and self._is_in_outbox():
            time.sleep(_RELAY_POLL_S)

    async def _await_relay(self) -> None:
        import asyncio  # noqa: PLC0415  # lazy import

        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        until = _monotonic() + _OUTBOX_POLL_S
        while _monotonic() < until and await to_thread_or_here(self._is_in_outbox):  # noqa: ASYNC110
            await asyncio.sleep(_RELAY_POLL_S)

    def cancel(self, *, force: bool = False, cleanup: bool = False) -> bool:
        """Cancel the job if it is waiting.

        Args:
            force: Also cancel a running job. `current_job().cancelled` becomes true, its next
                step raises `StaleLease`, and its result is discarded. Its function is
                interrupted only if the job has `interruptible=True`.
            cleanup: Let a job that has started compensate. Its current or next wait raises
                `JobCancelled`, and it is cancelled when it returns or raises that error. If it
                has not started its next attempt, its first unfinished step raises the error.
                If it has used no step or wait, `current_job().cancelled` becomes true.

        Returns:
            Whether the job is now cancelled, or with `cleanup`, has been asked to stop.
        """
        force = bool(force)
        cleanup = bool(cleanup)
        if force and cleanup:
            raise InvalidOption(
                "force and cleanup cannot be used together",
                hint="pass only cleanup=True, which also accepts a running job",
                argument="cleanup",
            )
        backend = self._broker.backend
        if outboxes := self._possible_outboxes():
            outboxes.cancel(self.id)
        seq = job_seq(backend.ids, self.id, backend.admin.outbox_job)
        record = existing(backend.admin.job_cancel(seq, force=force, cleanup=cleanup), self.id)
        return record.accepts_cleanup if cleanup else record.state == "cancelled"

    def redrive(self) -> bool:
        """Run a failed job again, or the failed calls of a batch. `Jobs.redrive` has more options.

        Returns:
            Whether the job was redriven. A job that has not failed is not changed, nor is one
                whose unique key another call holds.
        """
        from embedq.broker import dead_letters  # noqa: PLC0415

        record = self._record()
        if record.state != "failed":
            return False
        backend = self._broker.backend
        ids = (backend.ids.encode(record.seq),)
        letter = dead_letters.DeadLetterFilter(ids, group=JOB_GROUP, report_skipped=True)
        with suppress(UnknownMessage):  # another process has redriven or purged it
            return any(seq > 0 for seq in backend.admin.redrive(record.queue, letter, "program"))
        return False

    def run_now(self) -> bool:
        """End the wait of a delayed or retrying job, or the backoffs of a suspended job's steps.

        The change is durable when this returns. The job keeps its priority and its count of
        attempts. It still waits for a worker, for its rate and concurrency limits, and for earlier
        jobs with the same ordering key.

        Returns:
            Whether the job was in such a wait. Any other job is not changed.
        """
        backend = self._broker.backend
        if backend.admin.job_run_now([self._stored_seq()]):
            return True
        self._record()  # raises JobNotFound
        return False

    def signal(
        self,
        name: str,
        value: object = None,
        *,
        dedup_key: str | None = None,
        replace: bool = False,
    ) -> bool:
        """Send a value to the job's `wait_for` or `first`. It is kept until the job waits.

        A job receives one value per name. Only a failed job accepts a late signal or, with
        `replace`, another value, which its redrive then uses.

        Args:
            name: The name of the signal.
            value: Any value that can be encoded as JSON, such as a dataclass. It keeps its
                standard types, as the result of a job does.
            dedup_key: Identifies the event. For 30 days, or the queue's `dedup_window` if that is
                longer, a signal with the same name and key returns True and has no effect, also
                after `continue_as` or the job's end.
            replace: Correct the value that a failed job has, also under the same `dedup_key`. A
                correction that has no effect returns False.

        Returns:
            True once the signal is durable. False if the job has succeeded or was cancelled, the
                wait has timed out, the job already has another value or another event's signal, or
                it has used the name for a step, a sleep or a gather.

        Raises:
            InvalidPayload: The value cannot be encoded.
            LimitExceeded: The JSON of the value exceeds `signal_bytes`.
        """
        from embedq.broker.jobs import signal_keys, suspension  # noqa: PLC0415

        backend = self._broker.backend
        name = check_key(name, "signal name")
        data = signals.encode_signal(value, f"signal {short_repr(name)}")
        suspension.check_signal(name, data, backend.limits)
        if dedup_key is not None:
            dedup_key = check_key(dedup_key, "dedup_key")
        if not isinstance(replace, bool):
            raise invalid_value("replace", replace, "True or False")
        seq = self._stored_seq()
        outcome = backend.admin.job_signal(seq, name, data, dedup_key, replace=replace)
        if outcome is signal_keys.SignalOutcome.KEY_REUSED:
            return not replace  # a repeated event can differ in a detail, such as its time
        is_repeated = outcome is signal_keys.SignalOutcome.REPEATED
        return is_repeated or existing(outcome, self.id).is_stored

    asignal = async_variant(signal)
    alogs = async_variant(logs)
    astatus = async_variant(status)
    awhy_waiting = async_variant(why_waiting)
    acancel = async_variant(cancel)
    aredrive = async_variant(redrive)
    arun_now = async_variant(run_now)

    def _record(self, deadline: float | None = None) -> JobRecord:
        record: JobRecord | None = None
        if outboxes := self._possible_outboxes():
            query = partial(outboxes.pending_job, self.id)
            is_needed = self._is_in_outbox
            record = query() if deadline is None else outboxes.call(query, deadline, is_needed)
        # The host is asked again afterwards, because the relay may delete the row in between.
        return record or self._stored_record()

    async def _arecord(self, deadline: float) -> JobRecord:
        from embedq.support.executors import to_thread_or_here  # noqa: PLC0415  # loads asyncio

        outboxes = self._broker.transactions.outboxes
        record: JobRecord | None = None
        if outboxes and is_outbox_id(self.id) and await to_thread_or_here(self._is_in_outbox):
            query = partial(outboxes.pending_job, self.id)
            record = await outboxes.acall(query, deadline, self._is_in_outbox)
        return await to_thread_or_here(self._stored_record) if record is None else record

    def _stored_record(self) -> JobRecord:
        view = self._broker.holder.view
        ids = view.ids
        record = view.job_get(job_seq(ids, self.id, view.outbox_job))
        if ids.is_replaced:  # the record can be that of another job
            return self._stored_record()
        return existing(record, self.id)

    def _stored_seq(self) -> int:
        """Return the job's seq. A call that is still in an outbox is relayed first."""
        if outboxes := self._possible_outboxes():
            outboxes.relay_job(self.id)
        backend = self._broker.backend
        return job_seq(backend.ids, self.id, backend.admin.outbox_job)

    def _possible_outboxes(self) -> JobOutboxes | None:
        return self._broker.transactions.outboxes if self._is_in_outbox() else None

    def _is_in_outbox(self) -> bool:
        """Return whether the call may be in one of the broker's outboxes."""
        if self._broker.transactions.outboxes is None or not is_outbox_id(self.id):
            return False
        return self._broker.holder.view.outbox_job(self.id) is None

    def _check_loop(self, record: JobRecord, call: str, async_call: str) -> None:
        runner = self._broker.holder.runner
        if not runner:
            return
        for pool in runner.pools:
            if not pool.uses_current_loop():
                continue
            for name in self._needed_jobs(record, pool.spec.queue):
                route = pool.spec.router and pool.spec.router.route_of(name)
                if route and not route.is_async:
                    continue
                raise UsageError(
                    f"{call} would block the event loop that runs job {name!r}",
                    hint=f"use `{async_call}`",
                )

    def _warn_of_deadlock(self, record: JobRecord) -> None:
        """Warn once if the running job occupies one of the workers that this job needs."""
        from embedq.jobs import context as job_context  # noqa: PLC0415

        running = job_context.current_job().waits.delivery
        for name in self._needed_jobs(record, running.queue):
            if (running.queue, name) not in _warned:
                _warned.add((running.queue, name))
                _log.warning(
                    "job %s waits for the result of %r, which needs a worker of the same queue "
                    "%r; this deadlocks when all workers wait, so use embedq.gather() instead",
                    running.id,
                    name,
                    running.queue,
                )

    def _needed_jobs(self, record: JobRecord, queue: str) -> list[str]:
        """Return the names of the jobs that must run in `queue` before `record` can finish."""
        if record.state in FINAL_STATES:
            return []
        if record.queue != BATCH_QUEUE:
            return [record.name] if record.queue == queue else []
        from embedq.jobs.batches.batch_jobs import unfinished_jobs  # noqa: PLC0415  # lazy import

        return unfinished_jobs(self._broker.holder.view, record, queue)

    def _is_blocked_by_caller(self, record: JobRecord) -> bool:
        """Return whether the calling job occupies the only worker that could run this one."""
        from embedq.jobs import context as job_context  # noqa: PLC0415

        backend, running = self._broker.backend, job_context.current_job().waits.delivery
        is_same_database = running.id == backend.ids.encode(running.seq)
        if record.state == "running" and record.seq != running.seq:
            return False  # a stopping worker still runs it, but no longer reports its consumer
        if not is_same_database or not self._needed_jobs(record, running.queue):
            return False
        workers = [
            (consumer.concurrency, [seq for seq, _ in consumer.calls])
            for process in backend.admin.processes()
            for consumer in process.consumers
            if (consumer.queue, consumer.group) == (running.queue, JOB_GROUP)
        ]
        return workers == [(1, [running.seq])]

    def _check_stall(self, record: JobRecord, *, blocks_worker: bool = False) -> float:
        """Report that nothing running can complete the job. Return the time of the next check."""
        from embedq.broker.waiting import stalls  # noqa: PLC0415  # lazy import
        from embedq.jobs.inspection import explanation  # noqa: PLC0415  # lazy import

        is_deadlock = False
        if blocks_worker and job_in(CURRENT_JOB) is not None:
            with suppress(EmbedqError):  # the wait reports the error
                is_deadlock = self._is_blocked_by_caller(record)
        if is_deadlock:
            raise UsageError(
                f"waiting for job {record.name!r} would never end, because the calling job "
                "occupies the only worker of the queue that must run it",
                hint="use embedq.gather(), which frees the worker, or declare the jobs with "
                "different queues",
            )
        with suppress(EmbedqError):  # the wait reports the error
            remedy = explanation.stall_remedy(record, self._broker.backend)
            if remedy and (reason := self.why_waiting()):
                stalls.warn(f"result() is waiting for job {record.name!r}. {reason} {remedy}")
                return math.inf
        return _deadline(WARN_AFTER_S)

    def _unblock(self, record: JobRecord, *, is_poll: bool = False) -> None:
        """Keep a job that waits for this one from blocking it, or a job that it needs."""
        if _is_in_job() and record.seq and record.state not in FINAL_STATES:
            from embedq.jobs import context as job_context  # noqa: PLC0415

            job_context.report_wait(self._broker.holder.view.ids, record.seq, is_poll=is_poll)

    def _is_finished(self) -> bool:
        self._unblock(record := self._record())
        return record.state in FINAL_STATES

    def _remaining(self, record: JobRecord, deadline: float) -> float:
        return min(self._time_left(record, deadline), WARN_AFTER_S)

    def _time_left(self, record: JobRecord, deadline: float) -> float:
        seconds, path = deadline - _monotonic(), self._broker.holder.path
        if seconds <= 0 and not record.seq:
            raise TimeoutError(
                f"job {record.name!r} ({self.id}) is still in the outbox; start a broker that "
                f"declares the outbox; if one is running on {path}, `embedq doctor` shows its "
                "relay's error"
            )
        if seconds <= 0:
            hint = (
                f"; check that a worker is running for queue {record.queue!r} in {path} and is "
                "not busy, or call why_waiting() for the reason"
            )
            raise TimeoutError(
                f"job {record.name!r} ({self.id}) is still {record.state}"
                + (hint if record.state == "queued" else "")
            )
        exit_waits = imported_module("embedq.broker.waiting.exit_waits")  # Every start imports it.
        if exit_waits is not None and exit_waits.applies_to(self._broker.backend.path):
            exit_waits.check_job(self._broker.backend, record)
            seconds = min(seconds, exit_waits.POLL_S)
        return seconds

    def _outcome(self, record: JobRecord) -> R:
        label = f"job {record.name!r} ({self.id})"
        if record.state != "succeeded":
            error = record.errors[-1] if record.errors else None
            path = self._broker.holder.path
            raise failures.job_error(
                record.name, self.id, record.state, record.reason, error, path
            )
        if record.result is None:
            raise InvalidPayload(f"the result of {label} is damaged", hint="run `embedq check`")
        if record.queue == BATCH_QUEUE:
            return cast("R", self._batch_results(record))
        codec = self._codec_for(record.name)

        def redact(text: str) -> str:
            return display_redactor(self._broker).for_body(record.body)(text)

        what = f"the result of {label}"
        return cast("R", results.decode_result(codec, record.result, what, redact))

    def _batch_results(self, record: JobRecord) -> list[Any]:
        from embedq.jobs.batches.batch_results import read_results  # noqa: PLC0415  # lazy import

        return read_results(self._broker.holder.view, record, self._codec_for)

    @classmethod
    def _json_types(cls) -> dict[str, Any]:
        return {"id": str, "duplicate": bool}

    def __repr__(self) -> str:
        return f"<JobHandle {self.id}>"


def wait_slots() -> asyncio.Semaphore:
    """Return the semaphore that limits the waits for jobs on the running event loop."""
    import asyncio  # noqa: PLC0415  # lazy import

    loop_id = id(asyncio.get_running_loop())
    return _wait_slots.setdefault(loop_id, asyncio.Semaphore(_ASYNC_WAITS_MAX))


async def await_change(backend: Backend, record: JobRecord) -> None:
    """Return when a stored job may differ from `record`."""
    import asyncio  # noqa: PLC0415  # lazy import

    from embedq.broker.jobs import waiting  # noqa: PLC0415

    slots = wait_slots()
    if slots.locked():  # Other waits can hold all slots indefinitely.
        await asyncio.sleep(_NO_SLOT_POLL_S)
        return
    async with slots:
        seen = record.fingerprint()
        while not await backend.acall("job_watch", record.seq, seen, waiting.WATCH_MAX_S):
            if slots.locked() or _is_exiting(backend):  # a waiting `aresult` may need the slot
                return


def _is_exiting(backend: Backend) -> bool:
    exit_waits = imported_module("embedq.broker.waiting.exit_waits")
    return exit_waits is not None and bool(exit_waits.applies_to(backend.path))


def display_redactor(broker: JobBroker) -> redaction.Redactor:
    """Return a redactor for the broker's own settings and the rules in its database."""
    from embedq.broker.redaction import redactor as redaction  # noqa: PLC0415

    holder = broker.holder
    view = holder.view
    rules = {*holder.redaction_rules(), *view.redaction_rules()}
    return redaction.Redactor(sorted(rules), holder.settings.redact).with_signatures(view)


def handles_for(
    broker: JobBroker, codec_for: Callable[[str], ValueCodec], receipts: Iterable[Receipt]
) -> list[JobHandle[Any]]:
    """Return the handles of stored calls. Computing an id is slow, so it waits for first use."""
    handles: list[JobHandle[Any]] = []
    for receipt in receipts:
        handle = object.__new__(JobHandle)
        handle._broker, handle._codec_for = broker, codec_for
        handle._origin, handle._seq = receipt.origin, receipt.seq
        handle.duplicate = receipt.duplicate
        handles.append(handle)
    return handles


def job_seq(
    ids: MessageIds, id: str, outbox_job: Callable[[str], int | None] | None = None
) -> int:
    """Return the seq for a job id, or raise JobNotFound. `outbox_job` resolves an outbox id."""
    if outbox_job is not None and is_outbox_id(id):
        if (seq := outbox_job(id)) is not None:
            return seq
        raise JobNotFound(
            f"job {id} does not exist: its transaction is still open or was rolled back, its "
            "result has expired, or it waits in an outbox that this process does not declare",
            hint="commit the transaction before you use the id; if it has been committed, "
            "start a broker that declares the outbox",
            id=id,
        )
    try:
        return ids.decode(id)
    except UnknownMessage as error:
        message = error.message.replace("message id", "job id")
        hint = (
            "pass the whole id of a job in this database; to find it by its short id or an "
            "argument, use `embedq jobs list --search TEXT` or broker.jobs.list(search=...)"
        )
        raise JobNotFound(message, hint=hint) from None


def existing(record: T | None, id: str) -> T:
    """Return `record`, or raise JobNotFound if it is None."""
    if record is None:
        raise JobNotFound(
            f"job {id} does not exist: its result has expired or the job was purged",
            hint="increase result_ttl to keep results longer",
            id=id,
        )
    return record


def _is_in_job() -> bool:
    return job_in(CURRENT_JOB) is not None or job_in(ENCLOSING_JOB) is not None


def _seconds(timeout: Duration | None) -> float | None:
    return None if timeout is None else parse_duration(timeout, "timeout")


def _deadline(seconds: float | None) -> float:
    return math.inf if seconds is None else _monotonic() + seconds
