"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.async_variant import async_variant as twin
