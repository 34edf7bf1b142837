"""The events by which a router reports its connections."""

from __future__ import annotations

from typing import NamedTuple


class MonitorEvent(NamedTuple):
    """A socket monitor event.

    `kind` is "listening", "accepted", "closed" or "failed". For "failed", `fd` is an error code.
    """

    kind: str
    fd: int
