"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.state import Waiter as Waiter
