"""TEMP-ALIAS."""

from embedq_transports.zbus.codec.origins import OriginPolicy as Visitors  # noqa: F401
