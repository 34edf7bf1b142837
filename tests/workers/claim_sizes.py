"""Prefetching that does not depend on the speed of the machine or of any thread."""

import threading

from embedq.workers import prefetch


def make_claim_sizes_deterministic(monkeypatch):
    """Make claims of 1, 4, 16, ... messages, which a worker keeps however long a call takes."""
    capacity = prefetch.Prefetcher.capacity
    lock = threading.Lock()

    def open_first(prefetcher):
        # Otherwise another thread opens the tracker, and nothing is prefetched until then.
        with lock:
            prefetcher.tracker.open()
        return capacity(prefetcher)

    monkeypatch.setattr(prefetch.Prefetcher, "capacity", open_first)
    for name, value in {"PREFETCH_S": 1e6, "HOLD_S": 1e6, "WARMUP_CALLS": 1}.items():
        monkeypatch.setattr(prefetch, name, value)
