"""A temporary view of the delivery table that closes the deliveries of exited processes."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Container
from functools import cache
from typing import Final, Literal

from embedq.lifecycle import Outcome
from embedq.message import ErrorInfo

#: The state of all open deliveries of a session, or the fencing tokens of those that started.
SessionProgress = Literal["running", "interrupted"] | Container[int]

INTERRUPTED: Final = ErrorInfo(
    "Interrupted",
    "no host is running, and no local process holds this attempt; the next process that opens the "
    "database records its outcome",
)
_STATE: Final = (
    "CASE WHEN ended IS NULL THEN "
    "delivery_state((SELECT token FROM main.session WHERE id=d.session),counter) END"
)
_VIEW: Final = f"""
CREATE TEMP VIEW delivery AS SELECT seq,grp,attempt,epoch,counter,crashes,session,started,
  CASE {_STATE} WHEN 'interrupted' THEN started ELSE ended END AS ended,
  CASE {_STATE} WHEN 'interrupted' THEN {Outcome.CRASHED:d} ELSE outcome END AS outcome,
  due, closed,
  CASE {_STATE} WHEN 'interrupted' THEN x'{INTERRUPTED.encode().hex()}' ELSE error END AS error
FROM main.delivery d WHERE {_STATE} IS NOT 'unstarted'
"""  # only constants are interpolated


def close_interrupted(
    db: sqlite3.Connection, progress_of: Callable[[bytes], SessionProgress]
) -> None:
    """Shadow the delivery table until the connection is closed. No host may be running.

    `progress_of` is called at most once with the token of each session that has open deliveries.
    """
    progress = cache(progress_of)

    def state(token: object, counter: int) -> str:
        found = progress(token) if isinstance(token, bytes) else "interrupted"
        if isinstance(found, str):
            return found
        return "interrupted" if counter in found else "unstarted"

    db.create_function("delivery_state", 2, state, deterministic=True)
    db.execute("PRAGMA query_only=0")  # the file itself was opened read-only
    try:
        db.execute(_VIEW)
    finally:
        db.execute("PRAGMA query_only=1")
