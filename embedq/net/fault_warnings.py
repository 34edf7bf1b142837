"""The warnings that a listener logs about clients that violate its protocol."""

from __future__ import annotations

import logging
import re
from typing import Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError, StoreFailed, StoreFull
from embedq.support.printable import escape_controls
from embedq.telemetry.log_entries import LogEntry

_MAX_FAULT_WARNINGS: Final = 32
_MAX_FAULT_CHARS: Final = 300
_LOGGED_ELSEWHERE: Final = frozenset(
    {"defect", EmbedqError.code, StoreFailed.code, StoreFull.code}
)
#: The invalid input at the end of a fault's text. It can contain credentials.
_HEX_DUMP: Final = r" \([0-9a-f]{2}( [0-9a-f]{2})*\)$"


class FaultWarnings:
    """Logs the first fault of each kind for one listener."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._warned: set[str] = set()

    def warn_once(self, url: str, peer: str, code: str, text: str) -> None:
        """Log that the listener at `url` has disconnected `peer`, unless `code` was logged."""
        warned, events = self._warned, self._backend.events
        if code in warned or code in _LOGGED_ELSEWHERE or len(warned) >= _MAX_FAULT_WARNINGS:
            return
        warned.add(code)
        fault = re.sub(_HEX_DUMP, "", f"{code}: {text}" if text else str(code))
        if events.hide is not None:
            fault = events.hide(fault)
        message = (
            f"listener {url} disconnected {peer}: {fault[:_MAX_FAULT_CHARS]}. "
            "Further faults of this kind are counted in the listener's stats, without a warning"
        )
        events.log(LogEntry("embedq.net", logging.WARNING, escape_controls(message)))
