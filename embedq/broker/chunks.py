"""TEMP-ALIAS."""

# ruff: noqa: F401, I001, E402
from embedq.broker.staging import PlainBodies as PlainBodies
from embedq.broker.staging import MessageSpec as Wish
from embedq.broker.staging import MessageSpecs as Wishes
from embedq.broker.staging import encode_messages as encode
