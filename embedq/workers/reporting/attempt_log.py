"""Log the outcome of each attempt: one record, from the process that ran the handler."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from embedq.broker.backend import Backend
from embedq.broker.dispositions import (
    Ack,
    Disposition,
    Nack,
    Rejected,
    Released,
    Snoozed,
    Suspended,
)
from embedq.broker.redaction.redaction import safe_redactor
from embedq.broker.state import Lease
from embedq.decisions import DeliveryOutcome
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.limits import LIMITS
from embedq.message import ErrorInfo
from embedq.support.locks import new_lock
from embedq.support.printable import escape_controls
from embedq.support.spark_errors import OMISSION, has_spark_format, headline
from embedq.telemetry.log_entries import LogEntry, format_error
from embedq.telemetry.propagation import common_headers, context_with, current_headers
from embedq.workers.calling.invocation import Invocation
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.hooks.hooks import Hooks
from embedq.workers.outcomes import describe_error

_failures = logging.getLogger("embedq.attempts")
_jobs = logging.getLogger("embedq.jobs")

#: Each consumer logs at most `MAX_RECORDS` warnings per `WINDOW_S` seconds in each process.
MAX_RECORDS: Final = 20
WINDOW_S: Final = 10.0
_SUMMARY_CHARS: Final = 200


def logs_info() -> bool:
    """Return whether this process logs the INFO records of attempts."""
    return _jobs.isEnabledFor(logging.INFO) or _failures.isEnabledFor(logging.INFO)


class LogForwarding(NamedTuple):
    """How a worker process sends its records to the application."""

    send: Callable[[LogEntry], object]
    #: The result of `logs_info` in the application.
    logs_info: bool


class AttemptLog:
    """Logs the attempts of one consumer. Thread-safe."""

    def __init__(
        self,
        backend: Backend,
        spec: ConsumerSpec,
        hooks: Hooks | None = None,
        forwarding: LogForwarding | None = None,
    ) -> None:
        self._hooks = hooks or Hooks()
        self._forwarding = forwarding
        #: Returns whether `record` must also be called for a successful attempt.
        self.wants_all: Callable[[], bool]
        if spec.router is None:
            self.wants_all = bool
        elif forwarding is None:
            self.wants_all = partial(_jobs.isEnabledFor, logging.INFO)
        else:
            self.wants_all = partial(bool, forwarding.logs_info)
        self._backend = backend
        self._spec = spec
        self._lock = new_lock()
        self._window_end = -math.inf
        self._records = 0
        self._suppressed = 0
        #: The handlers whose interruption has been explained.
        self._explained: set[str] = set()

    def _write(self, entry: LogEntry, error: BaseException | None) -> None:
        if self._forwarding is None:
            entry.write(error)
        else:
            self._forwarding.send(replace(entry, context=current_headers(self._hooks.variables)))

    def _logs_info(self) -> bool:
        return logs_info() if self._forwarding is None else self._forwarding.logs_info

    def record(
        self,
        invocation: Invocation,
        settlements: Sequence[tuple[Lease, Disposition]],
        seconds: float,
    ) -> None:
        """Log one handler call before it is settled. A batch prints each traceback once."""
        if invocation.is_interrupted and invocation.cancel_reason != "forced":
            with suppress(Exception):  # A broken log handler must not prevent settlement.
                self._explain_interruption(invocation, settlements, seconds)
        write: Callable[..., object] = self._record
        if invocation.cancel_reason == "forced":  # A client may not know yet that its lease ended.
            write = self._record_forced
        if invocation.sentry_scopes is not None:
            write = partial(invocation.sentry_scopes.call, write)
        if variables := self._hooks.variables:
            headers = common_headers([lease.message.headers for lease in invocation.leases])
            context_with(variables, headers).run(write, invocation, settlements, seconds)
        else:
            write(invocation, settlements, seconds)

    def _record(
        self,
        invocation: Invocation,
        settlements: Sequence[tuple[Lease, Disposition]],
        seconds: float,
    ) -> None:
        exception, invocation.error = invocation.error, None
        previous, logged = None, False
        for lease, outcome in settlements:
            with suppress(Exception):  # A broken log handler must not prevent settlement.
                if isinstance(outcome, Released) and outcome.error is not None and lease.is_held:
                    logged = True
                    self._log_store_failure(lease, outcome.error, outcome.delay_s, seconds)
                    continue
                # The outcome of a lost lease, as after a cancellation, will be ignored.
                if not (isinstance(outcome, Nack | Rejected) and lease.is_held):
                    if self.wants_all():
                        logged = True  # This record also stands for an ignored exception.
                        self._log_job(lease, outcome, seconds)
                    continue
                logged, attempt = True, _Attempt(self._backend, self._spec, lease, seconds)
                if isinstance(outcome, Rejected):
                    self._write(attempt.final(outcome), self._original(exception, outcome))
                elif self._admit():
                    entry = attempt.retried(outcome, invocation, brief=outcome.error == previous)
                    self._write(entry, None)
                    previous = outcome.error
                elif self._logs_info():
                    self._write(attempt.retried(outcome, invocation, logging.INFO), None)
        if not logged and invocation.leases:
            with suppress(Exception):
                if self.wants_all():
                    self._log_suspended(invocation, seconds)
                self._log_ignored(invocation, exception, seconds)

    def _log_store_failure(
        self, lease: Lease, error: ErrorInfo, delay_s: float, seconds: float
    ) -> None:
        if not self._admit():
            return
        attempt = _Attempt(self._backend, self._spec, lease, seconds)
        summary = _summary((error.type, error.message, ""))
        text = (
            f"{_prefix(self._spec, attempt.name)} could not use the database for message "
            f"{attempt.id}; retrying in {delay_s:g} s without using an attempt: {summary}"
        )
        fields = attempt.fields | {"error": summary}
        entry = LogEntry(
            _failures.name, logging.WARNING, text, "handler_failed", fields, job=attempt.job
        )
        self._write(entry, None)

    def _log_suspended(self, invocation: Invocation, seconds: float) -> None:
        for delivery in invocation.deliveries:
            if isinstance(delivery.disposition, Suspended):
                self._log_job(delivery.lease, delivery.disposition, seconds)

    def _explain_interruption(
        self,
        invocation: Invocation,
        settlements: Sequence[tuple[Lease, Disposition]],
        seconds: float,
    ) -> None:
        """Log, once for each handler, why its return has not acknowledged a message."""
        lease = next((each for each, outcome in settlements if _is_unfinished(outcome)), None)
        if lease is None or not lease.is_held:
            return
        attempt = _Attempt(self._backend, self._spec, lease, seconds)
        with self._lock:
            if attempt.name in self._explained:
                return
            self._explained.add(attempt.name)
        effect = "is released" if invocation.cancel_reason == "drain" else "has timed out"
        remedy = "if it has finished its work, call delivery.ack() before it returns"
        if attempt.job:
            remedy = "to keep its progress, pass the remaining work to embedq.continue_as()"
        elif invocation.batch is not None:
            remedy = "call batch.ack(index) for each message that it has finished"
        text = (
            f"{_prefix(self._spec, attempt.name)} returned after it had seen `cancelled`, so it "
            f"counts as interrupted and message {attempt.id} {effect}; {remedy}"
        )
        entry = LogEntry(
            _failures.name, logging.WARNING, text, "", attempt.fields, job=attempt.job
        )
        self._write(entry, None)

    def _log_job(self, lease: Lease, outcome: Disposition, seconds: float) -> None:
        if isinstance(outcome, Released) and outcome.unstarted:
            return
        word = (
            _outcome_name(outcome)
            if lease.is_held or isinstance(outcome, Suspended)
            else "cancelled"
        )
        attempt = _Attempt(self._backend, self._spec, lease, seconds)
        verb = word if word == "succeeded" else f"was {word}"
        if word == "cancelled":  # The worker knows only that the lease has ended.
            verb = "was cancelled or lost its lease, and ended"
        text = f"job {attempt.name} {verb} after {_duration(seconds)} ({attempt.id})"
        fields = attempt.fields | {"outcome": word}
        self._write(LogEntry(_jobs.name, logging.INFO, text, "", fields, job=attempt.job), None)

    def _record_forced(self, invocation: Invocation, _: object, seconds: float) -> None:
        if not self.wants_all():
            return
        attempt = _Attempt(self._backend, self._spec, invocation.leases[0], seconds)
        text = f"job {attempt.name} was cancelled after {_duration(seconds)} ({attempt.id})"
        fields = attempt.fields | {"outcome": "cancelled"}
        with suppress(Exception):  # A broken log handler must not prevent settlement.
            self._write(
                LogEntry(_jobs.name, logging.INFO, text, "", fields, job=attempt.job), None
            )

    def _log_ignored(
        self, invocation: Invocation, exception: BaseException | None, seconds: float
    ) -> None:
        """Log a timeout or exception that did not fail the attempt, as after an explicit ack."""
        attempt = _Attempt(self._backend, self._spec, invocation.leases[0], seconds)
        if invocation.cancel_reason == "timeout":
            timeout_s = invocation.route.timeout
            text = f"exceeded its timeout of {timeout_s} s for message {attempt.id}"
            level, event = logging.WARNING, "handler_timeout"
            fields: dict[str, object] = {"timeout_s": timeout_s}
        elif exception is not None and self._logs_info():
            info = describe_error(exception)
            message = self._spec.redactor(attempt.body)(info.message)
            error = _summary((info.type, safe_redactor(self._backend.redact)(message), ""))
            text = f"raised {error} after message {attempt.id} was settled"
            level, event, fields = logging.INFO, "handler_failed", {"error": error}
        else:
            return
        text = f"{_prefix(self._spec, attempt.name)} {text}"
        fields = attempt.fields | fields
        self._write(LogEntry("embedq", level, text, event, fields, job=attempt.job), None)

    def _original(self, raised: BaseException | None, outcome: Rejected) -> BaseException | None:
        """Return the exception of an outcome, unless it may hold secrets or its text is huge."""
        if raised is None or self._backend.redact is not None or self._spec.hides_arguments():
            return None
        if isinstance(raised, DeliveryOutcome):
            raised = raised.__cause__ or raised.__context__ or raised
        info = describe_error(raised, self._backend.limits)
        # A log handler may keep the record, and with it an exception of any size.
        is_small = len(info.message.encode()) < LIMITS.error_bytes // 4
        is_whole = not (has_spark_format(info.type, info.message) and OMISSION in info.message)
        return raised if is_small and is_whole and info == outcome.error else None

    def flush(self) -> None:
        """Log how many warnings the rate limit has suppressed, if any."""
        with self._lock:
            count, self._suppressed = self._suppressed, 0
        if count:
            self._warn(f"had {count} more failed attempts that were not logged", suppressed=count)

    def _admit(self) -> bool:
        now = self._backend.monotonic()
        with self._lock:
            if now >= self._window_end:
                self._window_end, self._records = now + WINDOW_S, 0
            self._records += 1
            position = self._records
            self._suppressed += position > MAX_RECORDS
        if position == 1:
            self.flush()
        elif position == MAX_RECORDS + 1:
            self._warn(f"is failing often; logging {MAX_RECORDS} failures per {WINDOW_S:g} s")
        return position <= MAX_RECORDS

    def _warn(self, text: str, **fields: object) -> None:
        spec = self._spec
        fields = {"queue": spec.queue, "group": spec.group, "consumer": spec.name, **fields}
        text = f"{_prefix(spec, spec.name)} {text}"
        self._write(LogEntry(_failures.name, logging.WARNING, text, "", fields), None)


class _Attempt:
    """Builds the record of one attempt. It has the fields of the event that it stands for."""

    def __init__(self, backend: Backend, spec: ConsumerSpec, lease: Lease, seconds: float) -> None:
        self.body = lease.message.body
        self.name = spec.handler_name(self.body)
        self.job = "" if spec.router is None else self.name
        self.id = (lease.ids or backend.ids).encode(lease.seq)
        self.fields: dict[str, object] = {
            "queue": spec.queue,
            "group": spec.group,
            "consumer": spec.name,
            "handler": self.name,
            "id": self.id,
            "seq": lease.seq,
            "attempt": lease.attempt,
            "max_attempts": lease.max_attempts,
            "duration_s": seconds,
        }
        self._spec = spec
        self._lease = lease
        self._seconds = seconds
        self._hide = safe_redactor(backend.redact)

    def retried(
        self,
        outcome: Nack,
        invocation: Invocation,
        level: int = logging.WARNING,
        *,
        brief: bool = False,
    ) -> LogEntry:
        error = self._error(outcome)
        text = f"{self._failed(self._lease.max_attempts)}; next retry in {outcome.delay_s:.1f} s"
        if error is not None and level == logging.INFO:
            text += f" ({_summary(error)})"
        elif error is not None:
            text += "\n" + format_error(*error[:2], "" if brief else error[2])
        event = "handler_failed"
        fields = {"outcome": "retrying", "delay_s": outcome.delay_s, "error": _summary(error)}
        if outcome.outcome is Outcome.TIMED_OUT:
            event, fields["timeout_s"] = "handler_timeout", invocation.route.timeout
        return LogEntry(_failures.name, level, text, event, self.fields | fields, job=self.job)

    def final(self, outcome: Rejected) -> LogEntry:
        detail = self._hide(outcome.detail)
        error = self._error(outcome) or ("embedq.decisions.Reject", detail, "")
        if outcome.reason is Reason.MAX_ATTEMPTS:
            text = self._failed(self._lease.max_attempts)
            detail = f"{detail}: {_summary(error)}"
            cause = _summary(error)
        else:  # The attempt limit did not apply.
            text, cause = self._failed(0), detail.partition("\n")[0]
        text += f"; no further retries, dead-lettered: {outcome.reason} ({cause})"
        fields = {"outcome": "failed", "delay_s": None, "error": _summary(error)}
        fields |= {"reason": str(outcome.reason), "detail": detail}
        level = logging.WARNING if outcome.deliberate else logging.ERROR
        return LogEntry(
            _failures.name, level, text, "dead", self.fields | fields, error, job=self.job
        )

    def _failed(self, limit: int) -> str:
        return (
            f"{_prefix(self._spec, self.name)} failed attempt {self._lease.attempt}"
            f"{f' of {limit}' if limit else ''} for message {self.id} "
            f"after {_duration(self._seconds)}"
        )

    def _error(self, outcome: Nack | Rejected) -> tuple[str, str, str] | None:
        error = outcome.error
        if error is None:
            return None
        return (error.type, self._hide(error.message), self._hide(error.traceback))


def _prefix(spec: ConsumerSpec, name: str) -> str:
    return f"queue {spec.queue!r}, group {spec.group!r}: {escape_controls(name)}"


def _summary(error: tuple[str, str, str] | None) -> str:
    if error is None:
        return ""
    first_line = headline(*error[:2]).partition("\n")[0][:_SUMMARY_CHARS]
    return f"{escape_controls(error[0])}: {first_line}"


def _is_unfinished(outcome: Disposition) -> bool:
    if isinstance(outcome, Nack | Rejected):
        return outcome.outcome is Outcome.TIMED_OUT
    return isinstance(outcome, Released)


def _outcome_name(outcome: Disposition) -> str:
    if isinstance(outcome, Suspended):
        return outcome.outcome
    if isinstance(outcome, Snoozed):
        return "snoozed"
    return "succeeded" if isinstance(outcome, Ack) else "released"


def _duration(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"
