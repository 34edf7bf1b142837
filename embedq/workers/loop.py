"""TEMP-ALIAS."""

# ruff: noqa
import sys
import embedq.workers.task_pool

sys.modules[__name__] = embedq.workers.task_pool
