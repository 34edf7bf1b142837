"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.client.engine import Fetch as Fetch

__all__ = ["Fetch"]
