"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.protocol import WorkerExit as WorkerDeath

__all__ = ["WorkerDeath"]
