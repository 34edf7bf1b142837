"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.backend import Backend as DeskPort
from embedq.broker.claim import ClaimResult as Exchanged
from embedq.broker.backend import GroupHandle as GroupPort
from embedq.broker.settle import SettlePairs as Pairs
from embedq.broker.backend import QueueHandle as QueuePort
