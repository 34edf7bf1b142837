"""Logging of unexpected exceptions, and their conversion to errors for sessions."""

from __future__ import annotations

import logging

from embedq.errors import EmbedqError, NotRunning

_log = logging.getLogger("embedq.net")


def log_callback_error() -> None:
    """Log the exception being handled, so that the caller can run the remaining callbacks."""
    _log.exception("unexpected error in a listener callback")


def as_error(error: BaseException | None) -> EmbedqError:
    """Convert an exception to an EmbedqError. None means cancelled during shutdown."""
    if isinstance(error, EmbedqError):
        return error
    if error is None:
        return NotRunning("the listener is stopping")
    _log.error("unexpected error in a listener operation", exc_info=error)
    return EmbedqError(f"internal error ({type(error).__name__}); see the server log")
