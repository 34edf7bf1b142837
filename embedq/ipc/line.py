"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.client.dealer import HEARTBEAT_MS as HEARTBEAT_MS
from embedq.ipc.client.dealer import HEARTBEAT_TIMEOUT_MS as DEAD_MS
from embedq.ipc.client.dealer import DealerSocket as Line

__all__ = ["HEARTBEAT_MS", "DEAD_MS", "Line"]
