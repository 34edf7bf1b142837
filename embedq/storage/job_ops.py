"""Moved to `embedq.storage.ops`."""

from embedq.storage.ops import SaveResults

__all__ = ["SaveResults"]
