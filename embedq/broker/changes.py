"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.claim import ReleaseAbandonedTask as Abandoned
from embedq.broker.maintenance import ExpireMessagesTask as Expire
from embedq.broker.maintenance import SaveCounts as SaveCounts
