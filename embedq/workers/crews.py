"""TEMP-ALIAS."""

# ruff: noqa
from embedq.workers.manager import ConsumerManager as ConsumerRunner
