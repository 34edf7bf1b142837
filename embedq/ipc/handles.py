"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.client.handles import RemoteQueue as RemoteQueue
from embedq.ipc.client.handles import RemoteGroup as RemoteGroup
from embedq.ipc.client.handles import RemoteLease as RemoteLease
from embedq.ipc.client.handles import HeldLeases as Holdings

__all__ = ["RemoteQueue", "RemoteGroup", "RemoteLease", "Holdings"]
