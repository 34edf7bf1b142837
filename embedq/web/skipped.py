"""The part of a notice that says why a bulk action has skipped some of what was confirmed.

The URL contains only codes and counts, so that a link cannot choose the text of the notice.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

#: For a job, the code can also be the state that the action does not apply to.
_REASONS: Final = {
    "held": "another call holds the unique key. Redrive after that call has ended or, if it is "
    "debounced, purge the dead letter. Redriving a job from its own page names that call",
    "removed": "already redriven or purged",
    "settled": "already processed or removed",
    "missing": "no longer stored",
    "redriven": "redriven since the confirmation",
    "queued": "already queued",
    "delayed": "now delayed",
    "retrying": "now waiting for a retry",
    "running": "now running",
    "suspended": "now suspended",
    "succeeded": "already succeeded",
    "failed": "already failed",
    "cancelled": "already cancelled",
}


def skipped_param(counts: Mapping[str, int]) -> str | None:
    """Return the value of the parameter `skipped`, or None if nothing was skipped."""
    return "-".join(f"{code}.{count}" for code, count in counts.items() if count > 0) or None


def skipped_sentences(param: str) -> list[str]:
    """Return a sentence for each known reason in the parameter `skipped`."""
    counts = dict(re.findall(r"([a-z]+)\.([0-9]{1,15})", param))
    return [
        f"{int(counts[code]):,} skipped: {reason}."
        for code, reason in _REASONS.items()
        if code in counts
    ]
