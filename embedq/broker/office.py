"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.admin import GroupInfo as GroupInfo
from embedq.broker.admin import Admin as Office
from embedq.broker.admin import QueueInfo as QueueInfo
from embedq.broker.dead_letters import DeadLetterFilter as Which
from embedq.broker.dispositions import parse_disposition as ending_of
