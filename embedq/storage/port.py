"""TEMP-ALIAS."""
# ruff: noqa: I001, PLC0414

from embedq.storage.store import Store as Store
from embedq.storage.store import Load as Load
from embedq.storage.store import LoadDue as LoadDue
from embedq.storage.store import Tally as Tally
