"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.aio import settle_crashed as acrashed
