"""TEMP-ALIAS."""

# ruff: noqa
from embedq.workers.worker_process import main as main
