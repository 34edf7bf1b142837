"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.protocol import KILLED_FOR_DRAIN as DRAIN
from embedq.ipc.protocol import KILLED_FOR_TIMEOUT as TIMEOUT

__all__ = ["DRAIN", "TIMEOUT"]
