"""TEMP-ALIAS."""
# ruff: noqa: PLC0414

from embedq.storage.ops import RemoveSessions as RemoveSessions
