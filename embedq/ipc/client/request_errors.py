"""The errors of requests that end without a result from the host."""

from __future__ import annotations

import copy
from typing import TypeVar

from embedq.errors import EmbedqError, HostGone

E = TypeVar("E", bound=Exception)


def new_error(error: E) -> E:
    """Return a copy for one caller. A shared exception would collect the frames of all callers."""
    copied = copy.copy(error)
    if error.__cause__ is not None:
        copied.__cause__ = error.__cause__
    if isinstance(copied, EmbedqError):
        copied.details = dict(copied.details)
    return copied


def with_unknown_outcome(error: E) -> E:
    """Return a copy that says that the request may have taken effect."""
    copied = new_error(error)
    if isinstance(copied, EmbedqError) and not is_outcome_unknown(copied):
        copied.args = (f"{copied.message}; the request was sent, so its outcome is unknown",)
        copied.details["outcome"] = "unknown"
        if not isinstance(copied, HostGone):
            copied.hint = "; ".join(filter(None, [HostGone.hint, copied.hint]))
    return copied


def is_outcome_unknown(error: EmbedqError) -> bool:
    """Return whether an error is a result of `with_unknown_outcome`."""
    return error.details.get("outcome") == "unknown"
