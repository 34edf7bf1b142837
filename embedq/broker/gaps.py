"""Find and save the gaps of queues; see `embedq.storage.read.ranges`.

A put records the gap before its messages. A scan finds the gaps that removed messages leave, and
those that a host did not save before it crashed. For a long queue, a scan also records how many of
its first messages are delayed, so that the next host does not read them before its first claim.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from embedq.broker.core import Core, ExclusiveOpsTask
from embedq.broker.state import GAP_MIN, GAPS_MAX, QueueState
from embedq.storage.ops.scan_starts import SaveScanStarts
from embedq.storage.read import queries, ranges

_SCAN_ROWS: Final = 20_000
#: The scan time per maintenance pass.
_SLICE_S: Final = 0.02
#: The approximate number of gaps that are saved for all queues together.
_SAVED_MAX: Final = 10_000


class GapScanner:
    """Scans the queues that have few messages in long spans, or many delayed messages."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._steps = self._scan_queues()
        self._starts: dict[int, int] | None = None  # see `ranges.stored_scan_starts`

    def find_gaps(self) -> None:
        """Continue the scan for one time slice."""
        deadline = self._engine.monotonic() + _SLICE_S
        for _ in self._steps:
            if self._engine.monotonic() >= deadline:
                return
        self._steps = self._scan_queues()

    def _scan_queues(self) -> Iterator[None]:
        for queue in list(self._engine.queues.values()):
            if queue.stored >= _SCAN_ROWS:
                yield from self._advance_start(queue)
            # The spans of a scanned queue are at most this long, so it is not scanned again.
            scanned_length = (2 * queue.stored + 1) * GAP_MIN
            if queue.last - queue.floor <= scanned_length or queue.stored >= GAPS_MAX:
                continue
            spans = queue.spans()
            if self._engine.counts_exact and sum(b - a for a, b in spans) > scanned_length:
                for span in spans:
                    yield from self._scan_span(queue, *span)

    def _advance_start(self, queue: QueueState) -> Iterator[None]:
        engine = self._engine
        if self._starts is None:
            self._starts = engine.store.query(ranges.stored_scan_starts)
        starts = self._starts
        while spans := queue.spans(old := starts.get(queue.id, 0)):
            scan = partial(queries.next_scan_start, queue=queue.id, after=spans[0][0])
            starts[queue.id] = engine.store.query(scan)
            if starts[queue.id] // _SCAN_ROWS == old // _SCAN_ROWS:
                return
            existing = starts.keys() & {each.id for each in list(engine.queues.values())}
            engine.writer.run(ExclusiveOpsTask([SaveScanStarts({n: starts[n] for n in existing})]))
            yield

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
