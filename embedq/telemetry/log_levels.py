"""The values of the `job_logs` option."""

from __future__ import annotations

from typing import Final

from embedq.errors import invalid_value

OFF: Final = "off"
#: The numbers of `logging`, which this module does not import.
LEVELS: Final = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}


def parse_log_level(value: object, label: str) -> str:
    """Return the lowercase name of a level or "off", or raise InvalidOption."""
    name = value.strip().lower() if isinstance(value, str) else ""
    if name not in LEVELS and name != OFF:
        hint = 'pass the lowest level to store as a str, such as "info", or "off" for none'
        raise invalid_value(label, value, f"one of {', '.join(LEVELS)} or {OFF}", hint)
    return name
