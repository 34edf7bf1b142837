"""Conversion between a session's leases and the fields of `SettleAndClaim` and its response."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from embedq.broker.dispositions import Disposition
from embedq.broker.engine import Engine
from embedq.broker.state import Lease
from embedq.ipc.host.session import Session, SessionLease
from embedq.ipc.protocol import SettleAndClaim, WireDisposition, WireLease, disposition_from_wire

#: Estimated encoded size of a message, excluding its body and headers.
_ENVELOPE: Final = 128


def settle_pairs(
    dispositions: Sequence[WireDisposition], found: Sequence[SessionLease | None]
) -> list[tuple[Lease, Disposition]]:
    """Pair the leases that were found with their dispositions, and set their times."""
    pairs = []
    for wire, held in zip(dispositions, found, strict=False):
        if held is not None:
            if wire.times is not None:
                held.lease.times = wire.times
            pairs.append((held.lease, disposition_from_wire(wire)))
    return pairs


def stale_positions(found: Sequence[SessionLease | None], stale: Sequence[Lease]) -> list[int]:
    """Return the positions of the leases that are unknown or stale."""
    leases = set(stale)
    return [index for index, held in enumerate(found) if held is None or held.lease in leases]


def deliver(
    engine: Engine,
    session: Session,
    leases: Sequence[Lease],
    request: SettleAndClaim,
    recalls: Sequence[int] = (),
) -> tuple[list[WireLease], int, list[Lease]]:
    """Add leases to the session for the response to `request`.

    `recalls` has the recall counters before a claim that prefetches.

    Returns:
        Their wire form, its estimated size, and the leases that the caller must release, because
            they exceed the size limit or the client cannot receive them.
    """
    wire_leases: list[WireLease] = []
    size = 64
    undelivered: list[Lease] = []
    now = engine.monotonic()
    limit = engine.limits.batch_bytes
    if not session.is_connected or session.is_backpressured or session.is_unresponsive:
        size += _withhold(engine, leases)
        return [], size, list(leases)
    if not leases:
        return [], size, []
    deadline = 0.0
    remaining_ms = 0
    reported = session.reported
    group_attempts = leases[0].group.max_attempts
    for lease in leases:
        message = lease.message
        size += _estimated_size(lease)
        if wire_leases and size > limit:
            engine.stop_auto_renew(lease)  # so that it expires if the release fails
            undelivered.append(lease)
            continue
        if lease.deadline != deadline:  # the leases of one claim share a deadline
            deadline = lease.deadline
            remaining_ms = max(0, round((deadline - now) * 1000))
        max_attempts = message.max_attempts
        if max_attempts is None:
            max_attempts = group_attempts
        if lease.prefetched_by is None and lease.group.job_attempts:
            max_attempts = lease.max_attempts  # only a consumer knows the limits of its jobs
        suspect = lease.entry is not None and lease.is_suspect
        if reported is not None and lease.prefetched_by is reported:
            held = session.add_reported(lease, recalls)
            slot = held.slot
            permitted = len(wire_leases) < (request.permits or 0) and reported.grant(held)
        else:
            slot = session.add(lease, for_listener=request.outside)
            permitted = False
        wire_leases.append(
            WireLease(
                lease.counter,
                lease.attempt,
                slot,
                remaining_ms,
                max_attempts,
                suspect,
                message,
                lease.times is not None,
                permitted,
            )
        )
    session.heard_at = 0.0  # the handler of any delivered message may block the client
    return wire_leases, size, undelivered


def _estimated_size(lease: Lease) -> int:
    message = lease.message
    return len(message.body) + len(message.headers or b"") + _ENVELOPE


def _withhold(engine: Engine, leases: Sequence[Lease]) -> int:
    """Stop renewing leases that the client cannot receive, and return their estimated size."""
    size = 0
    for lease in leases:
        size += _estimated_size(lease)
        engine.stop_auto_renew(lease)  # so that it expires if the release fails
    return size
