"""TEMP-ALIAS."""

# ruff: noqa: F401
from embedq.workers.manager import ConsumerManager as ConsumerRunner
