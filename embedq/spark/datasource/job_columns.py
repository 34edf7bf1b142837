"""Row-by-row decoding for the job columns of the history."""

from __future__ import annotations

from typing import Final

import msgspec

from embedq.broker.jobs.schedules import TICK_HEADER
from embedq.envelope.headers import decode_headers
from embedq.storage.rows import REDRIVEN_FROM

#: The header that `replay` adds to a copy.
REPLAYED_FROM: Final = "replayed-from"

_STEP_RUNS: Final = msgspec.json.Decoder(list[tuple[int, str, str, int]])
_TICK_DIGITS: Final = 14  # a larger value is not a valid timestamp


def read_steps(value: bytes) -> list[tuple[str, str, float]] | None:
    """Return the name, outcome and seconds of each step run, in the order of their starts."""
    try:
        runs = sorted(_STEP_RUNS.decode(value))
    except (msgspec.MsgspecError, UnicodeDecodeError):  # corrupt rows read as NULL
        return None
    # A clock adjustment can make a duration negative.
    return [(name, outcome, max(ms, 0) / 1000) for _, name, outcome, ms in runs]


def read_tick(value: bytes) -> int | None:
    """Return the time in ms for which a schedule enqueued a call, given its stored headers."""
    try:
        headers = decode_headers(value)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
    if REDRIVEN_FROM in headers or REPLAYED_FROM in headers:
        return None  # a copy keeps the header, but is due when it is put
    tick = headers.get(TICK_HEADER, "")
    return int(tick) if tick.isdecimal() and len(tick) <= _TICK_DIGITS else None
