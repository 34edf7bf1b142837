"""TEMP-ALIAS."""
# ruff: noqa: PLC0414

from embedq.storage.wal import readers_of as readers_of
