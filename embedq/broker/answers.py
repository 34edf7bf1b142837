"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.delivery import BatchSettlement as Several
