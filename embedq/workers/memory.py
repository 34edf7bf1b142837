"""TEMP-ALIAS."""

# ruff: noqa: F401
from embedq.workers.process_tree import resident_bytes as resident
