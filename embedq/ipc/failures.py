"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.protocol import no_host as no_host
from embedq.ipc.protocol import error_to_wire as failed
from embedq.ipc.protocol import error_from_wire as raised

__all__ = ["no_host", "failed", "raised"]
