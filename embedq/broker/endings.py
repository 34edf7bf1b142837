"""Compatibility aliases (0.1.0) for `embedq.broker.dispositions`."""

from embedq.broker.dispositions import (
    ACK as DONE,
    RELEASED,
    RELEASED_TO_TAIL,
    Ack as Done,
    Disposition as Ending,
    Nack as Failed,
    Rejected,
    Released,
)

__all__ = [
    "DONE",
    "RELEASED",
    "RELEASED_TO_TAIL",
    "Done",
    "Ending",
    "Failed",
    "Rejected",
    "Released",
]
