"""TEMP-ALIAS."""

# ruff: noqa: F401, I001
from embedq.workers.shutdown import Report as Report  # noqa: PLC0414
from embedq.workers.shutdown import CANCEL_GRACE_S as NOTICE_S
from embedq.workers.shutdown import SETTLE_TIMEOUT_S as SETTLE_S
