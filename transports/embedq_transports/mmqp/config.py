"""Reads the original server's queue_config.json."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from embedq.errors import EmbedqError, InvalidOption, short_repr
from embedq.names import check_queue_name, from_wire
from embedq.support.textfile import read_text

#: The mode concerns delayed messages, which no request can create. As in the original, it has no
#: effect.
MODES: Final = ("Read", "Push")
_HINT: Final = 'use a JSON list of {"name": "...", "pending_mode": "Read"}'
_MAX_FILE_BYTES: Final = 8 << 20


def read_queues(path: str) -> tuple[str, ...]:
    """Return the distinct queue names in a file, in order and converted with from_wire.

    Raises InvalidOption if the file is unreadable or invalid.
    """
    try:
        text = read_text(path, "queue configuration", max_bytes=_MAX_FILE_BYTES)
        entries = msgspec.json.decode(text)
    except InvalidOption as error:
        raise InvalidOption(error.message, hint=error.hint, argument="config") from error
    except (msgspec.DecodeError, RecursionError) as error:
        raise _invalid(path, str(error)) from error
    if not isinstance(entries, list):
        raise _invalid(path, "expected a list")
    return tuple(
        dict.fromkeys(_name(path, number, entry) for number, entry in enumerate(entries, 1))
    )


def _name(path: str, number: int, entry: object) -> str:
    if not isinstance(entry, Mapping):
        raise _invalid(path, f"entry {number}: expected an object")
    for key in ("name", "pending_mode"):
        if not isinstance(entry.get(key), str):
            raise _invalid(path, f"entry {number}: {key!r} must be a string")
    if entry["pending_mode"] not in MODES:
        mode = short_repr(entry["pending_mode"])
        raise _invalid(path, f"entry {number}: pending_mode must be one of {MODES}, got {mode}")
    name = from_wire(entry["name"].encode("utf-8", "surrogatepass"))
    try:
        check_queue_name(name)
    except EmbedqError as error:
        raise _invalid(path, f"entry {number}: {error.message}") from error
    return name


def _invalid(path: str, reason: str) -> InvalidOption:
    return InvalidOption(
        f"{short_repr(path, 200)} is not a valid queue configuration: {reason}",
        hint=_HINT,
        argument="config",
    )
