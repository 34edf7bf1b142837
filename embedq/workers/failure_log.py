"""Log failed attempts with a redacted traceback, at a limited rate."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.dispositions import ACK, Disposition, Nack, Rejected
from embedq.broker.redaction import safe_redactor
from embedq.broker.state import Lease
from embedq.message import ErrorInfo
from embedq.support.printable import escape_controls
from embedq.workers.spec import ConsumerSpec

_log = logging.getLogger("embedq.attempts")

#: Each consumer logs at most `MAX_RECORDS` failures per `WINDOW_S` seconds in each process.
MAX_RECORDS: Final = 20
WINDOW_S: Final = 10.0


def write_record(text: str, fields: Mapping[str, object]) -> None:
    """Write one record to the `embedq.attempts` logger."""
    _log.warning("%s", escape_controls(text, keep="\n\t"), extra={"embedq": dict(fields)})


class FailureLog:
    """Logs the failed attempts of one consumer. Thread-safe."""

    def __init__(self, backend: Backend, spec: ConsumerSpec) -> None:
        #: A worker process replaces this to forward its records to the application.
        self.write: Callable[[str, Mapping[str, object]], None] = write_record
        self._backend = backend
        self._spec = spec
        self._lock = threading.Lock()
        self._window_end = -math.inf
        self._records = 0
        self._suppressed = 0

    def record(self, settlements: Sequence[tuple[Lease, Disposition]]) -> None:
        """Log the failures of one handler call, before they can be settled.

        A batch prints each distinct traceback once.
        """
        previous = None
        for lease, outcome in settlements:
            if outcome is ACK or not isinstance(outcome, Nack | Rejected):
                continue
            if not lease.is_held:  # Cancelled or purged, so this outcome will be ignored.
                continue
            # A deliberate Reject without an exception is logged by the `dead` event only.
            if isinstance(outcome, Nack) or outcome.error is not None:
                with suppress(Exception):  # A broken log handler must not prevent settlement.
                    if self._admit():
                        self._log_failure(lease, outcome, with_traceback=outcome.error != previous)
                        previous = outcome.error

    def flush(self) -> None:
        """Log how many failures the rate limit has suppressed, if any."""
        with self._lock:
            count, self._suppressed = self._suppressed, 0
        if count:
            self._write(f"had {count} more failed attempts that were not logged", suppressed=count)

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
            self._write(f"is failing often; logging {MAX_RECORDS} failures per {WINDOW_S:g} s")
        return position <= MAX_RECORDS

    def _log_failure(
        self, lease: Lease, outcome: Nack | Rejected, *, with_traceback: bool
    ) -> None:
        id_ = self._backend.ids.encode(lease.seq)
        delay_s = outcome.delay_s if isinstance(outcome, Nack) else None
        total = f" of {lease.max_attempts}" if lease.max_attempts else ""
        retry = "no further retries" if delay_s is None else f"next retry in {delay_s:.1f} s"
        text = f"failed attempt {lease.attempt}{total} for message {id_}; {retry}"
        if outcome.error is not None:
            text += "\n" + self._format(outcome.error, with_traceback=with_traceback)
        name = self._spec.handler_name(lease.message.body)
        self._write(text, name, id=id_, attempt=lease.attempt, delay_s=delay_s)

    def _format(self, error: ErrorInfo, *, with_traceback: bool) -> str:
        redact = safe_redactor(self._backend.redact)
        summary = f"{error.type}: {redact(error.message)}"
        if with_traceback and error.traceback:
            frames = redact(error.traceback).rstrip()
            return f"Traceback (most recent call last):\n{frames}\n{summary}"
        return summary

    def _write(self, text: str, name: str = "", /, **fields: object) -> None:
        spec = self._spec
        self.write(
            f"queue {spec.queue!r}, group {spec.group!r}: {name or spec.name} {text}",
            {"queue": spec.queue, "group": spec.group, "consumer": spec.name, **fields},
        )
