"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.host.router import TcpConfig as Listening

__all__ = ["Listening"]
