"""TEMP-ALIAS."""
# ruff: noqa: F401, I001

from embedq.storage.ops import AdvanceOffset as Advance
from embedq.storage.ops import MarkOffsetGroup as Hold
from embedq.storage.ops import PruneScanned as Lapse
from embedq.storage.ops import UnmarkOffsetGroup as Unhold
