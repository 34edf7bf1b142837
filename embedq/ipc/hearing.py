"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.client.engine import RemoteEvents as RemoteEvents

__all__ = ["RemoteEvents"]
