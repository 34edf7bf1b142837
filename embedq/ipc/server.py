"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.host.server import ServerStats as ServerStats
from embedq.ipc.host.server import Server as Server

__all__ = ["ServerStats", "Server"]
