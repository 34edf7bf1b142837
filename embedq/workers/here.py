"""TEMP-ALIAS."""

# ruff: noqa: F401, PLC0414, I001
from embedq.workers.worker_context import CURRENT_WORKER as HERE
from embedq.workers.worker_context import exit_if_importing as check_opening
from embedq.workers.worker_context import is_worker as is_worker
