"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.client.engine import RemoteEngine as RemoteDesk

__all__ = ["RemoteDesk"]
