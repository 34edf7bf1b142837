"""The host's log records for failures that no worker has logged, such as a crash."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from embedq.broker.core import Core, NamedGroup
from embedq.broker.jobs.calls import job_name
from embedq.broker.redaction.redaction import safe_redactor
from embedq.broker.state import GroupState
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import EmbedqError
from embedq.message import ErrorInfo
from embedq.storage.ops import MoveToDead
from embedq.storage.read import queries
from embedq.telemetry.log_entries import LogEntry

_log = logging.getLogger("embedq")


def is_logging(engine: Core) -> bool:
    """Return whether the record of a dead letter can have a receiver."""
    return _log.isEnabledFor(logging.ERROR) or bool(engine.events.log_targets)


def log_dead_letter(
    engine: Core, group: GroupState, op: MoveToDead, detail: str, job: str
) -> None:
    """Log a dead letter: as an ERROR if its last attempt failed, and otherwise as a WARNING."""
    error = None
    if (
        op.reason is Reason.CRASHED
        or (op.outcome is Outcome.TIMED_OUT and op.error is not None)
        or (job and op.reason is Reason.MAX_ATTEMPTS)
    ):
        info = ErrorInfo("JobFailed", detail) if op.error is None else ErrorInfo.decode(op.error)
        hide = safe_redactor(engine.redact)
        error = (info.type, hide(info.message), hide(info.traceback))
    detail = safe_redactor(engine.redact)(detail)
    text = f"was dead-lettered: {op.reason} ({detail})"
    fields = {"reason": str(op.reason), "detail": detail}
    _write(engine, group, op.seq, text, "dead", fields, job=job, error=error)


def log_expiry(engine: Core, group: NamedGroup, seq: int, detail: str, job: str) -> None:
    """Log a message that was dead-lettered because it expired."""
    if _log.isEnabledFor(logging.WARNING):
        text = f"was dead-lettered: {Reason.EXPIRED} ({detail})"
        fields = {"reason": str(Reason.EXPIRED), "detail": detail}
        _write(engine, group, seq, text, "dead", fields, job=job)


def log_crash(
    engine: Core,
    group: GroupState,
    seq: int,
    limit: int,
    *,
    attempt: int,
    crashes: int,
    cause: str,
) -> None:
    """Log a crashed attempt that will be retried. A `limit` of 0 means unlimited attempts."""
    if _log.isEnabledFor(logging.WARNING):
        cause = safe_redactor(engine.redact)(cause)
        text = (
            f"was in {_attempt(attempt, limit)} when its process died: {cause}; "
            "retrying it in isolation"
        )
        fields = {"attempt": attempt, "crashes": crashes, "cause": cause}
        _write(engine, group, seq, text, "crashed_delivery", fields)


def log_kill(
    engine: Core, group: GroupState, seq: int, limit: int, *, attempt: int, timeout_s: float
) -> None:
    """Log an attempt that will be retried after its worker was killed for a timeout."""
    if _log.isEnabledFor(logging.WARNING):
        text = (
            f"exceeded its timeout of {timeout_s} s in {_attempt(attempt, limit)}, "
            "and its worker was killed"
        )
        fields = {"attempt": attempt, "timeout_s": timeout_s, "consumer": ""}
        _write(engine, group, seq, text, "handler_timeout", fields)


def _attempt(attempt: int, limit: int) -> str:
    return f"attempt {attempt} of {limit}" if limit else f"attempt {attempt}"


def _write(
    engine: Core,
    group: NamedGroup,
    seq: int,
    text: str,
    event: str,
    fields: Mapping[str, object],
    *,
    job: str | None = None,
    error: tuple[str, str, str] | None = None,
) -> None:
    if job is None:
        job = job_of_message(engine, group, seq)
    queue, id_ = group.queue.name, engine.ids.encode(seq)
    subject = f"message {id_} of job {job}" if job else f"message {id_}"
    place = f"queue {queue!r}, group {group.name!r}" if group.name else f"queue {queue!r}"
    engine.events.log(
        LogEntry(
            _log.name,
            logging.WARNING if error is None else logging.ERROR,
            f"{place}: {subject} {text}",
            event,
            {"queue": queue, "group": group.name, "id": id_, "seq": seq, "handler": job, **fields},
            error,
            job=job,
        )
    )


def job_of_message(engine: Core, group: NamedGroup, seq: int) -> str:
    """Return the name of the job that a message or dead letter calls, or ""."""
    try:
        body = engine.store.query(lambda db: queries.call_body(db, group.queue.id, seq))
        return job_name(body)[:255]
    except EmbedqError:  # The change that is being logged is already committed.
        return ""
