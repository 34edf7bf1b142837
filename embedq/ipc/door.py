"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.host.router import RouterSocket as Door

__all__ = ["Door"]
