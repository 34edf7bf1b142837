"""Wakes the callers that watch jobs, after each commit that may have changed those jobs.

A commit names its jobs through `Op.changed_seqs`, and through the workflow tracker for the jobs
that it changes indirectly. A watcher compares fingerprints, so an extra wakeup costs only a read.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import dropwhile

from embedq.broker.core import Core
from embedq.storage.ops import Op


def wake_watchers(engine: Core, ops: Sequence[Op]) -> None:
    """Wake the watchers of the jobs of a commit. Requires the writer lock."""
    watchers = engine.job_watchers
    for op in ops:
        seqs = op.changed_seqs()
        watchers.wake(watchers.seqs() if seqs is None else seqs)
    watchers.wake(engine.store.workflows.changed)


def from_first_watched(engine: Core, seqs: list[int]) -> list[int]:
    """Return the messages that a claim must not prefetch: a watched job, and all after it.

    Otherwise each claim would wake the watchers, whose reads recall the prefetched messages.
    """
    watched = engine.job_watchers.callbacks
    return list(dropwhile(lambda seq: seq not in watched, seqs))
