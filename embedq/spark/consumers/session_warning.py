"""The warning in the status of a job that cannot get a Spark session."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.redaction.redaction import safe_redactor
from embedq.errors import EmbedqError
from embedq.storage import job_state_keys
from embedq.support import spark_errors
from embedq.workers.calling.invocation import Invocation
from embedq.workers.outcomes import describe_error

_MAX_ERROR_BYTES: Final = 1_000
_KEY_PREFIX: Final = job_state_keys.warning(job_state_keys.NO_SESSION)


def set_session_warning(backend: Backend, run: Invocation, error: Exception | None) -> None:
    """Replace the warning of a job, or remove it if `error` is None. Stores only a change."""
    if not run.route.job:
        return
    lease = run.leases[0]
    queue = run.deliveries[0].queue
    with suppress(EmbedqError):  # the warning must not affect the call
        stored = backend.admin.job_journal(lease.seq).state.attempts
        records = {key: n for key, n in stored.items() if not key.startswith(_KEY_PREFIX)}
        if error is not None:
            records[_KEY_PREFIX + _describe(backend, error)] = 0
        if records != stored:
            backend.admin.job_save_observations(queue, lease.seq, lease.counter, [], records)


def _describe(backend: Backend, error: Exception) -> str:
    """Return the redacted error as one line."""
    info = describe_error(error, backend.limits, backend.redact)
    text = safe_redactor(backend.redact)(info.message) or info.type
    if spark_errors.has_spark_format(info.type, text):
        text = spark_errors.summarize(text, _MAX_ERROR_BYTES)
    return " ".join(text.split())[:_MAX_ERROR_BYTES].removesuffix(".")
