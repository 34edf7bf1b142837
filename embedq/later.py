"""Compatibility alias (0.1.0) for `embedq.lazy`."""

from embedq.lazy import lazy_getattr as later

__all__ = ["later"]
