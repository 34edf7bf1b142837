"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.client.engine import Fetch as Fetch

__all__ = ["Fetch"]
