"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.host.server import ServerStats as ServerStats
from embedq.ipc.host.server import Server as Server

__all__ = ["ServerStats", "Server"]
