"""TEMP-ALIAS."""

# ruff: noqa
from embedq.workers.outcomes import describe_error as describe
