"""Logging of unexpected exceptions, and their conversion to errors for sessions."""

from __future__ import annotations

import logging
from asyncio import Future
from typing import TypeVar

from embedq.errors import EmbedqError, NotRunning

T = TypeVar("T")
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


def result_or_error(future: Future[T]) -> T | EmbedqError:
    """Return the result of a finished future, or its exception as an EmbedqError."""
    if future.cancelled():
        return as_error(None)
    error = future.exception()
    return future.result() if error is None else as_error(error)
