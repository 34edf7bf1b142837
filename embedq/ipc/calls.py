"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.protocol import WorkerExit as WorkerDeath

__all__ = ["WorkerDeath"]
