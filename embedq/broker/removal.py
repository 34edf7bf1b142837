"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.purge import remove_group as remove_group
