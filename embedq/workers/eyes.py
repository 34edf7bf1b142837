"""TEMP-ALIAS."""

# ruff: noqa
from embedq.workers.file_watcher import FileWatcher as Eyes
