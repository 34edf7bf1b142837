"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.readonly import ReadOnlyStore as Onlooker
from embedq.storage.readonly import sqlite_version as sqlite_version
