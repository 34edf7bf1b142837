"""TEMP-ALIAS."""

# ruff: noqa: F401
from embedq.workers.outcomes import describe_error as describe
