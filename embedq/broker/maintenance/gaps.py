"""Find and save the gaps of queues; see `embedq.storage.read.ranges`.

A put records the gap before its messages. A scan finds the gaps that removed messages leave, and
those that a host did not save before it crashed.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from embedq.broker.claims.scan_starts import advance_scan_start
from embedq.broker.core import Core
from embedq.broker.state import GAP_MIN, GAPS_MAX, QueueState
from embedq.storage.read import ranges

_SCAN_ROWS: Final = 20_000
#: The scan time per maintenance pass.
_SLICE_S: Final = 0.02
#: The approximate number of gaps that are saved for all queues together.
_SAVED_MAX: Final = 10_000


class GapScanner:
    """Scans the queues that have few messages in long spans."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._steps = self._scan_queues()

    def find_gaps(self) -> None:
        """Continue the scan for one time slice."""
        deadline = self._engine.monotonic() + _SLICE_S
        for _ in self._steps:
            if self._engine.monotonic() >= deadline:
                return
        self._steps = self._scan_queues()

    def _scan_queues(self) -> Iterator[None]:
        for queue in list(self._engine.queues.values()):
            yield from advance_scan_start(self._engine, queue)
            # The spans of a scanned queue are at most this long, so it is not scanned again.
            scanned_length = (2 * queue.stored + 1) * GAP_MIN
            if queue.last - queue.floor <= scanned_length or queue.stored >= GAPS_MAX:
                continue
            spans = queue.spans()
            if self._engine.counts_exact and sum(b - a for a, b in spans) > scanned_length:
                for span in spans:
                    yield from self._scan_span(queue, *span)

    def _scan_span(self, queue: QueueState, start: int, end: int) -> Iterator[None]:
        query = self._engine.store.query
        after = previous = start
        while after < end:
            upto = query(partial(ranges.scan_end, after=after, upto=end, rows=_SCAN_ROWS))
            part = [(after, upto)]
            for seq in query(
                partial(ranges.seqs_within, queue=queue.id, spans=part, limit=_SCAN_ROWS)
            ):
                if seq - previous > GAP_MIN:
                    queue.add_gap(previous, seq - 1)
                previous = seq
            after = upto
            yield
        queue.add_gap(previous, end)


def gaps_to_save(engine: Core, queues: list[QueueState]) -> dict[int, list[ranges.Range]]:
    """Return the longest gaps of each queue by its id. Requires the writer lock."""
    saved = {}
    for queue in queues:
        gaps = ranges.merged([(0, queue.floor), *queue.gaps, (queue.last, engine.store.last_seq)])
        saved[queue.id] = ranges.longest(gaps, 4 + _SAVED_MAX // len(engine.queues))
    return saved
