"""TEMP-ALIAS."""

from embedq_transports.zbus.codec.message import ZbusLimits  # noqa: F401
