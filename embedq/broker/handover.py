"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.claim import check_messages as check_messages
import sys

sys.modules[__name__] = sys.modules["embedq.broker.claim"]
