"""TEMP-ALIAS."""

# ruff: noqa
from embedq.workers.shutdown import Drainable as Drainable
from embedq.workers.shutdown import Signals as Signals
from embedq.workers.shutdown import drain_on_signal as drain_at_signal
