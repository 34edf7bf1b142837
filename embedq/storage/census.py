"""TEMP-ALIAS."""
# ruff: noqa: F401, I001, PLC0414

from embedq.storage.readonly import STRANDED_MAX as STRANDED_MAX
from embedq.storage.readonly import OfflineStats as Census
from embedq.storage.readonly import GroupCount as GroupCount
from embedq.storage.readonly import QueueCount as QueueCount
from embedq.storage.readonly import collect_stats as take
