"""The errors of requests that end without a result from the host."""

from __future__ import annotations

from typing import TypeVar

from embedq.errors import EmbedqError, HostGone, copy_error

E = TypeVar("E", bound=Exception)


def with_unknown_outcome(error: E) -> E:
    """Return a copy that says that the request may have taken effect."""
    copied = copy_error(error)
    if isinstance(copied, EmbedqError) and not is_outcome_unknown(copied):
        copied.args = (f"{copied.message}; the request was sent, so its outcome is unknown",)
        copied.details["outcome"] = "unknown"
        if not isinstance(copied, HostGone):
            copied.hint = "; ".join(filter(None, [HostGone.hint, copied.hint]))
    return copied


def is_outcome_unknown(error: EmbedqError) -> bool:
    """Return whether an error is a result of `with_unknown_outcome`."""
    return error.details.get("outcome") == "unknown"
