"""TEMP-ALIAS."""

from embedq.spark.dependencies import require as need  # noqa: F401

_is_there = None
