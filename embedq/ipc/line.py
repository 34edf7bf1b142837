"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.client.dealer import HEARTBEAT_MS as HEARTBEAT_MS
from embedq.ipc.client.dealer import HEARTBEAT_TIMEOUT_MS as DEAD_MS
from embedq.ipc.client.dealer import DealerSocket as Line

__all__ = ["HEARTBEAT_MS", "DEAD_MS", "Line"]
