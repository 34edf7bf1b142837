"""Find the cancelled jobs whose function has not returned, from the reports of their workers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from embedq.broker.monitoring.processes import ProcessInfo
from embedq.storage.read.jobs import JobRecord


def still_running(records: Iterable[JobRecord], processes: Sequence[ProcessInfo]) -> set[int]:
    """Return the seqs of those cancelled jobs that one of the `processes` is still running."""
    consumers = [each for process in processes for each in process.consumers]
    reported = {seq for each in consumers for seq, _ in each.calls}
    reported.update(call.seq for each in consumers for call in each.stuck_calls)
    return {each.seq for each in records if each.was_cancelled_while_running} & reported
