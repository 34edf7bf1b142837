"""TEMP-ALIAS."""

# ruff: noqa: I001, RUF022, RUF100, PLC0414, N811
from embedq.ipc.client.admin import HOST_TIMEOUT_S as PATIENCE_S
from embedq.ipc.client.admin import connect_admin as open_office

__all__ = ["PATIENCE_S", "open_office"]
