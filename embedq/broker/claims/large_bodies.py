"""The limit on the bytes of a client's claim, once its queue has delivered a large body.

Such a claim has at most 4 MiB of bodies, in which none counts for more than 1 MiB. It reads the
sizes before it leases anything, so the messages that it leaves out remain available to other
calls.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from embedq.broker.core import Core
from embedq.broker.state import UNLIMITED_CLAIM, GroupState
from embedq.storage.read import queries

#: A larger body is read outside the writer lock, so that it does not delay other calls.
LARGE_BODY_BYTES: Final = 64 * 1024
_CLAIM_BYTES: Final = 4 << 20
#: This many messages always fit in a claim.
_MIN_MESSAGES: Final = 4


def count_fitting(sizes: Iterable[int]) -> int:
    """Return how many of the first bodies with these sizes fit in one claim."""
    count = 0
    total = 0
    for size in sizes:
        total += min(size, _CLAIM_BYTES // _MIN_MESSAGES)
        if total > _CLAIM_BYTES:
            break
        count += 1
    return count


def candidate_limit(group: GroupState) -> int:
    """Return how many messages a claim should examine. Requires the writer lock."""
    index = group.index
    if index.tail.heap or (index.limiter is not None and index.limiter.holds_tail):
        return _MIN_MESSAGES  # a message at the tail would lose its place if it were put back
    return group.claim_limit


def excess_of(engine: Core, group: GroupState, seqs: list[int]) -> list[int]:
    """Return the last `seqs`, which do not fit in one claim. Requires the writer lock."""
    if len(seqs) <= _MIN_MESSAGES:
        return []
    sizes = engine.store.query(lambda db: queries.body_sizes(db, seqs))
    count = count_fitting(sizes.get(seq, 0) for seq in seqs)
    # Otherwise every claim of a few large bodies could examine thousands of messages.
    if count < len(seqs):
        group.claim_limit = 2 * count
    else:
        group.claim_limit = min(2 * group.claim_limit, UNLIMITED_CLAIM)
    return seqs[count:]
