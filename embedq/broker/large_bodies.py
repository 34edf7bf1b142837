"""Limits on the bytes of a claim, once a queue has delivered a large body.

A claim for a client then has at most four large bodies, or 4 MiB of them if that is more. The
sizes are only known after the messages have been leased, so the claim releases any excess. To make
that rare, the number of messages that a group may lease at once follows its recent bodies.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from embedq.broker.state import UNLIMITED_CLAIM, GroupState, Lease

#: A larger body is read outside the writer lock, so that it does not delay other calls.
LARGE_BODY_BYTES: Final = 64 * 1024
#: This many messages always fit in a claim.
MIN_CLAIM: Final = 4
_CLAIM_BYTES: Final = 4 << 20
_MAX_COUNTED_BYTES: Final = _CLAIM_BYTES // MIN_CLAIM


def _counted_bytes(size: int) -> int:
    return min(size, _MAX_COUNTED_BYTES) if size > LARGE_BODY_BYTES else 0


def count_fitting(sizes: Iterable[int]) -> int:
    """Return how many of the first bodies with these sizes fit in one claim."""
    count = 0
    total = 0
    for size in sizes:
        total += _counted_bytes(size)
        if total > _CLAIM_BYTES:
            break
        count += 1
    return count


def adjust_claim_limit(group: GroupState, leases: Sequence[Lease]) -> None:
    """Set the limit of the group's next claim from the messages of this one. Needs no lock."""
    limit = min(2 * group.claim_limit, UNLIMITED_CLAIM)
    if total := sum([_counted_bytes(len(lease.message.body)) for lease in leases]):
        limit = min(limit, _CLAIM_BYTES * len(leases) // total)
    group.claim_limit = limit
