"""TEMP-ALIAS."""

from embedq_transports.tmq.frames import TmqLimits  # noqa: F401
