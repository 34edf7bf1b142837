"""TEMP-ALIAS."""

# ruff: noqa: F401, PLC0414, I001
from embedq.workers.shutdown import Drainable as Drainable
from embedq.workers.shutdown import Signals as Signals
from embedq.workers.shutdown import drain_on_signal as drain_at_signal
