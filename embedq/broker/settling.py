"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.acks import AckTask as Acks
from embedq.broker.retries import LeaseExpiryTask as Timeouts
