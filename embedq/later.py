"""Compatibility alias (0.1.0) for `embedq.support.lazy`."""

from embedq.support.lazy import lazy_getattr as later

__all__ = ["later"]
