"""The consumer of a stream's internal queue. Each of its calls is one run of the query."""

from __future__ import annotations

import inspect
import logging
import os
import random
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from embedq.broker.dispositions import ACK
from embedq.broker.redaction.redaction import redact_error
from embedq.broker.settlement.delivery import Delivery
from embedq.clock import SystemClock
from embedq.errors import EmbedqError, InvalidOption, SparkFailed, StaleLease, invalid_value
from embedq.jobs.running.attempt import call_store, write_leased
from embedq.message import ErrorInfo
from embedq.names import STREAM_QUEUE_PREFIX
from embedq.platform.shell import quote
from embedq.policy import RetryPolicy, explicit_limit, matches_retry_on
from embedq.spark.consumers.classification import is_permanent
from embedq.spark.consumers.harness import SparkHarness
from embedq.spark.consumers.provider import SessionUnavailable
from embedq.spark.sessions import is_alive
from embedq.spark.streams.checkpoints import start_query
from embedq.spark.streams.guard import QueryGuard, delete_lock, wait_for_run
from embedq.spark.streams.progress import ProgressReader
from embedq.storage.read.streams import StreamRecord
from embedq.support.printable import escape_controls
from embedq.support.spark_errors import headline
from embedq.workers.calling.harness import HarnessRunner
from embedq.workers.calling.invocation import Invocation, Settlements
from embedq.workers.consumer.signature import describe_handler
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.consumer.spec_factory import make_spec, spark_harness
from embedq.workers.outcomes import describe_error
from embedq.workers.services import Service, ServiceThread

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

_log = logging.getLogger("embedq.spark")

_DEFAULT_RETRY: Final = RetryPolicy(max_attempts=10, cap="1m", jitter="equal")
#: How often each process asks the host whether the stream should run.
_POLL_S: Final = 0.5
#: How often a run reads the progress of its query, and reports it even if it is unchanged.
_PROGRESS_S: Final = 1
_HEARTBEAT_S: Final = 3.0
_MAX_ERROR_CHARS: Final = 1000
_SESSION_LOST: Final = "the JVM has exited, or the session was stopped"
_STILL_RUNNING: Final = (
    "the previous query has not stopped, because its worker is suspended or blocked; the stream "
    "starts when that process resumes or exits, and `embedq workers` lists it"
)
#: What Spark adds to the cause of a failed query: its ids before it, and its plan after it.
_QUERY_DETAILS: Final = re.compile(
    r"\[STREAM_FAILED\] Query .*?\] terminated with exception: | SQLSTATE: XXKST"
    r"|\n=== Streaming Query ===(?s:.*?)(?=\nJVM stacktrace:|\nCaused by: |\Z)"
)
_RNG: Final = random.SystemRandom()


def stream_consumer(
    function: Callable[..., Any],
    factory: Callable[[], Any],
    name: str,
    retry: RetryPolicy | None,
    mode: str | None,
) -> ConsumerSpec:
    """Return the consumer that runs a stream. Raises InvalidOption or MissingExtra."""
    if not isinstance(retry, RetryPolicy | None):
        raise invalid_value("retry", retry, "a RetryPolicy", "write retry=RetryPolicy(...)")
    if retry is not None and retry.max_age is not None:
        raise invalid_value("retry", retry, "a policy without max_age", "use max_attempts")
    try:
        inspect.signature(function).bind(None)
    except TypeError:
        raise InvalidOption(
            f"a stream must be a function of the session, got {describe_handler(function)}",
            hint="write `def totals(spark)`, and return the query that it starts",
            argument="function",
        ) from None
    if (
        spark := cast("SparkHarness | None", spark_harness(factory, mode, function, None))
    ) is None:
        raise invalid_value("spark", factory, "a function that returns a session")
    harness = StreamHarness(name, function, retry or _DEFAULT_RETRY, spark)

    def run_stream(_body: bytes, _delivery: Delivery[bytes], spark: Any) -> None:  # noqa: ANN401
        harness.run_query(spark)

    handler = harness.adapt(run_stream)
    handler.__qualname__ = "run_stream"  # a new declaration replaces the consumer with this name
    spec = make_spec(handler, queue=STREAM_QUEUE_PREFIX + name, name=name, prefetch=1)
    spec.harness = harness
    return spec


class StreamHarness:
    """The `Harness` of a stream. It adds the stream's record to the calls of a `SparkHarness`."""

    def __init__(
        self, name: str, function: Callable[..., Any], retry: RetryPolicy, spark: SparkHarness
    ) -> None:
        self.name, self.function, self.retry, self.spark = name, function, retry, spark
        spark.is_limited = False  # a stream would keep its slot, and could block all jobs
        self.cancel_grace_s = spark.cancel_grace_s
        self.adapt = spark.adapt
        #: The latest run in this process, until it has ended.
        self.run: StreamRun | None = None
        #: Whether the consumer is stopping, so that no further run may start.
        self.is_stopping = False
        self._local = threading.local()

    def service(self, runner: HarnessRunner) -> Service:
        """Store the stream, and return the service that starts and stops its runs."""
        runner.backend.admin.stream_declare(self.name)
        self.is_stopping = False
        return _Controller(self, runner)

    def call(
        self, runner: HarnessRunner, invocation: Invocation, handler: Callable[[], object]
    ) -> Settlements:
        """Run the query until it ends or is stopped."""
        # A message that is redelivered after a crash is a suspect, and others would wait for its
        # end indefinitely. The controller requests a new one.
        if invocation.leases[0].attempt == 1:
            run = self.run = self._local.run = StreamRun(self, runner, invocation)
            try:
                with suppress(StaleLease):
                    run.execute(handler)
            finally:
                self._local.run = invocation.error = None
                if self.run is run:
                    self.run = None
        return [(invocation.leases[0], ACK)]

    def run_query(self, session: SparkSession) -> None:
        """Start the query of the current thread's run, and wait for its end."""
        self._local.run.run_query(session)


class _Controller(ServiceThread):
    """Requests a run while the stream is due, and stops this process's run when it is not."""

    def __init__(self, harness: StreamHarness, runner: HarnessRunner) -> None:
        super().__init__(f"embedq-stream-{harness.name}", self._poll, stop_timeout_s=0)
        self._harness, self._runner = harness, runner
        self._submit_watch = harness.spark.service(runner)

    def start(self) -> None:
        super().start()
        if self._submit_watch is not None:
            self._submit_watch.start()

    def stop(self, timeout: float | None = None) -> None:
        """Stop the run now, because a query does not finish during a grace period."""
        super().stop(timeout)
        self._harness.is_stopping = True
        if self._submit_watch is not None:
            self._submit_watch.stop()
        if (run := self._harness.run) is not None:
            run.stop()

    def _poll(self, _: ServiceThread) -> None:
        harness, spec = self._harness, self._runner.spec
        while spec.is_registered:
            run = harness.run
            generation = None if run is None else run.generation  # read before the record
            with suppress(EmbedqError):  # the consumer reports an unavailable host
                record = self._runner.backend.admin.stream_request_run(harness.name)
                is_outdated = record.paused or record.generation != generation
                if run is not None and generation is not None and is_outdated:
                    run.stop()
            if not self.sleep(_POLL_S):
                return
        self.stop()


class StreamRun:
    """One run of a stream, from the claim of its message until its query has stopped."""

    def __init__(
        self, harness: StreamHarness, runner: HarnessRunner, invocation: Invocation
    ) -> None:
        self._harness, self._runner, self._invocation = harness, runner, invocation
        self._backend, self._cancelled = runner.backend, invocation.deliveries[0].cancelled
        # The harness refuses writes through the handler's own delivery once it is cancelled.
        self._delivery: Delivery[bytes] = Delivery(runner.backend, invocation.leases[0])
        self._record = StreamRecord(harness.name)
        self._stopped = threading.Event()
        self._guard: QueryGuard | None = None
        #: The fields that record how the run has ended by itself.
        self._outcome: dict[str, Any] = {}
        #: The generation of the record, once the run has read it.
        self.generation: int | None = None

    def stop(self) -> None:
        """Cancel the run like a handler at the end of a grace period. This does not wait."""
        self._stopped.set()
        if self._invocation.cancel_reason is None:
            self._invocation.cancel("drain")

    def execute(self, handler: Callable[[], object]) -> None:
        """Call the handler, unless the stream is no longer due. Raises StaleLease."""
        name, admin = self._harness.name, self._backend.admin
        record = self._record = call_store(self._delivery, admin.stream_request_run, name)
        if self._harness.is_stopping or not record.is_due(self._backend.now_ms()):
            return
        self.generation = record.generation
        worker = f"{os.getpid()}@{socket.gethostname()}"
        self._report(phase="starting", worker=worker, starts=record.starts + 1, retry_at=0)
        try:
            if self._wait_for_previous_query():
                self._call(handler)
        finally:
            outcome, guard = self._outcome or {"phase": "waiting"}, self._guard
            if guard is not None and guard.release() and self._record.lock == guard.lock:
                self._replace_lock(None, **outcome)
            else:
                self._report(**outcome)

    def _wait_for_previous_query(self, next_lock: str | None = None) -> bool:
        """Wait for the record's lock, and replace it. Return False if the run is stopped first."""
        if (lock := self._record.lock) is not None:
            _log.info("stream %r waits until the previous query has stopped", self._harness.name)
            if not wait_for_run(lock, self._stopped, self._report_delay):
                return False
            self._replace_lock(next_lock)
        return True

    def _report_delay(self) -> None:
        _log.warning("stream %r cannot start: %s", self._harness.name, _STILL_RUNNING)
        failures = self._record.failures + 1
        self._report(failures=failures, error=_STILL_RUNNING, error_at=self._backend.now_ms())

    def _claim(self, guard: QueryGuard, checkpoint: str) -> None:
        """Take the checkpoint, and wait for a query that has used it under another name."""
        lock = write_leased(self._delivery, self._backend.admin.stream_claim, checkpoint)
        if lock != guard.lock:
            self._record = replace(self._record, lock=lock)
            if not self._wait_for_previous_query(guard.lock):
                delete_lock(guard.lock)
                raise SparkFailed("the stream was stopped before its query started")

    def _call(self, handler: Callable[[], object]) -> None:
        spark = self._harness.spark
        try:
            spark.sessions.get(f"stream {self._harness.name!r}")  # `call` would hide its error
            if not self._stopped.is_set():
                spark.call(self._runner, self._invocation, handler)
        except SparkFailed as error:  # another process may have a working session
            self._fail(error, is_final=False)
            self._runner.stop_consumer(error)
        except Exception as error:  # noqa: BLE001 - it is recorded
            is_wrapped = isinstance(error, SessionUnavailable)
            self._fail((is_wrapped and error.__cause__) or error, is_final=False)
        has_no_outcome = not self._outcome and self._invocation.cancel_reason is None
        if has_no_outcome and self._guard is None and self._delivery.lease.is_held:
            skipped = SparkFailed("the session was lost, or a hook has skipped the stream")
            self._fail(self._invocation.error or skipped, is_final=False)

    def run_query(self, session: SparkSession) -> None:
        """Call the stream's function and follow its query. This is the handler."""
        guard = self._guard = QueryGuard(session)
        query = None
        try:
            guard.acquire()
            self._report(lock=guard.lock)
            query = start_query(self._harness.function, session, partial(self._claim, guard))
            guard.watch(query)
            guard.renew(0)  # the first report blocks while there is no host
            self._follow(query, guard)
            if self._cancelled.requested is None:
                query.awaitTermination()  # raises its error
                if not is_alive(session):
                    raise SparkFailed(_SESSION_LOST)  # noqa: TRY301
                self._outcome = {"phase": "finished", "failures": 0}
        except BaseException as error:
            is_stopped = self._stopped.is_set() or self._cancelled.requested is not None
            if not is_stopped and self._delivery.lease.is_held:
                if is_alive(session):
                    is_invalid = isinstance(error, InvalidOption) or is_permanent(error)
                    self._fail(error, is_final=is_invalid and query is None)
                else:
                    self._fail(SparkFailed(_SESSION_LOST))
            raise  # so that the harness stops whatever the function has started

    def _follow(self, query: StreamingQuery, guard: QueryGuard) -> None:
        """Report the progress and renew the guard, until the query ends or may be stopped."""
        monotonic, progress = SystemClock.monotonic, ProgressReader(query, self._backend)
        confirmed, has_ended = float("-inf"), False
        while True:
            now = monotonic()
            record = replace(self._record, phase="running", **progress.changes())
            if has_ended or record != self._record or now > confirmed + _HEARTBEAT_S:
                self._record, confirmed = record, now
                self._report()
                if not guard.renew(monotonic() - confirmed):
                    raise SparkFailed(
                        "the query was stopped, because its process could not confirm its lease "
                        "in time; the process was suspended or overloaded, or had no host"
                    )
            if has_ended or self._must_stop():
                return
            with suppress(Exception):  # the progress before a failure counts
                query.awaitTermination(_PROGRESS_S)
            has_ended = not query.isActive

    def _must_stop(self) -> bool:
        """Return whether the run is cancelled, and has no write that the guard would interrupt."""
        is_writing = self._invocation.is_writing
        return self._cancelled.requested is not None and not (is_writing and is_writing())

    def _fail(self, error: BaseException, *, is_final: bool = False) -> None:
        """Log a failure, and decide whether the stream starts again."""
        backend, policy, failures = self._backend, self._harness.retry, self._record.failures + 1
        described = describe_error(error, backend.limits, backend.redact)
        info = cast("ErrorInfo", redact_error(described, backend.redact))
        message, kind = _QUERY_DETAILS.sub("", info.message), info.type.rpartition(".")[2]
        prefix = "" if kind == "StreamingQueryException" else f"{kind}: "
        cause = f"{prefix}{headline(info.type, message)}"[:_MAX_ERROR_CHARS]
        limit = explicit_limit(policy)
        limit = _DEFAULT_RETRY.stored_max_attempts if limit is None else limit
        is_final = is_final and not matches_retry_on(policy, error)
        self._outcome = {"failures": failures, "error": cause, "error_at": backend.now_ms()}
        if is_final or policy.gives_up(error) or 0 < limit <= failures:
            self._outcome["phase"] = "failed"
            command = f"embedq streams restart {quote(self._harness.name)}"
            level, effect = logging.ERROR, f"fix the cause, then run `{command}`"
        else:
            delay = policy.delay(failures, _RNG)
            self._outcome |= {"phase": "retrying", "retry_at": backend.now_ms() + int(delay * 1e3)}
            level, effect = logging.WARNING, f"it starts again in {delay:.1f} s"
        is_repeated = level == logging.WARNING and failures > 1
        details = "" if is_repeated else f"\n{info.traceback}{kind}: {message}"
        text = escape_controls(f"{cause}; {effect}{details}", keep="\n\t")
        _log.log(level, "stream %r has failed: %s", self._harness.name, text)

    def _replace_lock(self, next_lock: str | None, **changes: Any) -> None:  # noqa: ANN401
        """Record that the query with the record's lock has stopped."""
        lock = self._record.lock
        self._report(lock=next_lock, **changes)
        delete_lock(lock)

    def _report(self, **changes: Any) -> None:  # noqa: ANN401
        """Store the record with some changes. Raises StaleLease."""
        self._record = replace(self._record, **changes)
        write_leased(self._delivery, self._backend.admin.stream_report, self._record)
