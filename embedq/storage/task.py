"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.writer import Task as Task
from embedq.storage.writer import split_batch as parts
