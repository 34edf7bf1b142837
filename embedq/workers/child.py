"""TEMP-ALIAS."""

# ruff: noqa: PLC0414
from embedq.workers.worker_process import main as main
