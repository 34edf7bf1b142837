"""TEMP-ALIAS."""

# ruff: noqa: F401, I001
from tests.workers.process_app import App, HEAD, is_running, until, records as said
