"""Record where a long run of delayed messages ends, so that the next host does not scan it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from embedq.broker.core import Core, ExclusiveOpsTask
from embedq.broker.state import QueueState
from embedq.storage.ops.scan_starts import SaveScanStarts
from embedq.storage.read.queries import next_scan_start

#: A scan of fewer messages takes only milliseconds.
MIN_MESSAGES: Final = 10_000


def advance_scan_start(engine: Core, queue: QueueState) -> Iterator[None]:
    """Advance `queue.scan_start` without the writer lock. Yields after each saved step."""
    while queue.stored >= MIN_MESSAGES and (spans := queue.spans(old := queue.scan_start)):
        scan = partial(next_scan_start, queue=queue.id, after=spans[0][0])
        queue.scan_start = engine.store.query(scan)
        if queue.scan_start // MIN_MESSAGES == old // MIN_MESSAGES:
            return
        queues = list(engine.queues.values())
        starts = {each.id: each.scan_start for each in queues if each.scan_start}
        engine.writer.run(ExclusiveOpsTask([SaveScanStarts(starts)]))
        yield
