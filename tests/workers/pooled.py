"""TEMP-ALIAS."""

# ruff: noqa
from tests.workers.process_app import App, HEAD, is_running, until, records as said
