"""The values of the `job_logs` option."""

from __future__ import annotations

from typing import Final

from embedq.errors import InvalidOption, short_repr

OFF: Final = "off"
#: The numbers of `logging`, which this module does not import.
LEVELS: Final = {"debug": 10, "info": 20, "warning": 30, "error": 40, "critical": 50}


def parse_log_level(value: object, label: str) -> str:
    """Return the lowercase name of a level or "off", or raise InvalidOption."""
    name = value.strip().lower() if isinstance(value, str) else ""
    if name not in LEVELS and name != OFF:
        raise InvalidOption(
            f"{label} must be one of {', '.join(LEVELS)} or {OFF}, got {short_repr(value)}",
            hint='pass the lowest level to store as a str, such as "info", or "off" for none',
            argument=label,
        )
    return name
