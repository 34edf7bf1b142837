"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.protocol import KILLED_FOR_DRAIN as DRAIN
from embedq.ipc.protocol import KILLED_FOR_TIMEOUT as TIMEOUT

__all__ = ["DRAIN", "TIMEOUT"]
