"""The workers' reports of their Spark writes, which are in memory and expire unless renewed."""

from __future__ import annotations

from typing import Final

from embedq.broker.core import Core
from embedq.support.locks import new_lock

#: Seconds after a failover in which only the workers that already have a turn can claim it.
RECLAIM_S: Final = 3.0
_lock: Final = new_lock()


def report_write(engine: Core, seq: int, seconds: float) -> None:
    """Implement `Admin.job_report_write`."""
    with _lock:
        now = engine.monotonic()
        reports = engine.finishing_writes | {seq: now + seconds}
        engine.finishing_writes = {key: end for key, end in reports.items() if end > now}


def take_turn(engine: Core, key: str, owner: str, seconds: float, *, is_renewal: bool) -> bool:
    """Implement `Admin.take_write_turn`."""
    with _lock:
        now = engine.monotonic()
        is_early = engine.recovered_leases is not None and now < engine.opened_at + RECLAIM_S
        holder, end = engine.write_turns.get(key, (owner, now))
        if (is_early and not is_renewal) or (holder != owner and end > now):
            return False
        turns = engine.write_turns | {key: (owner, now + seconds)}
        engine.write_turns = {key: turn for key, turn in turns.items() if turn[1] > now}
        return True
