"""Prefetching that does not depend on the speed of the machine or of any thread."""

import threading

from embedq.workers.claiming import prefetch


def open_tracker_before_prefetching(assign):
    """Open the progress tracker on first use. `assign` is `setattr` or `monkeypatch.setattr`.

    Otherwise a background thread opens it, and a short queue can be empty before any prefetch.
    """
    capacity = prefetch.Prefetcher.capacity
    lock = threading.Lock()

    def open_first(prefetcher):
        with lock:
            prefetcher.tracker.open()
        return capacity(prefetcher)

    assign(prefetch.Prefetcher, "capacity", open_first)


def make_claim_sizes_deterministic(monkeypatch):
    """Make claims of 1, 4, 16, ... messages, which a worker keeps however long a call takes."""
    open_tracker_before_prefetching(monkeypatch.setattr)
    for name, value in {"PREFETCH_S": 1e6, "HOLD_S": 1e6, "WARMUP_CALLS": 1}.items():
        monkeypatch.setattr(prefetch, name, value)
