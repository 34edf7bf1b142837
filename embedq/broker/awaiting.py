"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.aio import LoopBridge as Bridge
from embedq.broker.aio import LoopWaiter as LoopWaiter
from embedq.broker.aio import current_bridge as bridge
