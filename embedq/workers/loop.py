"""TEMP-ALIAS."""

# ruff: noqa: I001
import sys
import embedq.workers.task_pool

sys.modules[__name__] = embedq.workers.task_pool
