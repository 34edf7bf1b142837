"""TEMP-ALIAS."""

# ruff: noqa
from embedq.ipc.host.router import RouterSocket as Door

__all__ = ["Door"]
