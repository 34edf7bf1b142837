"""Moved to `embedq.storage.ops`."""

from embedq.storage.ops import DeleteQueue

__all__ = ["DeleteQueue"]
