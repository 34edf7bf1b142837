"""TEMP-ALIAS."""

# ruff: noqa
from embedq.workers.process_tree import resident_bytes as resident
