"""Removal of secrets from error text before it is stored or displayed."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from typing import Final

from embedq.errors import InvalidOption, short_repr
from embedq.limits import LIMITS, Limits
from embedq.message import ErrorInfo

Redact = Callable[[str], str]
#: The replacement for each match.
HIDDEN: Final = "[hidden]"
_log = logging.getLogger("embedq")


class Patterns:
    """A redaction function built from regular expressions."""

    def __init__(self, texts: Sequence[str], what: str = "redact") -> None:
        """Compile the patterns. An invalid one raises InvalidOption for the option `what`."""
        self.texts = tuple(texts)
        self._compiled = [_compile(text, what) for text in texts]

    def __call__(self, text: str) -> str:
        """Return `text` with every match replaced by "[hidden]"."""
        for pattern in self._compiled:
            text = pattern.sub(HIDDEN, text)
        return text

    def __repr__(self) -> str:
        return f"Patterns({list(self.texts)})"


def _compile(text: str, what: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except (re.error, OverflowError, RecursionError) as error:
        raise InvalidOption(
            f"{what}={short_repr(text)} is not a valid regular expression: {error}",
            hint="use the syntax of Python's re module; in TOML, put patterns in single quotes",
            argument=what,
        ) from error


def safe_redactor(redact: Redact | None) -> Redact:
    """Wrap `redact` so that the entire text is hidden if it raises."""
    if redact is None:
        return str

    def hide(text: str) -> str:
        try:
            return str(redact(text))
        except Exception:  # noqa: BLE001  # application code
            _log.exception("the redact= function failed; hiding the entire text")
            return "(hidden: the redact= function failed)"

    return hide


def redact_error(error: ErrorInfo | None, redact: Redact | None) -> ErrorInfo | None:
    """Return the error with its message and traceback redacted."""
    if error is None or redact is None:
        return error
    hide = safe_redactor(redact)
    limit = max(LIMITS.error_bytes, len(error.encode()))  # a broker may allow larger errors
    return ErrorInfo.capped(error.type, hide(error.message), hide(error.traceback), limit=limit)


def encode_error(
    error: ErrorInfo | None, redact: Redact | None, limits: Limits | None = None
) -> bytes | None:
    """Redact an error and encode it. The host passes its `limits`, to truncate what it stores."""
    error = redact_error(error, redact)
    if error is None:
        return None
    encoded = error.encode()
    if limits is None or len(encoded) <= limits.error_bytes:
        return encoded
    limit = limits.error_bytes
    return ErrorInfo.capped(error.type, error.message, error.traceback, limit=limit).encode()
