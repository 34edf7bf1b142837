"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.client.handles import RemoteQueue as RemoteQueue
from embedq.ipc.client.handles import RemoteGroup as RemoteGroup
from embedq.ipc.client.handles import RemoteLease as RemoteLease
from embedq.ipc.client.handles import HeldLeases as Holdings

__all__ = ["RemoteQueue", "RemoteGroup", "RemoteLease", "Holdings"]
