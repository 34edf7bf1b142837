"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.core import ExclusiveOpsTask as Change
from embedq.broker.claim import ClaimTask as Claim
