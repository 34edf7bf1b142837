"""TEMP-ALIAS."""

# ruff: noqa: F401
from embedq.workers.file_watcher import FileWatcher as Eyes
