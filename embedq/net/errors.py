"""X."""

from __future__ import annotations

import logging

from embedq.errors import EmbedqError, NotRunning

_log = logging.getLogger("embedq.net")


def log_callback_error() -> None:
    """Log the exception being handled, so that the caller can run the remaining callbacks."""
    _log.exception("unexpected error in a listener callback")


def as_error(error: BaseException | None) -> EmbedqError:
    """Return an error for a session. None: it was cancelled, because the listener stops."""
    if isinstance(error, EmbedqError):
        return error
    if error is None:
        return NotRunning("the listener is stopping")
    _log.error("an operation of a listener failed", exc_info=error)
    return EmbedqError(f"an operation failed: {type(error).__name__}")
